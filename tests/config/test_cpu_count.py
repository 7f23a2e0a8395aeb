"""Counting the available cores and dividing them among workers."""

from pathlib import Path

import pytest
import torch

from paceline.config.cpu_count import cores
from paceline.launching.processes import setup as process_setup


@pytest.mark.parametrize(("quota", "at_most"), [("100000 100000", 1), ("50000 100000", 1), ("99900000 100000", 999)])
def test_a_containers_quota_counts(tmp_path: Path, quota: str, at_most: int) -> None:
    (tmp_path / "cpu.max").write_text(quota + "\n")
    assert cores(tmp_path / "cpu.max") == min(cores(tmp_path / "none"), at_most)


@pytest.mark.parametrize("text", ["max 100000\n", "", "strange"])
def test_no_quota_is_no_limit(tmp_path: Path, text: str) -> None:
    (tmp_path / "cpu.max").write_text(text)
    assert cores(tmp_path / "cpu.max") == cores(tmp_path / "none") >= 1


def test_cores_are_shared_unless_the_user_set_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    taken: list[int] = []
    monkeypatch.setattr(process_setup, "use_threads", taken.append)
    monkeypatch.setattr(process_setup, "cores", lambda: 8)
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    process_setup.share_cores(3, torch.get_num_threads())
    assert taken == [2]
    process_setup.share_cores(3, torch.get_num_threads() + 1)  # the script has set another number
    monkeypatch.setenv("OMP_NUM_THREADS", "4")
    process_setup.share_cores(3, torch.get_num_threads())
    assert taken == [2]
