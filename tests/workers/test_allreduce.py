"""All-reduce equals one process and parameter servers, with bitwise identical replicas, under edits and failures."""

import contextlib
import functools
import gc
import os
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.errors import NonFiniteError, OptimizerError, TrainError, WorkerLost
from paceline.model.dirty_tracking import DirtyTracker
from paceline.run.launcher.threads import launch_threads
from paceline.workers.allreduce import replica_operations
from tests.run.test_faults import settings, used_positions
from tests.scripts import trains
from tests.support.models import OPTIMIZERS, difference, mse, regression, small_model, values, wait_for
from tests.workers.test_parity import STEPS, UNEVEN, one_process, shares, uneven_train

Between = Callable[..., None]
"""What a script does between backward and step: (worker or None, step, model, optimizer, x, y)."""

WHOLE = sum(UNEVEN)

launch = functools.partial(launch_threads, lease_s=1000.0)
"""Nobody is lost because the machine is slow."""

OVER = ["allreduce:torch", "allreduce:links"]


def replicas_of(
    between: Between, optimizer: str, tmp_path: Path, build: Callable[..., nn.Module] = small_model, **more: Any
) -> list[dict[str, torch.Tensor]]:
    """What each of three workers holds in the end, with uneven batches of its own."""
    found: dict[int, dict[str, torch.Tensor]] = {}

    def train(worker: Any) -> None:
        x, y = regression()
        batches = list(zip(shares(x)[worker.rank], shares(y)[worker.rank], strict=True))
        model = build(seed=worker.rank)
        model, opt, batches = worker.prepare(model, OPTIMIZERS[optimizer](model.parameters()), batches, shard=False)
        for step, (bx, by) in enumerate(batches):
            mse(model, bx, by).backward()
            between(worker, step, model, opt, bx, by)
            opt.step()
            opt.zero_grad()
        found[worker.rank] = values(model)

    run = launch(train, workers=3, via="allreduce", runs=str(tmp_path), **more)
    replicas = [found[rank] for rank in range(3)]
    saved = run.weights()
    assert all(torch.equal(replica[name], saved[name]) for replica in replicas for name in saved), "to the last bit"
    return replicas


def alone(between: Between, optimizer: str) -> dict[str, torch.Tensor]:
    """The plain loop on the whole batches."""
    x, y = regression()
    model = small_model()
    opt = OPTIMIZERS[optimizer](model.parameters())
    for step in range(STEPS):
        bx, by = (t[step * WHOLE : (step + 1) * WHOLE] for t in (x, y))
        mse(model, bx, by).backward()
        between(None, step, model, opt, bx, by)
        opt.step()
        opt.zero_grad()
    return values(model)


@pytest.mark.parametrize("via", OVER)
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float64, 1e-12), (torch.float32, 1e-6)])
def test_uneven_batches_equal_one_process(
    tmp_path: Path, via: str, optimizer: str, dtype: torch.dtype, tolerance: float
) -> None:
    train = functools.partial(uneven_train, optimizer=optimizer, dtype=dtype, clip=0.5)
    run = launch(train, workers=3, via=via, runs=str(tmp_path))
    assert difference(run.weights(), one_process(optimizer, dtype, clip=0.5)) <= tolerance


def again(_w: Any, _s: int, model: nn.Module, _o: Any, x: torch.Tensor, y: torch.Tensor) -> None:
    """A second backward pass, of which the gradients add up."""
    mse(model, x, y).backward()


def halve_data(_w: Any, step: int, model: nn.Module, *_: Any) -> None:
    """Through `.data`, which leaves no trace; not in each step."""
    for parameter in model.parameters() if step % 2 else ():
        parameter.grad.data.mul_(0.5)  # type: ignore[union-attr]


def clip_numpy(_w: Any, _s: int, model: nn.Module, *_: Any) -> None:
    for parameter in model.parameters():
        parameter.grad.numpy()[:] *= 3  # type: ignore[union-attr]


def replace_gradient(_w: Any, step: int, model: nn.Module, *_: Any) -> None:
    """A parameter has no gradient at times, another one gets a new one."""
    first, second, *_ = model.parameters()
    first.grad = None if step % 2 else first.grad
    second.grad = second.grad.clone() * 2 if second.grad is not None else None


def clip_value(_w: Any, _s: int, model: nn.Module, *_: Any) -> None:
    torch.nn.utils.clip_grad_value_(model.parameters(), 0.01)


@torch.no_grad()
def clamp(_w: Any, _s: int, model: nn.Module, *_: Any) -> None:
    for parameter in model.parameters():
        parameter.clamp_(-0.2, 0.2)


