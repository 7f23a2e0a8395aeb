"""Changes to the model and optimizer between steps give the result of one process."""

import copy
import itertools
import math
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paceline.errors import ModelError, OptimizerError
from paceline.protocol.worker.requests import WorkerProtocol
from paceline.run.launcher.threads import launch_threads
from paceline.utils.log import notice
from tests.support.models import HANGS_S, difference, mse, regression, small_model, values

STEPS = 8

Kept = dict[str, Any]
Statement = Callable[[nn.Module, torch.optim.Optimizer, int, Kept], None]


class Whole(torch.optim.SGD):
    """An optimizer that servers must not split: they do not know what it does."""

    rebuild_on_servers = True


def loads_a_checkpoint(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, kept: Kept) -> None:
    if step == 3:
        model.load_state_dict(small_model(seed=5).state_dict())


def clamps(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, kept: Kept) -> None:
    for parameter in model.parameters():
        parameter.data.clamp_(-0.2, 0.2)


def prunes(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, kept: Kept) -> None:
    with torch.no_grad():
        model[0].weight[:, 1] = 0  # type: ignore[index]


def decays_by_hand(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, kept: Kept) -> None:
    for parameter in model.parameters():
        parameter.data = parameter.data * 0.9


def averages(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, kept: Kept) -> None:
    """An average of the weights is kept, put in the model to look at it, and at last for good."""
    average = kept.setdefault("average", copy.deepcopy(model))
    for ours, theirs in zip(average.parameters(), model.parameters(), strict=True):
        ours.data.lerp_(theirs.data, 0.5)
    before = values(model)
    model.load_state_dict(average.state_dict())
    if step != STEPS - 1:
        model.load_state_dict(before)


def writes_one_vector(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, kept: Kept) -> None:
    vector = nn.utils.parameters_to_vector(model.parameters())
    nn.utils.vector_to_parameters(vector.detach() - 0.01, model.parameters())


def goes_back(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, kept: Kept) -> None:
    """To the best so far, with all that the optimizer knew then."""
    if step == 2:
        kept["best"] = copy.deepcopy({"model": model.state_dict(), "optimizer": optimizer.state_dict()})
    if step == 5:
        model.load_state_dict(kept["best"]["model"])
        optimizer.load_state_dict(kept["best"]["optimizer"])


def forgets_momentum(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, kept: Kept) -> None:
    if step == 3:
        optimizer.state = defaultdict(dict)
    if step == 5:
        optimizer.state.clear()


def scales_momentum(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, kept: Kept) -> None:
    """Of one parameter only, in place."""
    for value in optimizer.state[model[2].bias].values():  # type: ignore[index]
        if value.dim():
            value.mul_(0.5)


def lowers_the_rate(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, kept: Kept) -> None:
    optimizer.param_groups[0]["lr"] *= 0.8


STATEMENTS: list[Statement] = [
    loads_a_checkpoint, clamps, prunes, decays_by_hand, averages, writes_one_vector, goes_back, forgets_momentum,
    scales_momentum, lowers_the_rate,
]  # fmt: skip

OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "sgd": lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9),
    "adam": lambda p: torch.optim.Adam(p, lr=0.02),
    "whole": lambda p: Whole(p, lr=0.1, momentum=0.9),
}


def alone(statement: Statement, build: Callable[[Any], torch.optim.Optimizer]) -> nn.Module:
    """The plain loop: each step on the whole batch."""
    x, y = regression(8 * STEPS)
    model, kept = small_model(), dict[str, Any]()
    optimizer = build(model.parameters())
    for step in range(STEPS):
        mse(model, x[8 * step : 8 * step + 8], y[8 * step : 8 * step + 8]).backward()
        optimizer.step()
        optimizer.zero_grad()
        statement(model, optimizer, step, kept)
    return model


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("statement", STATEMENTS)
def test_edits_between_steps_equal_one_process(statement: Statement, optimizer: str, tmp_path: Path) -> None:
    """Over two workers, each with a part of every batch, and two servers with small chunks."""
    x, y = regression(8 * STEPS)

    def train(worker: Any) -> None:
        model, kept = small_model(), dict[str, Any]()
        model, stepper = worker.prepare(model, OPTIMIZERS[optimizer](model.parameters()))
        cut = slice(0, 3) if worker.rank else slice(3, 8)
        for step in range(STEPS):
            worker.weight(cut.stop - cut.start)
            mse(model, x[8 * step : 8 * step + 8][cut], y[8 * step : 8 * step + 8][cut]).backward()
            stepper.step()
            stepper.zero_grad()
            statement(model, stepper, step, kept)

    run = launch_threads(train, workers=2, servers=2, piece_bytes=160, runs=str(tmp_path))
    assert difference(run.weights(), values(alone(statement, OPTIMIZERS[optimizer]))) <= 1e-12


