"""One of three ranks, which trains every case of `test_gradient_hook.py` under DDP and saves what it has seen.

Usage: python -m tests.ddp.gradient_hook_ranks RANK FOLDER
"""

import contextlib
import copy
import gc
import logging
import math
import os
import pickle
import sys
import weakref
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from paceline.ddp.backend import gradient_hook
from paceline.ddp.backend.gradient_hook import compress_gradients
from paceline.ddp.default_codec import compress_ddp_models
from paceline.errors import PacelineError
from paceline.job import Job
from paceline.sums.link_times import LinkProbe, StepTimer, StepTimes

Gradients = dict[str, Tensor]

STEPS = 8
SHAPES = {"large": (40, 130), "tiny": (7, 33), "bias": (40,), "last": (30, 100)}
"""The gradients of "tiny" are a millionth of the others, so a scale that it shared would round them to zero."""

SETTINGS: dict[str, dict[str, Any]] = {
    "default": {},
    "bucket views": {"gradient_as_bucket_view": True},
    "unused parameters": {"find_unused_parameters": True},
    "static graph": {"static_graph": True},
}
CODECS = ("16bit", "8bit", "int8", "4bit", "2bit", "1bit", "bf16")

SPIKES = {
    "tenfold": [1, 1, 10, 1],
    "huge": [1, 1, 1e5, 1],
    "first step": [1e5, 1],
    "twice": [1, 1e5, 1e5, 1],
    "fading": [1, 1000, 300, 100, 30, 10, 3, 1],
    "lower loss scale": [1024, 1024, 1024, 1],
}
"""The factors of each step's gradients."""
SPIKE_CODECS = ("8bit", "1bit")


def local_gradients(rank: int, step: int) -> Gradients:
    generator = torch.Generator().manual_seed(100 * rank + step)
    gradients = {name: torch.randn(shape, generator=generator) for name, shape in SHAPES.items()}
    gradients["tiny"] *= 1e-6
    return gradients


class Weights(nn.Module):
    """A model whose input is its gradient. Parameters that the input lacks are unused."""

    def __init__(self, last_dtype: torch.dtype = torch.float32) -> None:
        super().__init__()
        for name, shape in SHAPES.items():
            dtype = last_dtype if name == "last" else torch.float32
            self.register_parameter(name, nn.Parameter(torch.zeros(shape, dtype=dtype)))

    def forward(self, gradients: Gradients) -> Tensor:
        products = [self.get_parameter(name) * each for name, each in gradients.items()]
        return torch.stack([torch.real(each).sum() for each in products]).sum()


def wrap(group: Any, codec: str, module: nn.Module | None = None, **settings: Any) -> DistributedDataParallel:
    """Return a model that has one bucket at first, and several after DDP has rebuilt them."""
    model = DistributedDataParallel(module or Weights(), process_group=group, bucket_cap_mb=0.01, **settings)
    compress_gradients(model, codec)
    return model


@torch.no_grad()
def update_in_place(parameter: Tensor) -> None:
    parameter.add_(1.0)


def update_data(parameter: Tensor) -> None:
    """Change one weight, but not the version counter."""
    parameter.data.view(-1)[-1].add_(1.0)


def skip_update(parameter: Tensor) -> None:
    pass


UPDATES = {"in place": update_in_place, "through .data": update_data}


def backward(
    model: DistributedDataParallel, inputs: Any, update: Any = update_in_place, set_to_none: bool = True
) -> Gradients:
    """Return the gradients of a pass, update the weights that have one, and reset them."""
    model(inputs).backward()
    found = {name: each.grad.clone() for name, each in model.module.named_parameters() if each.grad is not None}
    for name in found:
        update(model.module.get_parameter(name))
    model.zero_grad(set_to_none)
    return found


def train(model: DistributedDataParallel, steps: int = STEPS) -> list[Gradients]:
    return [backward(model, local_gradients(model.process_group.rank(), step)) for step in range(steps)]


def accumulate(group: Any) -> Gradients:
    model = wrap(group, "8bit")
    with model.no_sync():
        model(local_gradients(group.rank(), 0)).backward()
    return backward(model, local_gradients(group.rank(), 1))


