"""A resumed run knows which code has trained its checkpoint."""

from pathlib import Path

import pytest

import paceline
from paceline.errors import ScriptError
from tests.machines import script


def test_a_script_that_was_edited_resumes_only_on_purpose(tmp_path):
    (copy := tmp_path / "train.py").write_text(source := Path(script.__file__).read_text())
    run = paceline.launch(str(copy), workers=1, save_every=2, runs=tmp_path, progress=False)
    copy.write_text(f"{source}\nEDITED = True\n")
    with pytest.raises(ScriptError, match=r"train\.py changed since the checkpoint"):
        paceline.launch(str(copy), resume=run.folder, progress=False)
    assert run.weights()
    assert paceline.launch(str(copy), resume=run.folder, progress=False, accept_changes=True).weights()
