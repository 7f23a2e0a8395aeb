"""The run's token and its servers' private keys are in memory, and nowhere else."""

import base64
import os
from pathlib import Path
from typing import Any

import pytest

import paceline
from paceline.launching.processes.spec import ProcessSpec
from paceline.run.launcher.children import Children
from tests.scripts import trains
from tests.support.raw_events import read


def look_around(worker: Any) -> None:
    """Write down what any user of the host, and any process of this one, can read of the others. Then train."""
    with open(f"{worker.args['seen']}/{worker.rank}", "wb") as file:
        for pid in filter(str.isdecimal, os.listdir("/proc")):
            for name in ("cmdline", "environ"):
                try:
                    file.write(Path(f"/proc/{pid}/{name}").read_bytes())
                except OSError:  # it has ended
                    continue
    trains.fit(worker)


@pytest.mark.skipif(not os.path.exists("/proc/self/cmdline"), reason="only Linux shows processes as files")
def test_secrets_are_in_no_file_command_line_or_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    specs: list[ProcessSpec] = []
    start = Children._start_process

    def note(self: Children, spec: ProcessSpec, *args: Any, **options: Any) -> Any:
        specs.append(spec)
        return start(self, spec, *args, **options)

    monkeypatch.setattr(Children, "_start_process", note)
    run = paceline.launch(
        look_around, link="tcp", tls="on", workers=2, threads=1, runs=str(tmp_path), args={"seen": str(tmp_path)},
        progress=False,
    )  # fmt: skip
    token, identity = specs[0].token, specs[0].identity
    assert identity is not None
    assert all(spec.identity is None for spec in specs if spec.role == "worker")
    key = identity.key.splitlines()[1]
    forms = (token, token.hex().encode(), base64.b64encode(token), base64.urlsafe_b64encode(token).rstrip(b"="), key)
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert run.folder / "job.toml" in files
    assert {path.name for path in files} >= {"0", "1"}
    for path in files:
        said = path.read_bytes()
        assert not [form for form in forms if form in said], path
    assert not [event for event in read(run.folder / "events" / "server-0.jsonl") if event["kind"] == "refused"]
