"""A resumed run knows which code has trained its checkpoint."""

from pathlib import Path

import paceline
from tests.machines import script
from tests.support.raw_events import stream


def test_a_script_that_was_edited_before_a_resume_is_named(tmp_path):
    (copy := tmp_path / "train.py").write_text(source := Path(script.__file__).read_text())
    run = paceline.launch(str(copy), workers=1, save_every=2, runs=tmp_path, progress=False)
    copy.write_text(f"{source}\nEDITED = True\n")
    paceline.launch(str(copy), resume=run.folder, progress=False)
    (warning,) = stream(run.folder / "events" / "server-0.jsonl", "mismatch")
    assert warning["text"].startswith("train.py changed since the checkpoint")
