"""Make one call of `torch.distributed` on paceline's backend and on Gloo, and compare what the ranks get."""

import dataclasses
import math

import torch
import torch.distributed as dist
from hypothesis import strategies as st

from tests.ddp.ranks import World, gloo_groups, on_each

FLOATS = [torch.float32, torch.float64, torch.float16, torch.bfloat16]
INTEGERS = [torch.uint8, torch.int8, torch.int32, torch.int64]
OPERATIONS = ["SUM", "PRODUCT", "MIN", "MAX"]
LAYOUTS = {
    "contiguous": lambda values: values.clone(),
    "transposed": lambda values: values.permute(_backwards(values)).contiguous().permute(_backwards(values)),
    "with gaps": lambda values: torch.stack([values, values], dim=-1)[..., 1],
}


def _backwards(values):
    return tuple(reversed(range(values.dim())))


@dataclasses.dataclass
class Case:
    ranks: int
    dtype: torch.dtype
    shape: tuple
    layout: str
    operation: str
    root: int
    is_async: bool
    seed: int


@st.composite
def cases(draw):
    ranks = draw(st.integers(2, 4))
    dtype = draw(st.sampled_from([*FLOATS, *INTEGERS, torch.bool]))
    # The large shape makes an all-reduce take two phases.
    shape = draw(st.lists(st.integers(0, 5), max_size=3).map(tuple) | st.just((7, 10_001)))
    operations = OPERATIONS + (["BAND", "BOR", "BXOR"] if dtype in INTEGERS else [])
    return Case(
        ranks,
        dtype,
        shape,
        layout=draw(st.sampled_from(list(LAYOUTS))),
        operation=draw(st.sampled_from(["MIN", "MAX", "PRODUCT"] if dtype is torch.bool else operations)),
        root=draw(st.integers(0, ranks - 1)),
        is_async=draw(st.booleans()),
        seed=draw(st.integers(0, 1000)),
    )


class Rank:
    """Each method named after a collective makes that call, and returns the tensors that it defines."""

    def __init__(self, case, group, layout, device):
        self.case = case
        self.group = group
        self.rank = group.rank()
        self.is_root = self.rank == case.root
        self.operation = getattr(dist.ReduceOp, case.operation)
        self._layout = LAYOUTS[layout]
        self._device = device
        self._generator = torch.Generator().manual_seed(case.seed * 10 + self.rank)

    def tensor(self, *leading):
        """Small integers have the same sum and product in any order, also in 16 bits."""
        shape = (*leading, *self.case.shape)
        values = torch.randint(0, 4, shape, generator=self._generator).to(self.case.dtype)
        return self._layout(values.to(self._device))

    def tensors(self):
        return [self.tensor() for _ in range(self.case.ranks)]

    def call(self, function, *args, **kwargs):
        work = function(*args, **kwargs, group=self.group, async_op=self.case.is_async)
        if self.case.is_async:
            self.wait(work)

    def wait(self, *works):
        for work in works:
            work.wait()

    def all_reduce(self):
        self.call(dist.all_reduce, tensor := self.tensor(), self.operation)
        return tensor

    def all_reduce_coalesced(self):
        options = dist.AllreduceCoalescedOptions()
        options.reduceOp = self.operation
        self.wait(self.group.allreduce_coalesced(tensors := [self.tensor(), self.tensor(2)], options))
        return tensors

    def reduce(self):
        self.call(dist.reduce, tensor := self.tensor(), op=self.operation, group_dst=self.case.root)
        return tensor if self.is_root else []

    def broadcast(self):
        self.call(dist.broadcast, tensor := self.tensor(), group_src=self.case.root)
        return tensor

    def all_gather(self):
        self.call(dist.all_gather, outputs := self.tensors(), self.tensor())
        return outputs

    def all_gather_single(self):
        self.call(dist.all_gather_single, output := self.tensor(2 * self.case.ranks), self.tensor(2))
        return output

    def gather(self):
        outputs = self.tensors() if self.is_root else None
        self.call(dist.gather, self.tensor(), outputs, group_dst=self.case.root)
        return outputs or []

    def scatter(self):
        inputs = self.tensors() if self.is_root else None
        self.call(dist.scatter, output := self.tensor(), inputs, group_src=self.case.root)
        return output

    def reduce_scatter(self):
        self.call(dist.reduce_scatter, output := self.tensor(), self.tensors(), self.operation)
        return output

    def reduce_scatter_single(self):
        self.call(
            dist.reduce_scatter_single, output := self.tensor(2), self.tensor(2 * self.case.ranks), self.operation
        )
        return output

    def all_to_all(self):
        self.call(dist.all_to_all, outputs := self.tensors(), self.tensors())
        return outputs

    def all_to_all_single(self):
        sent = [(self.rank + 2 * peer + self.case.seed) % 3 for peer in range(self.case.ranks)]
        received = [(peer + 2 * self.rank + self.case.seed) % 3 for peer in range(self.case.ranks)]
        self.call(dist.all_to_all_single, output := self.tensor(sum(received)), self.tensor(sum(sent)), received, sent)
        return output

    def send_and_recv(self):
        """Two messages go round a ring, and their tags reverse their order."""
        ranks = self.case.ranks
        inputs = [self.tensor(), self.tensor()]
        outputs = [self.tensor(), self.tensor()]
        works = [self.group.send([inputs[tag]], (self.rank + 1) % ranks, tag) for tag in (0, 1)]
        works += [self.group.recv([outputs[tag]], (self.rank - 1) % ranks, tag) for tag in (1, 0)]
        self.wait(*works)
        return outputs


CALLS = [name for name in vars(Rank) if name not in ("tensor", "tensors", "call", "wait") and not name.startswith("_")]


def compare(name, case, device="cpu"):
    """Gloo gets contiguous tensors on the CPU, because it ignores or refuses most other layouts."""
    found = on_each(lambda group: getattr(Rank(case, group, case.layout, device), name)(), World(case.ranks).groups)
    if not math.prod(case.shape):  # Gloo divides by zero for some empty tensors.
        assert len(found) == case.ranks
        return
    expected = on_each(lambda group: getattr(Rank(case, group, "contiguous", "cpu"), name)(), gloo_groups(case.ranks))
    torch.testing.assert_close(found, expected, rtol=0, atol=0, check_device=False)
