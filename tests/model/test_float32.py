"""Comparisons run without TF32, and leave the script's settings as they were."""

import pytest
import torch
from torch import backends

from paceline.model.float32 import full_precision
from tests.support.ranks import run_ranks

OPERATORS = [
    backends.cuda.matmul,
    backends.cudnn.conv,
    backends.cudnn.rnn,
    backends.mkldnn.matmul,
    backends.mkldnn.conv,
]
OLDER = [torch.get_float32_matmul_precision, lambda: backends.cuda.matmul.allow_tf32, lambda: backends.cudnn.allow_tf32]

SETTINGS = {
    "default": lambda: None,
    "high": lambda: torch.set_float32_matmul_precision("high"),
    "medium": lambda: torch.set_float32_matmul_precision("medium"),
    "allow_tf32": lambda: setattr(backends.cuda.matmul, "allow_tf32", True),
    "no cudnn tf32": lambda: setattr(backends.cudnn, "allow_tf32", False),
    "one operator": lambda: setattr(backends.cuda.matmul, "fp32_precision", "tf32"),
    "all operators": lambda: setattr(backends, "fp32_precision", "tf32"),
}


def flags():
    found = [each.fp32_precision for each in OPERATORS]
    for read in OLDER:
        try:
            found.append(read())
        except RuntimeError:
            found.append("unreadable")
    return found


@pytest.mark.parametrize("name", SETTINGS)
def test_the_flags_are_off_inside_and_restored_after_an_error(name):
    def run(_):  # A fork keeps the settings from other tests.
        SETTINGS[name]()
        before = flags()
        with pytest.raises(KeyError), full_precision(torch.device("cuda")):
            raise KeyError(inside := flags())
        return before, inside, flags()

    ((before, inside, after),) = run_ranks({}, run, links=True)
    assert set(inside[: len(OPERATORS)]) <= {"ieee", "none"}
    assert inside[len(OPERATORS) :] == ["highest", False, False]
    assert after == before