def clamp_on_one(worker: Any, step: int, model: nn.Module, *_: Any) -> None:
    """What one worker does holds for all."""
    if worker is None or worker.rank == 1:
        clamp(worker, step, model)


@torch.no_grad()
def differently(worker: Any, step: int, model: nn.Module, *_: Any) -> None:
    """Each worker does something else: what the first one does holds."""
    for parameter in model.parameters():
        parameter.data.add_(0.01 * step * (1 + (worker.rank if worker is not None else 0)))


def own_lr(worker: Any, step: int, _m: nn.Module, optimizer: Any, *_: Any) -> None:
    """As `ReduceLROnPlateau` may do, which looks at the worker's own losses."""
    optimizer.param_groups[0]["lr"] = 0.01 * (1 + step + (10 * worker.rank if worker is not None else 0))


def reset_state(worker: Any, step: int, model: nn.Module, optimizer: Any, *_: Any) -> None:
    """Momentum begins anew, on one worker."""
    state = optimizer.state
    for parameter in model.parameters() if step == 3 and (worker is None or worker.rank == 2) else ():
        for value in state[parameter].values():
            if value is not None and value.dim():
                value.zero_()


@pytest.mark.parametrize(
    "between",
    [
        again,
        halve_data,
        clip_numpy,
        replace_gradient,
        clip_value,
        clamp,
        clamp_on_one,
        differently,
        own_lr,
        reset_state,
    ],
)
@pytest.mark.parametrize("optimizer", ["momentum", "adamw"])
def test_edits_between_steps_equal_one_process(tmp_path: Path, between: Between, optimizer: str) -> None:
    replicas = replicas_of(between, optimizer, tmp_path)
    assert difference(replicas[0], alone(between, optimizer)) <= 1e-12


def nothing(*_: Any) -> None:
    pass


def with_buffers(seed: int = 0) -> nn.Module:
    """Batch norm, and a constant that is no number which could be averaged."""
    first, middle, last = small_model(seed=seed).children()
    model = nn.Sequential(first, nn.BatchNorm1d(7, dtype=torch.float64), middle, last)
    model.register_buffer("mask", torch.full((3, 3), float("inf")))
    return model


def test_buffers_are_synchronised(tmp_path: Path) -> None:
    """Running means are averages weighted by examples, counts those of one worker, constants stay."""
    replicas = replicas_of(nothing, "sgd", tmp_path / "a", with_buffers)
    assert replicas[0]["1.num_batches_tracked"] == STEPS
    assert bool(replicas[0]["mask"].isinf().all())
    servers = launch(functools.partial(_with_buffers, steps=STEPS), workers=3, via="servers", runs=str(tmp_path / "b"))
    theirs = servers.weights()
    for each in (replicas[0], theirs):
        each.pop("mask")
    assert difference(replicas[0], theirs) <= 1e-12


def _with_buffers(worker: Any, steps: int) -> None:
    x, y = regression()
    batches = list(zip(shares(x)[worker.rank], shares(y)[worker.rank], strict=True))[:steps]
    model = with_buffers(seed=worker.rank)
    model, opt, batches = worker.prepare(model, OPTIMIZERS["sgd"](model.parameters()), batches, shard=False)
    for bx, by in batches:
        mse(model, bx, by).backward()
        opt.step()
        opt.zero_grad()


def test_the_average_is_bitwise_independent_of_earlier_sums(tmp_path: Path) -> None:
    """So a run that resumes from a checkpoint does too."""

    def train(worker: Any, before: float) -> None:
        model = small_model()
        model, opt = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.0))
        for amount, lr in ((before, 0.0), (1.0, 0.1)):
            opt.param_groups[0]["lr"] = lr
            opt.zero_grad()
            worker.weight(amount)
            mse(model, *(part[worker.rank :: 3] for part in regression(15))).backward()
            opt.step()

    runs = [
        launch_threads(functools.partial(train, before=before), workers=3, via="allreduce", runs=str(tmp_path))
        for before in (1.0, 2.0, 7.0)
    ]
    assert {difference(run.weights(), runs[0].weights()) for run in runs} == {0.0}


def test_a_non_finite_gradient_is_never_applied(tmp_path: Path) -> None:
    """It is left out, the others' are not; or the run ends by name."""

    def spoil(worker: Any, step: int, model: nn.Module, *_: Any) -> None:
        if step == 2 and worker.rank == 1:
            next(model.parameters()).grad[0, 0] = float("nan")  # type: ignore[index]

    def leave_out(_w: Any, step: int, model: nn.Module, _o: Any, x: torch.Tensor, y: torch.Tensor) -> None:
        if step == 2:
            kept = torch.cat([x[: UNEVEN[0]], x[sum(UNEVEN[:2]) :]]), torch.cat([y[: UNEVEN[0]], y[sum(UNEVEN[:2]) :]])
            model.zero_grad()
            mse(model, *kept).backward()

    replicas = replicas_of(spoil, "adamw", tmp_path, on_nan="skip")
    assert difference(replicas[0], alone(leave_out, "adamw")) <= 1e-12
    with pytest.raises(NonFiniteError, match=r"worker 1: the gradient of 0\.weight is not finite at step 2"):
        replicas_of(spoil, "adamw", tmp_path)


