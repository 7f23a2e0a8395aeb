"""A program that is killed again and again on two machines ends with the plain command's last and best weights.

`KILLS` in the environment sets the number of seeded moments, and `KILL_SEED` chooses other ones.
"""

import os
import random
import re
from pathlib import Path

import pytest
import torch

from paceline.cli import run as run_cli
from paceline.protocol.lifecycle import joined_devices, supervision
from tests.integrations.programs import killed
from tests.support import warm_python
from tests.support.warm_programs import use_warm_programs

KILLS = int(os.environ.get("KILLS", "3"))
SEED = int(os.environ.get("KILL_SEED", "0"))
LIBRARIES = {"Trainer": "transformers.trainer", "accelerate": "accelerate", "Lightning": "lightning"}


def results(folder: Path) -> list[dict]:
    return [torch.load(file) for file in folder.glob("result-*.pt")]


@pytest.mark.timeout(300 + 60 * KILLS)
@pytest.mark.parametrize("library", LIBRARIES)
def test_a_killed_program_gives_the_plain_commands_weights(library, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    for name in ("plain", "killed/kills"):
        (tmp_path / name).mkdir(parents=True)
    for moment in random.Random(f"{library} {SEED}").sample(killed.MOMENTS, KILLS):
        (tmp_path / "killed/kills" / moment).touch()
    for limits in (joined_devices, supervision):
        monkeypatch.setattr(limits, "MAX_RESTARTS", 2 * KILLS)
    use_warm_programs(monkeypatch.setattr)

    with warm_python.preloading(LIBRARIES[library]):
        plain = warm_python.run_warm([killed.__file__, library, "plain"], timeout_s=300)
        assert plain.returncode == 0, plain.stderr
        settings = ["--machines", "2", "--turns", "1,1", "--threads", "1", "--save-every", "2"]
        code = run_cli(["run", *settings, "--", "python", killed.__file__, library, "killed"])
    said = "".join(capfd.readouterr())
    print(said)

    assert code == 0
    assert not list((tmp_path / "killed/kills").iterdir())
    assert "restarting from checkpoint" in said
    (expected,) = results(tmp_path / "plain")
    assert not torch.equal(*(next(iter(weights.values())) for weights in expected.values())), "the best is the last"
    assert results(tmp_path / "killed")
    for found in results(tmp_path / "killed"):
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)
    metrics = r"epoch \d: held-out loss [.\d]+"
    assert set(re.findall(metrics, said)) <= set(re.findall(metrics, plain.stdout))
