"""The backend of `--ddp` with tensors on the test device, which also checks the order of its work."""

import pytest
import torch
import torch.distributed as dist
from hypothesis import given, settings

from tests.ddp.against_gloo import CALLS, cases, compare
from tests.ddp.ranks import World, on_each
from tests.devices import fake_device


@pytest.mark.parametrize("name", CALLS)
@settings(max_examples=8, deadline=None)
@given(case=cases())
def test_a_call_gives_what_gloo_gives_on_the_cpu(name, case):
    compare(name, case, fake_device.install())
    fake_device.books.check()


def test_background_threads_use_the_device_of_their_call(monkeypatch):
    kind = fake_device.install().type
    module = torch.get_device_module(kind)
    monkeypatch.setattr(module, "count", 3)
    entered_on = []
    stream = module.stream
    # CUDA's context returns to the thread's device when it ends, and thereby starts that device.
    monkeypatch.setattr(module, "stream", lambda each: entered_on.append(module.current_device()) or stream(each))

    first, second = World(2).groups
    work = first.allreduce(torch.ones(3, device=f"{kind}:2"))
    in_callback = work.get_future().then(lambda _: module.current_device())
    second.allreduce(torch.ones(3)).wait()
    assert (entered_on, in_callback.wait()) == ([2], 2)


def test_a_rank_on_a_side_stream_sums_with_a_rank_on_the_cpu():
    def add(group):
        with fake_device.Stream():
            tensor = torch.ones(3, device="cpu" if group.rank() else fake_device.install()) * 2
            future = dist.all_reduce(tensor, group=group, async_op=True).get_future()
            halved = future.then(lambda done: done.value()[0] / 2).wait()
            return (halved + tensor).tolist()

    assert on_each(add, World(2).groups) == [[6, 6, 6]] * 2
    fake_device.books.check()