def test_state_that_came_before_prepare_is_kept_and_read_as_ever(tmp_path: Path) -> None:
    """Continue from a checkpoint, save one: both are PyTorch's own, equal to those of one process."""
    x, y = regression(8)
    build = OPTIMIZERS["adam"]

    def step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        mse(model, x, y).backward()
        optimizer.step()
        optimizer.zero_grad()

    def steps(model: nn.Module, optimizer: torch.optim.Optimizer, count: int) -> dict[str, Any]:
        for _ in range(count):
            step(model, optimizer)
        return copy.deepcopy(optimizer.state_dict())

    first = small_model()
    saved = steps(first, build(first.parameters()), 3)
    found: list[dict[str, Any]] = []

    def train(worker: Any) -> None:
        model = small_model()
        model.load_state_dict(first.state_dict())
        optimizer = build(model.parameters())
        optimizer.load_state_dict(copy.deepcopy(saved))
        model, optimizer = worker.prepare(model, optimizer)
        found.append(steps(model, optimizer, 2))
        twin = copy.deepcopy(optimizer)
        assert type(twin) is torch.optim.Adam
        assert len(twin.state) == len(list(model.parameters()))

    launch_threads(train, workers=2, servers=2, piece_bytes=160, runs=str(tmp_path))
    after = build(first.parameters())
    after.load_state_dict(saved)
    expected = steps(first, after, 2)
    for got in found:
        assert got["param_groups"] == expected["param_groups"]
        assert got["state"].keys() == expected["state"].keys()
        for index, state in expected["state"].items():
            assert difference(got["state"][index], state) <= 1e-12


@pytest.mark.parametrize("via", ["servers", "allreduce"])
@pytest.mark.parametrize("editors", [1, 2])
def test_an_edit_that_a_worker_misses_warns(via: str, editors: int, tmp_path: Path, capfd: Any) -> None:
    def train(worker: Any) -> None:
        model = small_model()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        for step in range(3):
            if worker.rank < editors and step:
                prunes(model, optimizer, step, {})
            mse(model, *regression(4 + worker.rank)).backward()
            optimizer.step()
            optimizer.zero_grad()

    notice.cache_clear()
    run = launch_threads(train, workers=2, via=via, runs=str(tmp_path))
    shown = capfd.readouterr().err + (run.folder / "events" / "server-0.jsonl").read_text()
    assert ("only some workers edited" in shown) == (editors == 1)


def test_one_workers_edit_reaches_all(tmp_path: Path) -> None:
    """Weights, frozen ones too, and buffers; also when it looks at them before the next step, and at the end."""
    seen: dict[int, list[tuple[float, ...]]] = defaultdict(list)

    def train(worker: Any) -> None:
        model = nn.Sequential(nn.Linear(1, 1, bias=False), nn.BatchNorm1d(1, affine=False), nn.Linear(1, 1, bias=False))
        model[0].requires_grad_(False)
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.0))
        x = torch.arange(4.0).view(4, 1)
        model.eval()
        for step in range(3):
            if worker.rank == 1 and step == 1:
                with torch.no_grad():
                    model[0].weight.fill_(2.0)
                    model[2].weight.fill_(3.0)
                model[1].running_mean.fill_(4.0)
                with worker.evaluate():
                    assert (model[0].weight.item(), model[1].running_mean.item(), model[2].weight.item()) == (2, 4, 3)
            model(x).sum().backward()
            optimizer.step()
            seen[worker.rank].append((model[0].weight.item(), model[1].running_mean.item(), model[2].weight.item()))
        if worker.rank == 0:
            model[2].weight.data.fill_(5.0)

    run = launch_threads(train, workers=2, runs=str(tmp_path))
    assert seen[0] == seen[1]
    assert seen[0][1][0] == 2.0
    assert seen[0][1][2] == 3.0
    assert run.weights()["2.weight"].item() == 5.0


