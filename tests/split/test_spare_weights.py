"""Between hosts, the weights of other stages leave the memory, unless they are in a file already."""

import sys
import tempfile
from types import SimpleNamespace

import pytest
import torch

from paceline.model import scratch
from paceline.model.tensor_hashes import digest_of
from paceline.split.spare_weights import SpareWeights

SIZE = scratch.MIN_FILE_BYTES


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists the mapped files")
def test_a_hashed_tensor_is_not_mistaken_for_a_mapped_one(tmp_path):
    torch.save(torch.ones(SIZE), tmp_path / "file")
    tensors = {
        "new": torch.ones(SIZE),
        "hashed": torch.ones(SIZE),
        "loaded": torch.load(tmp_path / "file", mmap=True),
        "scratch": scratch.empty((SIZE,), torch.uint8),
    }
    digest_of(tensors["hashed"])
    assert scratch.without_files(tensors).keys() == {"new", "hashed"}


def test_weights_stay_in_memory_if_the_temporary_folder_has_no_room(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    spares, weight = SpareWeights(SimpleNamespace(spans_hosts=True)), torch.randn(SIZE)
    spares.keep({"weight": weight})
    assert spares.copy("weight", weight.dtype, "cpu").equal(weight)
