"""The checks of other libraries' versions and names. tests/integrations/ has those that need optional libraries."""

import re
import tomllib
from pathlib import Path

import pytest
import torch

from paceline.errors import VersionError
from paceline.train.patches import table
from paceline.utils import libraries
from paceline.utils.log import notice

ROOT = Path(__file__).parents[2]
ALL = [each for each in vars(libraries).values() if isinstance(each, libraries.Library)]


@pytest.mark.parametrize("library", ALL, ids=lambda each: each.name)
def test_the_ranges_follow_the_declared_and_pinned_versions(library: libraries.Library) -> None:
    pinned = re.search(rf"(?m)^{library.name}==(\d+)\.(\d+)", (ROOT / "constraints.txt").read_text())
    assert library.newest == tuple(map(int, pinned.groups()))
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    installed = re.search(rf"\b{library.name}==(\d+)\.(\d+)", (ROOT / "tests/versions/run.sh").read_text())
    declared = re.search(rf"'{library.name}>=(\d+)\.(\d+)", str(project)) or installed or pinned
    assert library.oldest == tuple(map(int, declared.groups()))
    assert f"| `{library.name}` | {library.tested} |" in (ROOT / "docs/reference/versions.md").read_text()


def test_an_untested_torch_gets_one_notice(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(torch, "__version__", "2.100.0a0+git1")
    for _ in range(2):
        with table.applied():
            notice.cache_clear()  # as each `launch` does
    (line,) = capfd.readouterr().err.splitlines()
    assert "torch 2.100.0a0+git1 is untested" in line
    assert f"tested with torch {libraries.TORCH.tested}" in line
    notice(line)  # A launcher relays its workers' lines.
    assert not capfd.readouterr().err


def test_a_missing_target_of_a_patch_is_named_before_anything_is_patched(monkeypatch: pytest.MonkeyPatch) -> None:
    save = torch.save
    monkeypatch.delattr(torch.amp.GradScaler, "_unscale_grads_")
    with pytest.raises(VersionError, match=r"GradScaler\._unscale_grads_.*'torch>=2\.10,<"), table.applied():
        pass
    assert torch.save is save
    with table.applied(enabled=False):
        pass


@pytest.mark.parametrize("owner", ["torch.moved:Optimizer", "torch.optim:Renamed", "torch.moved"])
def test_a_missing_module_or_class_is_an_import_error_with_the_range(owner: str) -> None:
    with pytest.raises(ImportError, match=f"tested with torch {libraries.TORCH.tested}"):
        libraries.TORCH.require({owner: "step"})


def test_only_an_untested_version_is_blamed_for_a_failed_import(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ModuleNotFoundError), libraries.checked(libraries.TORCH):
        import torch.moved
    monkeypatch.setattr("torch.__version__", "2.1.0")
    with pytest.raises(VersionError, match=r"cannot use torch 2\.1\.0"), libraries.checked(libraries.TORCH):
        import torch.moved  # noqa: F401
