"""PyTorch's private names have one home, which knows of each one whether it exists."""

import ast
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from paceline.errors import VersionError
from paceline.train.patches import table
from paceline.utils import torch_private

ROOT = Path(__file__).parents[2]

UNCHECKED = {
    *("_C", "_dynamo"),  # Importing the compiler takes a second. `table.py` requires its patch's target.
    *("_mkl_linear", "_mkl_reorder_linear_weight", "_lazy_call"),  # Only some builds have them.
    # Only instances have these.
    *("_comm_hooks", "_local_tensor", "_opt_called", "_tensor_name"),
}


def test_the_pinned_torch_has_all_names() -> None:
    assert torch_private.missing_names() == []


def test_every_attribute_is_checked() -> None:
    nodes = ast.walk(ast.parse(Path(torch_private.__file__).read_text()))
    used = {node.attr for node in nodes if isinstance(node, ast.Attribute) and node.attr.startswith("_")}
    checked = " ".join([*torch_private.ATTRIBUTES.values(), torch_private.MODULE_ATTRIBUTES]).split()
    assert used - set(checked) == UNCHECKED


def test_a_missing_attribute_gets_a_notice_when_a_worker_starts(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delattr(torch.nn.Module, "_named_members")
    monkeypatch.delattr(torch.distributed.distributed_c10d, "_object_to_tensor")
    with table.applied():
        pass
    (line,) = capfd.readouterr().err.splitlines()
    assert "lacks torch.distributed.distributed_c10d._object_to_tensor, Module._named_members" in line
    assert "pip install 'torch>=" in line


def test_a_missing_function_or_class_warns_at_first_and_raises_at_its_use(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delattr(torch.autograd, "_is_checkpoint_valid")
    monkeypatch.delattr(torch.nn.modules.dropout, "_DropoutNd")
    home = runpy.run_path(torch_private.__file__)
    home["check_torch"]()
    assert "lacks torch.nn.modules.dropout._DropoutNd, torch.autograd._is_checkpoint_valid" in capfd.readouterr().err
    with pytest.raises(VersionError, match=r"lacks torch\.autograd\._is_checkpoint_valid.*tested with torch"):
        home["is_checkpoint_valid"]()
    with pytest.raises(VersionError, match="_DropoutNd"):
        isinstance(torch.nn.Dropout(), home["DropoutBase"])
    assert home["version_of"](torch.zeros(1).add_(1)) == 1


@pytest.mark.parametrize(
    ("source", "rule"),
    [
        ("def version(tensor):\n    return tensor._version\n", "SLF001"),
        ("import torch\n\nguard = torch._C.DisableTorchFunction\n", "TID251"),
        ("from torch.utils._pytree import tree_map\n\ntree_map(abs, [])\n", "PLC2701"),
    ],
)
def test_lint_refuses_a_private_name_elsewhere(source: str, rule: str) -> None:
    preview = ["--preview", "--select", rule] if rule == "PLC2701" else []  # as in the Makefile
    command = [sys.executable, "-m", "ruff", "check", *preview, "--output-format", "json", "--stdin-filename"]
    found = subprocess.run([*command, "paceline/model/new.py"], input=source, text=True, capture_output=True, cwd=ROOT)
    assert f'"code": "{rule}"' in found.stdout
