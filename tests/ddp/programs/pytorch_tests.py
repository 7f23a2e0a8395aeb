"""Run PyTorch's own tests of process groups and DDP as one rank of a program for torchrun.

The tests come from the installed package. Each runs in a forked process, so that a failure leaves no trace in the next.
Each rank writes its outcomes to `outcomes-RANK.json`: "passed", "skipped", or the text of the failure.
"""

import argparse
import datetime
import json
import os
import re
import signal
import sys
import traceback
import unittest
from pathlib import Path

os.environ["BACKEND"] = "gloo"

import torch._dynamo  # noqa: F401  (Each test would otherwise import it again.)
import torch.distributed as dist
from torch.testing._internal.common_distributed import TEST_SKIPS
from torch.testing._internal.common_utils import set_rng_seed
from torch.testing._internal.distributed import distributed_test as pytorch

RANK = int(os.environ["RANK"])
RANKS = int(os.environ["WORLD_SIZE"])
LIMIT_S = 150


class Tests(pytorch.TestDistBackend, pytorch.DistributedTest._DistTestBase):
    def __init__(self, name):
        unittest.TestCase.__init__(self, name)  # PyTorch's constructor would make the test start processes.

    def _barrier(self, wait_for=None, timeout=None):
        super()._barrier(wait_for, timeout=LIMIT_S / 2)  # A busy machine may need more than PyTorch's 10 s.


def run(name, folder):
    """Run one test as PyTorch's runner would, and return its outcome."""
    for each in "barrier", "test_dir", "init_dir":
        (folder / each).mkdir(parents=True, exist_ok=True)
    os.environ["TEMP_DIR"] = str(folder)
    pytorch.INIT_METHOD = os.environ["INIT_METHOD"] = f"file://{folder}/init_dir/shared"
    test = Tests(name)
    test.rank = RANK
    test.file_name = str(folder / "rendezvous")
    timeout = datetime.timedelta(seconds=pytorch.CUSTOM_PG_TIMEOUT.get(name, pytorch.default_pg_timeout))
    try:
        dist.init_process_group("gloo", test.init_method, timeout, RANKS, RANK)
        test._barrier()
        set_rng_seed(1234)
        getattr(test, name)()
        test._barrier()
        dist.destroy_process_group()
    except unittest.SkipTest:
        return "skipped"
    except SystemExit as error:
        return "skipped" if error.code in {each.exit_code for each in TEST_SKIPS.values()} else f"exit {error.code}"
    except Exception:
        return traceback.format_exc()
    return "passed"


def run_in_fork(name):
    folder = Path("tests", name).absolute()
    outcome = folder / f"outcome-{RANK}"
    if not (child := os.fork()):
        signal.alarm(LIMIT_S)
        outcome.write_text(run(name, folder))
        sys.stdout.flush()
        os._exit(0)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    return f"exit {code}" if code else outcome.read_text()


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("pattern", nargs="?", default="", help="a regular expression for the tests' names")
    pattern = parser.parse_args().pattern
    names = [name for name in unittest.TestLoader().getTestCaseNames(Tests) if re.search(pattern, name)]
    outcomes = {}
    for name in names:
        is_skipped = getattr(getattr(Tests, name), "__unittest_skip__", False)
        outcomes[name] = "skipped" if is_skipped else run_in_fork(name)
        Path(f"outcomes-{RANK}.json").write_text(json.dumps(outcomes, indent=1))


if __name__ == "__main__":
    main()