def accumulate_with_sums(group: Any) -> list[Tensor]:
    """Return the averages of four steps, each of which sums the same gradient in 16 passes without `no_sync`."""
    model = wrap(group, "4bit")
    inputs = local_gradients(0, 0)
    found = []
    for _ in range(4):
        for _ in range(15):
            model(inputs).backward()
        found.append(backward(model, inputs)["large"] / 16)
    return found


def skip_steps(group: Any, update: Any, skips: bool, set_to_none: bool = True, **settings: Any) -> list[Gradients]:
    """Return the gradients of four applied steps. With `skips`, each follows one or two that are discarded."""
    # Without `find_unused_parameters`, DDP would rebuild its buckets after the first pass, which moves the slices.
    model = wrap(group, "2bit", find_unused_parameters=True, **settings)
    found = []
    for step in range(4):
        for extra in range(1 + step % 2 if skips else 0):
            backward(model, local_gradients(group.rank(), 10 * step + extra + 10), skip_update, set_to_none)
        found.append(backward(model, local_gradients(group.rank(), step), update, set_to_none))
    return found


def step_one_part(group: Any) -> list[Gradients]:
    """Before each step of `skip_steps`, another optimizer applies "last" and discards "large"."""
    model = wrap(group, "2bit", find_unused_parameters=True)

    def update_last(parameter: Tensor) -> None:
        if parameter is model.module.last:
            update_in_place(parameter)

    found = []
    for step in range(4):
        backward(model, local_gradients(group.rank(), 10 + step), update_last)
        found.append(backward(model, local_gradients(group.rank(), step)))
    return found


def alternate_frozen_parts(group: Any) -> list[Gradients]:
    """Like `step_one_part`, but the other optimizer freezes "large", already before the model gets its hook."""
    module = Weights()
    model = DistributedDataParallel(module, process_group=group, bucket_cap_mb=0.01, find_unused_parameters=True)
    module.large.requires_grad_(False)
    compress_gradients(model, "2bit")
    found = []
    for step in range(4):
        module.large.requires_grad_(False)
        assert "large" not in backward(model, local_gradients(group.rank(), 10 + step))
        assert not module.large.requires_grad
        module.large.requires_grad_(True)
        backward(model, local_gradients(group.rank(), 20 + step), skip_update)
        found.append(backward(model, local_gradients(group.rank(), step)))
    return found


def leave_unused(group: Any) -> list[Gradients]:
    """No rank uses "large" in step 1, and only the first rank uses it in step 2. Step 3 repeats step 0."""
    model = wrap(group, "4bit", find_unused_parameters=True)
    inputs = [local_gradients(group.rank(), step) for step in (0, 1, 2, 0)]
    del inputs[1]["large"]
    if group.rank():
        del inputs[2]["large"]
    return [backward(model, each) for each in inputs]


def overflow(group: Any, name: str, value: float, device: Any = "cpu") -> list[Gradients]:
    """Two steps at a large loss scale, the third with one bad value on the last rank, and then a zero gradient."""
    model = wrap(group, "4bit", Weights().to(device))
    inputs = [{key: 1e4 * each for key, each in local_gradients(group.rank(), step).items()} for step in range(3)]
    if group.rank() == group.size() - 1:
        inputs[2][name].view(-1)[-1] = value
    inputs.append({key: torch.zeros(shape) for key, shape in SHAPES.items()})
    return [move(backward(model, move(each, device)), "cpu") for each in inputs]


def after_spike(group: Any, codec: str, factors: list[float], has_spike: bool = True, device: Any = "cpu") -> Gradients:
    """Return the gradients of the last step, which are those of step 0."""
    model = wrap(group, codec, Weights().to(device))
    for step, factor in zip(reversed(range(len(factors))), factors, strict=True):
        inputs = local_gradients(group.rank(), step)
        if has_spike:
            inputs = {name: factor * each for name, each in inputs.items()}
        found = backward(model, move(inputs, device))
    return move(found, "cpu")


def move(gradients: Gradients, device: Any) -> Gradients:
    return {name: each.to(device) for name, each in gradients.items()}


def train_on_device(group: Any, device: Any, books: Any, codec: str) -> dict[str, Any]:
    waits = books.waits
    waits.clear()
    model = wrap(group, codec, Weights().to(device))
    found = [backward(model, move(local_gradients(group.rank(), step), device)) for step in range(STEPS)]
    books.check()
    return {"steps": [move(each, "cpu") for each in found], "waits": len(waits)}