@pytest.mark.parametrize("when", ["asp", "ssp:2", "quorum:1"])
def test_asynchronous_edits_apply_once_and_lose_no_update(when: str, tmp_path: Path) -> None:
    """Each of three workers adds 1 to the weight before each of its 5 steps, and takes 1 off by a step: as one loop of
    so many steps as were made, with 5 additions."""

    def train(worker: Any) -> None:
        model = nn.Linear(1, 1, bias=False).double()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1.0))
        model.load_state_dict({"weight": torch.tensor([[100.0]])})
        for _ in range(5):
            model.weight.data += 1
            model(torch.ones(1, 1).double()).sum().backward()
            optimizer.step()
            optimizer.zero_grad()

    run = launch_threads(train, workers=3, when=when, runs=str(tmp_path))
    assert run.weights()["weight"].item() == pytest.approx(100 + 5 - run.metrics["updates"])


def test_on_a_shared_model_too_parameters_may_be_given_other_memory(tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        model = nn.Linear(1, 1, bias=False).double()
        model.weight.data.fill_(8.0)
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5))
        for _ in range(2):
            model.weight.data = model.weight.data / 2
            model(torch.ones(1, 1).double()).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        assert optimizer.state_dict()["state"][0]["momentum_buffer"].item() == 1.5
        model.weight.data = model.weight.data * 2

    run = launch_threads(train, workers=1, via="shared", runs=str(tmp_path))
    assert run.weights()["weight"].item() == 2 * ((8 / 2 - 1) / 2 - 1.5)


def test_clipping_by_pytorch_clips_the_average(tmp_path: Path) -> None:
    x, y = regression(32)

    def loop(model: nn.Module, optimizer: torch.optim.Optimizer, cut: slice, scaler: torch.amp.GradScaler) -> None:
        for step in range(4):
            bx, by = x[8 * step : 8 * step + 8][cut], y[8 * step : 8 * step + 8][cut]
            scaler.scale(mse(model, bx, by)).backward()
            scaler.unscale_(optimizer)
            if step % 2:
                assert nn.utils.clip_grad_norm_(model.parameters(), 0.05) > 0
            else:
                nn.utils.clip_grad_value_(model.parameters(), 0.02)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()

    def train(worker: Any) -> None:
        model = small_model()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.5))
        loop(model, optimizer, slice(0, 4) if worker.rank else slice(4, 8), torch.amp.GradScaler("cpu"))
        with pytest.raises(ModelError, match=r"give model.parameters\(\)"):
            nn.utils.clip_grad_norm_(model[0].parameters(), 1.0)

    run = launch_threads(train, workers=2, runs=str(tmp_path))
    model = small_model()
    loop(model, torch.optim.SGD(model.parameters(), lr=0.5), slice(0, 8), torch.amp.GradScaler("cpu"))
    assert difference(run.weights(), values(model)) <= 1e-12


def test_of_several_clips_the_narrowest_holds(tmp_path: Path) -> None:
    x, y = regression(8)

    def loop(model: nn.Module, optimizer: torch.optim.Optimizer, mine: slice) -> None:
        mse(model, x[mine], y[mine]).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1e-9)
        optimizer.zero_grad()  # the script has thought better of it
        for _ in range(2):
            (mse(model, x[mine], y[mine]) / 2).backward()
            assert nn.utils.clip_grad_norm_(model[0].parameters(), math.inf, norm_type=1) > 0  # type: ignore[index]
        for norm in (0.05, 0.5):
            nn.utils.clip_grad_norm_(model.parameters(), norm)
        optimizer.step()

    def train(worker: Any) -> None:
        model = small_model()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.5))
        loop(model, optimizer, slice(0, 4) if worker.rank else slice(4, 8))

    run = launch_threads(train, workers=2, runs=str(tmp_path))
    model = small_model()
    loop(model, torch.optim.SGD(model.parameters(), lr=0.5), slice(0, 8))
    assert difference(run.weights(), values(model)) <= 1e-12


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_the_norm_is_that_of_the_average_once_the_step_is_made(via: str, tmp_path: Path) -> None:
    x, y = regression(8)
    found: list[torch.Tensor] = []

    def step(model: nn.Module, optimizer: torch.optim.Optimizer, mine: slice) -> torch.Tensor:
        mse(model, x[mine], y[mine]).backward()
        norm = nn.utils.clip_grad_norm_(model.parameters(), 0.05)
        optimizer.step()
        return norm

    def train(worker: Any) -> None:
        model = small_model()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.5))
        found.append(step(model, optimizer, slice(0, 4) if worker.rank else slice(4, 8)))

    launch_threads(train, workers=2, via=via, runs=str(tmp_path))
    model = small_model()
    whole = step(model, torch.optim.SGD(model.parameters(), lr=0.5), slice(0, 8))
    assert [norm.item() for norm in found] == pytest.approx([whole.item()] * 2, rel=1e-12)


