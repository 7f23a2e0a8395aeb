"""The patched `torch.save` is atomic, and writes the same bytes as PyTorch."""

import os
import threading
from pathlib import Path

import pytest
import torch

from paceline.train.patches import torch_save


def test_concurrent_saves_are_atomic(tmp_path: Path) -> None:
    """Two write different values of different size to one name, again and again, and load after each time."""
    place = tmp_path / "best.pt"
    broken: list[object] = []

    def write(size: int) -> None:
        for _ in range(30):
            torch_save.save({"weight": torch.full((size,), float(size))}, place)
            try:
                found = torch.load(place, weights_only=True)["weight"]
                broken.extend([found] * (not bool((found == len(found)).all())))
            except Exception as error:
                broken.append(error)

    threads = [threading.Thread(target=write, args=(size,)) for size in (100_000, 300_000)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not broken
    assert [path.name for path in tmp_path.iterdir()] == ["best.pt"]


def test_it_is_the_file_that_pytorch_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("model", "model.pt", "model.pth.tar"):
        torch_save.save([1, torch.ones(3)], name)
        ours = Path(name).read_bytes()
        torch.save([1, torch.ones(3)], name)
        assert ours == Path(name).read_bytes()
    Path("model").chmod(0o600)
    Path("latest").symlink_to("model")
    torch_save.save(2, "latest", _use_new_zipfile_serialization=False)
    assert os.readlink("latest") == "model"
    assert torch.load("model", weights_only=False) == 2
    assert Path("model").stat().st_mode & 0o777 == 0o600
    torch_save.save(3, os.devnull)
    with open("open", "wb") as file:
        torch_save.save(3, file)
    assert torch.load("open") == 3
    with pytest.raises(RuntimeError, match="Parent directory missing does not exist"):
        torch_save.save(3, "missing/model.pt")