class Lookup(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(50, 64, sparse=True)

    def forward(self, rows: Tensor) -> Tensor:
        return (self.table(rows) * torch.linspace(0, 1, 64)).sum()


def look_up(group: Any, codec: str) -> Tensor:
    return backward(wrap(group, codec, Lookup()), torch.tensor([group.rank(), 7]))["table.weight"]


def join(group: Any, codec: str, **settings: Any) -> list[Gradients]:
    """Rank r has 2 + r batches."""
    model = wrap(group, codec)
    with model.join(**settings):
        return train(model, 2 + group.rank())


def use_default_codec(codec: str) -> dict[str, Any]:
    """Train models that get their hook from a job's `codec`. In the join, only the last rank has batches."""
    methods = {name: getattr(DistributedDataParallel, name) for name in ("forward", "join_hook")}
    with mock.patch.multiple(DistributedDataParallel, **methods):  # This undoes the patches.
        compress_ddp_models(Job(codec=codec), is_quiet=True)
        model = DistributedDataParallel(Weights())
        pickles = [pickle.dumps(model)]
        train(model, 2)
        pickles.append(pickle.dumps(model))
        copies = [copy.deepcopy(model), *map(pickle.loads, pickles)]
        uneven = DistributedDataParallel(Weights(), bucket_cap_mb=0.01)
        with uneven.join():
            joined = train(uneven, STEPS if dist.get_rank() == dist.get_world_size() - 1 else 0)
        return {
            "needs paceline": any(b"paceline" in each for each in pickles),
            "copies": [train(each, 2)[1] for each in copies],
            "join": joined,
        }


@contextlib.contextmanager
def imitated_link(group: Any, slow_steps: int) -> Iterator[None]:
    """Let the real timer and probe run, and replace their results. The link is fast after `slow_steps`."""
    read = StepTimer.read
    measure = LinkProbe._measure
    steps = 0

    def read_times(timer: StepTimer, nbytes: int, was_early: bool) -> StepTimes:
        nonlocal steps
        read(timer, nbytes, was_early)
        steps += 1
        compute_s = 1.0 + 0.01 * group.rank()
        if steps > slow_steps:
            return StepTimes(compute_s, overlap_s=0.5, wait_s=0.0, s_per_byte=1e-9)
        return StepTimes(compute_s, overlap_s=0.5, wait_s=100.0, s_per_byte=1e-2)

    def measure_link(probe: LinkProbe) -> float:
        measure(probe)
        return 1e-9 if steps > slow_steps else 1e-2

    with mock.patch.object(StepTimer, "read", read_times), mock.patch.object(LinkProbe, "_measure", measure_link):
        yield


def choose(group: Any, codec: str, slow_steps: int) -> dict[str, Any]:
    logger = logging.getLogger(gradient_hook.__name__)
    with imitated_link(group, slow_steps), mock.patch.object(logger, "info") as info:
        steps = train(wrap(group, codec), 12)
    return {"steps": steps, "lines": [call.args[0] for call in info.call_args_list]}


def trace(group: Any) -> list[str]:
    """Return the order of the collectives and the gradients in a step after DDP has rebuilt its buckets."""
    model = wrap(group, "4bit")
    train(model, 2)
    events = []

    def recording(name: str) -> Any:
        collective = getattr(dist, name)

        def record(*args: Any, **kwargs: Any) -> Any:
            events.append(name)
            return collective(*args, **kwargs)

        return mock.patch.object(dist, name, record)

    for parameter in model.parameters():
        parameter.register_hook(lambda _: events.append("gradient"))
    with recording("all_to_all_single"), recording("all_reduce"):
        train(model, 1)
    return events


def refusal(action: Callable[[], object]) -> str:
    try:
        action()
    except PacelineError as error:
        return f"{type(error).__name__}: {error}"
    return ""


def refusals(group: Any) -> dict[str, str]:
    return {
        "unknown": refusal(lambda: wrap(group, "4bitt")),
        "sparsifying": refusal(lambda: wrap(group, "topk:1%")),
        "number": refusal(lambda: wrap(group, 8)),  # type: ignore[arg-type]
        "second hook": refusal(lambda: compress_gradients(wrap(group, "8bit"))),
        "after none": refusal(lambda: compress_gradients(wrap(group, "none"))),
        "skipped buckets": refusal(lambda: wrap(group, "8bit", skip_all_reduce_unused_params=True)),
    }


def is_freed(group: Any) -> bool:
    """Return whether a deleted model is freed, and leaves no hook on the module that it has wrapped."""
    model = wrap(group, "8bit")
    train(model, 2)
    module = model.module
    reference = weakref.ref(model)
    del model
    gc.collect()
    return reference() is None and not any(each._backward_hooks for each in module.parameters())


def run_cases(group: Any, device: Any, books: Any) -> dict[Any, Any]:
    if group.size() == 1:
        return {
            "4bit": train(wrap(group, "4bit")),
            "auto": train(wrap(group, "auto")),
            "refusals": refusals(group),
        }
    found: dict[Any, Any] = {codec: train(wrap(group, codec)) for codec in ("none", *CODECS)}
    for name, settings in SETTINGS.items():
        found[name] = train(wrap(group, "4bit", **settings))
        found[name, "bfloat16"] = train(wrap(group, "4bit", Weights(torch.bfloat16), **settings))
    for codec in "none", "4bit":
        found["complex", codec] = train(wrap(group, codec, Weights(torch.complex64)), 3)
        found["sparse", codec] = look_up(group, codec)
    for codec in "8bit", "auto":
        with imitated_link(group, slow_steps=STEPS):
            found["join", codec] = join(group, codec)
            found["device", codec] = train_on_device(group, device, books, codec)
        with imitated_link(group, slow_steps=STEPS):
            found["join by training ranks", codec] = join(group, codec, divide_by_initial_world_size=False)
    for codec in SPIKE_CODECS:
        found["no spike", codec] = after_spike(group, codec, [1, 1, 1, 1])
        found["one rank", codec] = after_spike(group, codec, SPIKES["huge"], has_spike=group.rank() == 0)
        found["on a device", codec] = after_spike(group, codec, SPIKES["huge"], device=device)
        for name, factors in SPIKES.items():
            found[name, codec] = after_spike(group, codec, factors)
    for name, update in UPDATES.items():
        found["no skips", name] = skip_steps(group, update, skips=False)
        found["skips", name] = skip_steps(group, update, skips=True)
    found["skips", "zeroed"] = skip_steps(group, update_in_place, skips=True, set_to_none=False)
    found["skips", "bucket views"] = skip_steps(group, update_in_place, True, False, gradient_as_bucket_view=True)
    found["one part"] = step_one_part(group)
    found["frozen part"] = alternate_frozen_parts(group)
    found["no_sync"] = accumulate(group)
    found["accumulation"] = accumulate_with_sums(group)
    found["unused"] = leave_unused(group)
    found["overflow", "nan"] = overflow(group, "large", math.nan)
    found["overflow", "inf"] = overflow(group, "last", math.inf)
    found["overflow", "bias"] = overflow(group, "bias", -math.inf)
    found["overflow", "device"] = overflow(group, "large", math.inf, device)
    found["fast link"] = choose(group, "auto", slow_steps=0)
    found["slow link"] = choose(group, "auto", slow_steps=5)
    found["trace"] = trace(group)
    found["is freed"] = is_freed(group)
    return found


def install_device() -> tuple[torch.device, Any]:
    """Return the imitated accelerator, and its record of the host's waits."""
    from tests.devices import fake_device

    return fake_device.install(), fake_device.books


def main() -> None:
    rank = int(sys.argv[1])
    folder = Path(sys.argv[2])
    torch.set_num_threads(1)
    device, books = install_device()
    store = dist.FileStore(str(folder / "store"), 3)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=3, timeout=timedelta(seconds=120))
    # The ranks of the pair differ from their global ranks.
    alone = dist.new_group([0])
    pair = dist.new_group([1, 2])
    groups = [dist.group.WORLD, pair if rank else alone]
    found = {dist.get_world_size(group): run_cases(group, device, books) for group in groups}
    for codec in "8bit", "auto":
        with imitated_link(dist.group.WORLD, slow_steps=100):
            found[3]["default", codec] = use_default_codec(codec)
    torch.save(found, folder / f"{rank}.pt")
    dist.barrier()
    dist.barrier()
    os._exit(0)  # Gloo sometimes aborts while Python exits.


if __name__ == "__main__":
    main()