def test_skipping_a_step_by_its_local_norm_warns(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    def train(worker: Any) -> None:
        model = small_model()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.5))
        for step in range(3):
            mse(model, *regression(8)).backward()
            norm = nn.utils.clip_grad_norm_(model.parameters(), 0.05)
            if norm > 0 and (worker.rank, step) != (1, 1):
                optimizer.step()
            optimizer.zero_grad()

    notice.cache_clear()
    launch_threads(train, workers=2, runs=str(tmp_path))
    assert capfd.readouterr().err.count("skipped a step after clip_grad_norm_()") == 1


class Sharp(torch.optim.SGD):
    """Steps twice a batch, as sharpness-aware optimizers do."""

    radius = 0.05

    def first_step(self) -> None:
        raise AssertionError("it would change one worker's model")


def accumulates(model: nn.Module, optimizer: torch.optim.Optimizer, loader: Any) -> None:
    """A step each third batch, and at the last."""
    for _ in range(3):
        for number, (x, y) in enumerate(loader, 1):
            (mse(model, x, y) / 3).backward()
            if number % 3 == 0 or number == len(loader):
                optimizer.step()
                optimizer.zero_grad()


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_a_script_may_accumulate_up_to_the_length_of_its_loader(via: str, drop_last: bool, tmp_path: Path) -> None:
    """There are 7 batches, of which the two workers have shared the last, or left it out."""

    def parts(batch: int) -> tuple[nn.Module, torch.optim.Optimizer, DataLoader[Any]]:
        model = small_model()
        data = TensorDataset(*regression(28))
        loader: DataLoader[Any] = DataLoader(data, batch_size=batch, drop_last=drop_last)
        return model, torch.optim.SGD(model.parameters(), lr=0.1), loader

    run = launch_threads(lambda w: accumulates(*w.prepare(*parts(4))), workers=2, via=via, runs=str(tmp_path))
    accumulates(*(plain := parts(8)))
    assert difference(run.weights(), values(plain[0])) < 1e-12


