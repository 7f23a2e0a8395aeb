"""A prepared model is not averaged by PyTorch too."""

from collections.abc import Iterator

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore

from paceline.errors import ModelError
from paceline.train.patches import guards, table


@pytest.fixture(params=[1, 2])
def ranks(request: pytest.FixtureRequest) -> Iterator[int]:
    """A process group of this size, whose other ranks are fake."""
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=request.param)
    yield request.param
    dist.destroy_process_group()


@table.applied()
def test_a_wrapper_with_other_ranks_is_refused(ranks: int) -> None:
    inner = nn.Linear(2, 2)
    outer = DistributedDataParallel(inner)
    outer(torch.ones(1, 2))
    if ranks == 1:
        guards.check_unwrapped(outer)
        with guards.watching(outer):
            outer(torch.ones(1, 2))
        return
    with pytest.raises(ModelError, match=r"prepare\(\) got a model in DistributedDataParallel"):
        guards.check_unwrapped(nn.Sequential(outer))
    with guards.watching(inner):
        inner(torch.ones(1, 2))
    for wrapper in (outer, DistributedDataParallel(inner)):
        with guards.watching(inner), pytest.raises(ModelError, match="used through DistributedDataParallel"):
            wrapper(torch.ones(1, 2))
