"""The layout of a worker's ranks, and their control operations."""

import pytest
import torch
import torch.distributed as dist

from paceline.config.parallel import DIMENSIONS
from paceline.errors import ScriptError
from tests.support.ranks import run_ranks


def test_layout_and_control_operations():
    def body(mesh):
        for dim in DIMENSIONS:
            assert mesh.index(dim) == mesh.device_mesh.get_local_rank(dim)
            assert mesh.ranks(dim) == dist.get_process_group_ranks(mesh.group(dim))
        assert mesh.all_gather("sizes", b"x" * 700 * mesh.rank) == [b"x" * 700 * rank for rank in range(4)]
        assert mesh.broadcast((mesh.rank, "a"), source=2, kind=tuple[int, str]) == (2, "a")
        with torch.inference_mode(), torch.device("meta"):
            assert mesh.sum([mesh.rank, 0.5]) == [6, 2.0]
        with pytest.raises(ScriptError, match=r"rank 0 is at 'step' in test_mesh.py:\d+, and rank 3 at 'save' in"):
            mesh.barrier("save" if mesh.rank == 3 else "step")
        return mesh.index("pipeline"), mesh.index("tensor")

    assert run_ranks({"pipeline": 2, "tensor": 2}, body) == [(0, 0), (0, 1), (1, 0), (1, 1)]