@pytest.fixture
def lagging(monkeypatch: pytest.MonkeyPatch) -> Callable[[Any], Any]:
    """Return a function of a worker that makes rank 2 report the end of each epoch late, as on a busy host."""
    late, wait_for_batch = list[WorkerProtocol](), WorkerProtocol._wait_for_batch

    def delayed(protocol: WorkerProtocol, epoch: int) -> Any:
        time.sleep(0.3 if protocol in late else 0)
        return wait_for_batch(protocol, epoch)

    def mark(worker: Any) -> Any:
        if worker.rank == 2:
            late.append(worker._context.client.protocol)
        return worker

    monkeypatch.setattr(WorkerProtocol, "_wait_for_batch", delayed)
    return mark


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_all_workers_are_in_the_step_after_a_pass_without_steps(via: str, lagging: Any, tmp_path: Path) -> None:
    data = TensorDataset(*regression(24))

    def train(prepare: Any, batch: int) -> nn.Module:
        model, loader = small_model(), DataLoader(data, batch_size=batch)
        model, optimizer, loader = prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
        list(loader)
        for x, y in loader:
            optimizer.zero_grad()
            mse(model, x, y).backward()
            optimizer.step()
        return model

    run = launch_threads(lambda worker: train(lagging(worker).prepare, 4), workers=3, via=via, runs=tmp_path)
    assert difference(run.weights(), values(train(lambda *parts: parts, 12))) < 1e-12


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_a_step_may_follow_the_loop(via: str, lagging: Any, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """Descent on the whole data: all workers make one step together after each pass."""

    def descend(model: nn.Module, optimizer: torch.optim.Optimizer, loader: Any) -> None:
        for _ in range(3):
            optimizer.zero_grad()
            for x, y in loader:
                (mse(model, x, y) / len(loader)).backward()
            optimizer.step()

    def parts(batch: int) -> tuple[nn.Module, torch.optim.Optimizer, DataLoader[Any]]:
        model = small_model()
        data = TensorDataset(*regression(24))
        return model, torch.optim.SGD(model.parameters(), lr=0.1), DataLoader(data, batch_size=batch)

    notice.cache_clear()
    run = launch_threads(lambda w: descend(*lagging(w).prepare(*parts(4))), workers=3, via=via, runs=str(tmp_path))
    descend(*(plain := parts(12)))
    assert difference(run.weights(), values(plain[0])) < 1e-12
    assert run.metrics["updates"] == 3
    assert "step()" not in capfd.readouterr().err


def test_unused_gradients_warn(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    def by_hand(worker: Any) -> None:
        model, optimizer, loader = prepare(worker)
        for x, y in itertools.chain(loader, loader):
            optimizer.zero_grad()
            mse(model, x, y).backward()
            for parameter in model.parameters():
                parameter.data.sub_(0.1 * parameter.grad)

    def prepare(worker: Any) -> Any:
        model = small_model()
        loader: DataLoader[Any] = DataLoader(TensorDataset(*regression(41)), batch_size=4)
        return worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)

    notice.cache_clear()
    launch_threads(by_hand, workers=2, runs=str(tmp_path))
    assert "no optimizer.step() in a whole epoch" in capfd.readouterr().err
    launch_threads(lambda worker: accumulates(*prepare(worker)), workers=2, runs=str(tmp_path))
    assert "this worker got 5 batches in an epoch, but len(loader) is 6" in capfd.readouterr().err


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_an_optimizer_that_does_more_than_step_raises(via: str, tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        model = small_model()
        model, optimizer = worker.prepare(model, Sharp(model.parameters(), lr=0.5))
        assert optimizer.radius == 0.05
        assert not hasattr(optimizer, "second_step")
        mse(model, *regression(8)).backward()
        optimizer.first_step()

    with pytest.raises(OptimizerError, match=r"Sharp.first_step\(\)"):
        launch_threads(train, workers=2, via=via, runs=str(tmp_path))


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_clipping_what_micro_batches_add_to_is_refused(via: str, tmp_path: Path) -> None:
    """One process clips all that has gathered, each time; the average over workers is only there at the step."""

    def train(worker: Any) -> None:
        model = small_model()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.5))
        for _ in range(2):
            mse(model, *regression(8)).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.05)
        optimizer.step()

    with pytest.raises(ModelError, match="clip once, after the last backward pass"):
        launch_threads(train, workers=2, via=via, runs=str(tmp_path))


@pytest.mark.parametrize("which", ["given", "new", "of a part", "of another model"])
def test_no_other_optimizer_trains_a_worker_alone(tmp_path: Path, which: str) -> None:
    def train(worker: Any) -> None:
        model, other = small_model(), small_model()
        given = torch.optim.SGD(model.parameters(), lr=0.1)
        model, optimizer = worker.prepare(model, given)
        optimizers = {
            "given": lambda: given,
            "new": lambda: torch.optim.Adam(model.parameters()),
            "of a part": lambda: torch.optim.SGD([{"params": other.parameters()}, {"params": [model[0].weight]}]),
            "of another model": lambda: torch.optim.SGD(other.parameters()),
        }
        mse(model, *regression(8)).backward()
        optimizers[which]().step()
        optimizer.step()

    if which == "of another model":
        launch_threads(train, workers=2, runs=str(tmp_path))
        return
    with pytest.raises(OptimizerError, match="that prepare\\(\\) returned"):
        launch_threads(train, workers=2, runs=str(tmp_path))


def test_a_micro_batch_that_a_scaler_leaves_out_is_not_in_the_window(tmp_path: Path) -> None:
    """Of four micro-batches, worker 0 has two that are not finite: first in its window, and last."""

    def train(worker: Any) -> None:
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1.0))
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        for turn in range(4):
            with worker.accumulate():
                overflows = worker.rank == 0 and turn in (0, 3)
                loss = model(torch.full((2, 1), 1.0 + worker.rank)).mean() * (float("inf") if overflows else 1.0)
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()

    run = launch_threads(train, workers=2, accumulate=2, runs=str(tmp_path))
    assert run.weights()["weight"].item() == pytest.approx(-2 * (1 * 1 + 2 * 2) / 3)


