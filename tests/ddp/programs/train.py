"""An ordinary program for torchrun. It never imports paceline, and rank 0 saves all results in the given file."""

import argparse
import os
import random
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.algorithms import Join
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, post_localSGD_hook, powerSGD_hook
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset


def new_model(*middle):
    torch.manual_seed(dist.get_rank())  # DDP copies the weights of rank 0.
    return nn.Sequential(nn.Linear(20, 300), *middle, nn.Tanh(), nn.Linear(300, 300), nn.Tanh(), nn.Linear(300, 1))


def fit(model, optimizer, epochs=2):
    inputs = torch.randn(48, 20, generator=torch.Generator().manual_seed(0))
    rows = TensorDataset(inputs, inputs[:, :1].sin())
    sampler = DistributedSampler(rows)
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for x, y in DataLoader(rows, 4, sampler=sampler):
            loss = nn.functional.mse_loss(model(x), y)
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
    dist.all_reduce(loss := loss.detach())
    return loss


def with_ddp():
    model = DistributedDataParallel(new_model(nn.BatchNorm1d(300)), bucket_cap_mb=0.01, find_unused_parameters=True)
    loss = fit(model, torch.optim.SGD(model.parameters(), 0.05, momentum=0.9))
    return model.state_dict() | {"loss": loss}


def with_compiled_ddp():
    model = DistributedDataParallel(new_model(nn.BatchNorm1d(300)))  # Its forward pass broadcasts the buffers.
    fit(torch.compile(model, backend="eager"), torch.optim.SGD(model.parameters(), 0.05), epochs=1)
    return model.state_dict()


def with_zero():
    model = DistributedDataParallel(new_model(), gradient_as_bucket_view=True)
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.05, momentum=0.9)
    fit(model, optimizer)
    optimizer.consolidate_state_dict()
    return [model.state_dict(), optimizer.state_dict()["state"] if dist.get_rank() == 0 else None]


def with_own_hook():
    model = DistributedDataParallel(new_model())
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=2, start_powerSGD_iter=2)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    fit(model, torch.optim.SGD(model.parameters(), 0.05), epochs=1)
    return model.state_dict()


def with_sparse_rows():
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Embedding(10, 3, sparse=True))
    model(torch.tensor([0, 1 + dist.get_rank()])).square().sum().backward()
    return model.module.weight.grad.to_dense()


def with_uneven_inputs():
    model = DistributedDataParallel(new_model())
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for divides_by_all in True, False:
        with model.join(divide_by_initial_world_size=divides_by_all):
            for _ in range(2 + dist.get_rank()):
                model(torch.ones(1, 20)).mean().div(100).backward()
                optimizer.step()
                optimizer.zero_grad()
    return model.state_dict()


def with_hooks_under_join():
    """A rank that has no batch left runs the hook too, and rank 0 has none at all."""
    hooks = [
        (None, default_hooks.allreduce_hook),
        (post_localSGD_hook.PostLocalSGDState(None, dist.new_group(), 1), post_localSGD_hook.post_localSGD_hook),
    ]
    results = []
    for state, hook in hooks:
        model = DistributedDataParallel(new_model(), bucket_cap_mb=0.01)
        model.register_comm_hook(state, hook)
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.01)
        with Join([model, optimizer]):
            for _ in range(2 * dist.get_rank()):
                model(torch.ones(1, 20)).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
        results.append(model.state_dict())
    return results


def with_builtin_hooks():
    """Halves and quarters have the same sum in float16, in any order."""
    gradients = []
    for kind in dist.BuiltinCommHookType.ALLREDUCE, dist.BuiltinCommHookType.FP16_COMPRESS:
        model = DistributedDataParallel(nn.Linear(2, 1, bias=False))
        model._register_builtin_comm_hook(kind)
        model(torch.tensor([0.5, 0.25]) * dist.get_rank() * dist.get_world_size()).sum().backward()
        gradients.append(model.module.weight.grad)
    return gradients


def with_questions_to_the_group():
    rank, size = dist.get_rank(), dist.get_world_size()
    group = dist.new_group(timeout=timedelta(seconds=30), group_desc="metrics")
    assert (group.name(), group.group_desc, dist.group.WORLD.group_desc) == ("gloo", "metrics", "default_pg")
    assert "cpu:gloo" in dist.get_backend_config(group)
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=70), group)
    assert group._get_backend(torch.device("cpu")).options._timeout == timedelta(seconds=70)
    before = group._get_sequence_number_for_group()
    group.allreduce(torch.ones(1)).wait()
    assert group._get_sequence_number_for_group() == before + 1

    store = group.get_group_store()
    store.multi_set([f"a{rank}", f"b{rank}"], ["1", "2"])
    store.append("marks", "x")
    store.add("count", rank)
    dist.barrier(group)
    assert store.multi_get(["a0", f"b{size - 1}"]) == [b"1", b"2"]
    assert (store.get("marks"), store.add("count", 0)) == (b"x" * size, sum(range(size)))
    assert not dist.group.WORLD.get_group_store().check(["marks"])
    try:
        store.wait(["never"], timedelta(milliseconds=50))
    except dist.DistStoreError:
        return torch.ones(1)


def with_fsdp2():
    model = new_model()
    for parameter in model.parameters():
        dist.broadcast(parameter.data, 0)
    for module in model[0], model[2], model:
        fully_shard(module)
    fit(model, torch.optim.SGD(model.parameters(), 0.05))
    folder = f"shards-{os.environ['TORCHELASTIC_RUN_ID']}"
    dcp.async_save(model.state_dict(), checkpoint_id=folder).result()  # It sends objects from another thread.
    return {name: value.full_tensor() for name, value in model.state_dict().items()}


def with_groups_and_objects():
    rank, last = dist.get_rank(), dist.get_world_size() - 1
    outer = dist.new_group([0, last], backend="gloo")
    found = torch.tensor([1.0 + rank])
    if rank in (0, last):
        dist.all_reduce(found, group=outer)
        dist.monitored_barrier(outer)
    received = torch.zeros(1)
    ring = [
        dist.P2POp(dist.isend, found, (rank + 1) % (last + 1)),
        dist.P2POp(dist.irecv, received, rank - 1 if rank else last),
    ]
    for work in dist.batch_isend_irecv(ring):
        work.wait()
    store = dist.distributed_c10d._get_default_store()
    store.set(f"of rank {rank}", "x" * rank)
    everyone = [None] * (last + 1)
    dist.all_gather_object(everyone, argparse.Namespace(value=received.item() + len(store.get(f"of rank {last}"))))
    return torch.tensor([each.value for each in everyone])


def main():
    parts = {name.removeprefix("with_"): part for name, part in globals().items() if name.startswith("with_")}
    parser = argparse.ArgumentParser()
    parser.add_argument("out", type=Path)
    parser.add_argument("--parts", nargs="+", default=list(parts))
    options = parser.parse_args()
    print("unseeded:", random.random(), torch.rand(1).item())
    dist.init_process_group("gloo")
    assert dist.get_backend() == "gloo"
    results = {name: parts[name]() for name in options.parts}
    if dist.get_rank() == 0:
        torch.save(results, options.out)
    dist.barrier()
    if "GLOO_SOCKET_IFNAME" in os.environ:  # Real Gloo sometimes aborts while Python exits.
        os._exit(0)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