def test_epochs_that_end_unevenly_and_evaluations(tmp_path: Path) -> None:
    """Of 90 examples, the last step of an epoch has a whole batch, a short one and none. A worker that evaluates holds
    what all hold."""
    found: list[dict[str, torch.Tensor]] = []

    def train(worker: Any) -> None:
        model = small_model(seed=worker.rank)
        loader = DataLoader(TensorDataset(*regression(90)), batch_size=UNEVEN[worker.rank])
        model, opt, loader = worker.prepare(model, OPTIMIZERS["adamw"](model.parameters()), loader)
        for _ in range(3):
            for x, y in loader:
                opt.zero_grad()
                mse(model, x, y).backward()
                opt.step()
            with worker.evaluate():
                found.append(values(model))

    run = launch(train, workers=3, via="allreduce", runs=str(tmp_path))
    x, y = regression(90)
    model = small_model()
    opt = OPTIMIZERS["adamw"](model.parameters())
    for _ in range(3):
        for bx, by in zip(x.split(WHOLE), y.split(WHOLE), strict=True):
            opt.zero_grad()
            mse(model, bx, by).backward()
            opt.step()
        assert sum(difference(each, values(model)) <= 1e-12 for each in found) == 3
    assert difference(run.weights(), values(model)) <= 1e-12


