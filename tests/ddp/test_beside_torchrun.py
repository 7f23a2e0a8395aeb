"""PyTorch's own tests, and random programs, as whole runs of `paceline run --ddp`.

`RANKS` sets the ranks for PyTorch's tests, which skip those of subgroups below 8. `SEEDS` sets the number of programs.
"""

import json
import os
from pathlib import Path

import pytest

from tests.ddp.test_ddp_runs import PROGRAMS, TORCHRUN
from tests.support.terminals import execute

RANKS = int(os.environ.get("RANKS", 3))
SEEDS = int(os.environ.get("SEEDS", 50))
ROOT = str(Path(__file__).parents[2])

EXPECTED_FAILURES = {"test_ddp_logging_data_cpu": "'paceline' != 'gloo'"}
"""DDP's log names the backend that really runs."""


def read_all(folder, pattern):
    return [json.loads(each.read_text()) for each in sorted(folder.glob(pattern))]


@pytest.mark.timeout(600)
def test_pytorchs_own_tests_pass(tmp_path):
    execute(tmp_path, f"paceline run --ddp --workers {RANKS} -- python {PROGRAMS}/pytorch_tests.py")
    by_rank = read_all(tmp_path, "outcomes-*.json")
    assert len(by_rank) == RANKS
    for outcomes in by_rank:
        failures = {name: text for name, text in outcomes.items() if text not in ("passed", "skipped")}
        assert failures.keys() == EXPECTED_FAILURES.keys(), failures
        assert all(said in failures[name] for name, said in EXPECTED_FAILURES.items())
        assert list(outcomes.values()).count("passed") >= 80


@pytest.mark.timeout(600)
def test_random_programs_read_what_they_read_under_torchrun(tmp_path):
    program = f"-m tests.ddp.random_programs {SEEDS}"
    digests = []
    for launcher in f"{TORCHRUN} --nproc-per-node 4", "paceline run --ddp --workers 4 -- python":
        (folder := tmp_path / launcher.split()[0]).mkdir()
        execute(folder, f"{launcher} {program}", PYTHONPATH=ROOT, GLOO_SOCKET_IFNAME="lo")
        digests.append(read_all(folder, "digests-*.json"))
    assert digests[0] == digests[1]
    assert [len(each) for each in digests[1]] == [SEEDS] * 4