def test_the_optimizers_own_hooks_are_called(tmp_path: Path) -> None:
    calls: list[str] = []

    def train(worker: Any) -> None:
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer.register_step_pre_hook(lambda *_: calls.append("before"))
        model, optimizer = worker.prepare(model, optimizer)
        optimizer.register_step_post_hook(lambda *_: calls.append("after"))
        mse(model, *regression(8)).backward()
        optimizer.step()

    launch_threads(train, workers=1, runs=str(tmp_path))
    assert calls == ["before", "after"]


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_edits_after_an_epoch_apply_once(via: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Worker 0 changes the model after an epoch, and looks at it; then only does worker 1 hear that the epoch is over,
    and makes the same change."""
    x, y = regression(16)
    held: dict[int, list[nn.Module]] = {0: [], 1: []}
    has_looked, late, stand = threading.Event(), list[WorkerProtocol](), WorkerProtocol._wait_for_batch

    def stand_longer(place: WorkerProtocol, epoch: int) -> Any:
        answer = yield from stand(place, epoch)
        assert place not in late or has_looked.wait(HANGS_S)
        return answer

    monkeypatch.setattr(WorkerProtocol, "_wait_for_batch", stand_longer)

    def train(worker: Any) -> None:
        model = small_model()
        data = DataLoader(TensorDataset(x, y), batch_size=4)
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), data)
        if worker.rank == 1:
            late.append(worker._context.client.protocol)
        for _ in range(2):
            for batch in loader:
                held[worker.rank].append(copy.deepcopy(model))
                mse(model, *batch).backward()
                optimizer.step()
                optimizer.zero_grad()
            with torch.no_grad():
                model[0].bias.mul_(0.5)
            if worker.rank == 0:
                with worker.evaluate():
                    has_looked.set()

    launch_threads(train, workers=2, runs=tmp_path, via=via)
    for one, other in zip(held[0], held[1], strict=True):
        assert difference(values(one), values(other)) == 0


def test_forward_passes_after_the_last_step_count_in_batch_norm(tmp_path: Path) -> None:
    """As a script makes them to calibrate the running averages, of which only the count leaves a trace."""

    def train(worker: Any) -> nn.Module:
        model = nn.Sequential(small_model(), nn.BatchNorm1d(2, dtype=torch.float64))
        optimizer, (x, y) = torch.optim.SGD(model.parameters(), lr=0.1), regression()
        if worker is not None:
            model, optimizer = worker.prepare(model, optimizer)
        mse(model, x, y).backward()
        optimizer.step()
        with torch.no_grad():
            for batch in x.split(8):
                model(batch)
        return model

    run = launch_threads(train, workers=1, runs=str(tmp_path))
    assert difference(run.weights(), values(train(None))) <= 1e-12


@pytest.mark.parametrize(
    "settings",
    [{}, {"via": "allreduce"}, {"via": "gossip:ring"}, {"every": 3, "outer": "sgd:1.0"}],
    ids=["servers", "all-reduce", "gossip", "local steps"],
)
def test_a_batch_that_is_left_out_leaves_batch_norm_as_it_was(settings: dict[str, Any], tmp_path: Path) -> None:
    x, y = regression()
    x[40] = math.nan

    def train(worker: Any) -> nn.Module:
        model = nn.Sequential(small_model(), nn.BatchNorm1d(2, dtype=torch.float64))
        optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.1), DataLoader(TensorDataset(x, y), batch_size=8)
        if worker is not None:
            model, optimizer, loader = worker.prepare(model, optimizer, loader)
        for bx, by in loader:
            if worker is not None or bx.isfinite().all():
                mse(model, bx, by).backward()
                optimizer.step()
                optimizer.zero_grad()
        return model

    run = launch_threads(train, workers=1, on_nan="skip", runs=str(tmp_path), **settings)
    found, expected = run.weights(), values(train(None))
    count = "1.num_batches_tracked"
    assert difference(found | {count: expected[count]}, expected) <= 1e-12