def test_replicas_that_drift_apart_are_made_equal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As processors of different kinds round differently."""
    monkeypatch.setattr(replica_operations, "COMPARE_EVERY", STEPS)
    monkeypatch.setattr(DirtyTracker, "untracked_write", lambda _: None)
    drifted: dict[int, dict[str, torch.Tensor]] = {}

    def drift(worker: Any, step: int, model: nn.Module, *_: Any) -> None:
        weight = next(model.parameters())
        if step == 1:
            memory = torch.from_numpy(weight.detach()[1:].numpy())  # which leaves no trace
            memory[0, 0] += 1e-9 * worker.rank
        if step == STEPS - 1:
            drifted[worker.rank] = values(model)

    replicas_of(drift, "adamw", tmp_path)
    assert difference(drifted[0], drifted[1]) > 0


@pytest.mark.parametrize("via", OVER)
def test_edits_after_an_uneven_last_batch_reach_all_workers(tmp_path: Path, via: str) -> None:
    """Weights are clamped after each step, and the last one of an epoch is made by one worker."""

    def epochs(model: nn.Module, opt: Any, batches: Any) -> None:
        for _ in range(3):
            for x, y in batches:
                opt.zero_grad()
                mse(model, x, y).backward()
                opt.step()
                clamp(None, 0, model)

    def train(worker: Any) -> None:
        model = small_model(seed=worker.rank)
        loader = DataLoader(TensorDataset(*regression(50)), batch_size=4)
        epochs(*worker.prepare(model, OPTIMIZERS["adamw"](model.parameters()), loader))

    run = launch(train, workers=2, via=via, runs=str(tmp_path))
    model = small_model()
    whole = DataLoader(TensorDataset(*regression(50)), batch_size=8)
    epochs(model, OPTIMIZERS["adamw"](model.parameters()), whole)
    assert difference(run.weights(), values(model)) <= 1e-12


class Looked(nn.Module):
    """Rows that are looked up, whose gradient is sparse, before two layers."""

    def __init__(self) -> None:
        super().__init__()
        self.rows = nn.Embedding(10, 5, sparse=True, dtype=torch.float64)
        self.layers = small_model()
        nn.init.constant_(self.rows.weight, 0.1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.layers(x + self.rows((x[:, 0].abs() * 3).long().clamp(max=9)))  # type: ignore[no-any-return]


class Complex(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(5, 2, dtype=torch.complex128))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (x.to(torch.complex128) @ self.weight).abs()


class Narrow(nn.Module):
    """Float16 parameters, beside others, and a frozen one."""

    def __init__(self) -> None:
        super().__init__()
        first, self.middle, self.last = small_model().children()
        self.first = first.half()
        self.last.bias.requires_grad_(False)  # type: ignore[union-attr]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(self.middle(self.first(x.half()).double()))  # type: ignore[no-any-return]


@pytest.mark.parametrize("via", OVER)
@pytest.mark.parametrize(("build", "tolerance"), [(Looked, 1e-12), (Complex, 1e-12), (Narrow, 1e-3)])
def test_all_kinds_of_parameters_equal_servers(
    tmp_path: Path, via: str, build: Callable[[], nn.Module], tolerance: float
) -> None:
    """In accumulation windows, of which the last is not full."""

    def train(worker: Any) -> None:
        x, y = regression()
        batches = list(zip(shares(x)[worker.rank], shares(y)[worker.rank], strict=True))
        model = build()
        opt = OPTIMIZERS["momentum"](p for p in model.parameters() if p.requires_grad)
        model, opt, batches = worker.prepare(model, opt, batches, shard=False)
        for bx, by in batches:
            with worker.accumulate():
                mse(model, bx, by).backward()
                opt.step()
                opt.zero_grad()

    ours, theirs = (
        launch(train, workers=3, via=each, accumulate=4, runs=str(tmp_path / each)).weights()
        for each in (via, "servers")
    )
    assert difference(ours, theirs) <= tolerance


def take_turns(worker: Any, is_mixed: bool = False) -> None:
    """Two models of other sizes, whose optimizers step one after the other."""
    a, b = small_model(seed=worker.rank), nn.Linear(5, 2, dtype=torch.float64)
    opt_a, opt_b = (OPTIMIZERS["adamw"](model.parameters()) for model in (a, b))
    loader = DataLoader(TensorDataset(*regression()), batch_size=UNEVEN[worker.rank])
    a, b, opt_a, opt_b, loader = worker.prepare(a, b, opt_a, opt_b, loader)
    order = (opt_b, opt_a) if is_mixed and worker.rank == 1 else (opt_a, opt_b)
    for x, y in loader:
        (mse(a, x, y) + mse(b, x, a(x).detach())).backward()
        for optimizer in order:
            optimizer.step()
            optimizer.zero_grad()


@pytest.mark.parametrize("via", OVER)
def test_two_optimizers_take_turns(tmp_path: Path, via: str) -> None:
    torch.manual_seed(0)
    ours = launch(take_turns, workers=3, via=via, seed=1, runs=str(tmp_path / "a")).weights()
    theirs = launch(take_turns, workers=3, via="servers", seed=1, runs=str(tmp_path / "b")).weights()
    trained = {name for name in ours if name.startswith("0.")}  # the other one begins from random numbers
    assert difference({n: ours[n] for n in trained}, {n: theirs[n] for n in trained}) <= 1e-12
    with pytest.raises(OptimizerError, match=r"worker 1 stepped optimizer 1"):
        launch(functools.partial(take_turns, is_mixed=True), workers=3, via=via, runs=str(tmp_path / "c"))


@pytest.mark.parametrize("via", OVER)
def test_a_killed_worker(tmp_path: Path, via: str) -> None:
    """The others sum among themselves; or the run ends by name."""
    more = settings(tmp_path, via=via, args={"marker": str(tmp_path / "died")})
    with pytest.raises(WorkerLost, match=r"worker 1.*SIGKILL"):
        paceline.launch(trains.die, **more)
    (tmp_path / "died").unlink()
    run = paceline.launch(trains.die, **more | {"on_failure": "continue", "name": "continued"})
    assert used_positions(run.folder) == Counter(range(96))


@pytest.mark.parametrize("via", OVER)
def test_a_restarted_worker_receives_the_current_state(tmp_path: Path, via: str) -> None:
    """Values and the optimizer's state. What its script loads at the start, the others have loaded long ago."""
    paceline.launch(trains.rejoin, **settings(tmp_path, via=via, on_failure="restart", args={"folder": str(tmp_path)}))
    found = sorted(tmp_path.glob("*.pt"))
    assert len({path.stem.partition("-")[2] for path in found}) == 1, "all are at the same version"
    first, second, third = (torch.load(path) for path in found)
    assert second.pop("steps") == 6
    assert first.pop("steps") == third.pop("steps") > 6
    assert difference(first, second) == difference(first, third) == 0


@pytest.mark.parametrize("via", ["allreduce", "gossip"])
@pytest.mark.parametrize("fails", [False, True])
def test_a_run_in_threads_leaves_no_open_files(via: str, fails: bool, tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        model = small_model()
        model, opt = worker.prepare(model, OPTIMIZERS["sgd"](model.parameters()))
        mse(model, *regression(8)).backward()
        opt.step()
        if fails and worker.rank == 1:
            raise ValueError("a bug")

    def open_files() -> int:
        gc.collect()
        return len(os.listdir("/proc/self/fd"))

    def again() -> None:
        with contextlib.suppress(TrainError):
            launch(train, workers=2, via=via, runs=str(tmp_path))

    again()
    before = open_files()
    again()
    wait_for(lambda: open_files() <= before)
