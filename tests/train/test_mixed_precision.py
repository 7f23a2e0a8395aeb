"""`precision` and `recompute` under a plain loop, against the same job with autocast and a GradScaler by hand."""

import functools
import itertools
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

import paceline
from paceline.errors import JobError, NonFiniteError, Suspended
from paceline.job import job
from paceline.model.passes.precision import DTYPES
from paceline.run.launcher.threads import launch_threads
from paceline.train.optim import loss_scaling
from tests.support.models import difference

TINY = 2.0**-22
"""A loss of this size has gradients that float16 rounds to zero."""

DATA = torch.randn(40, 8, generator=torch.Generator().manual_seed(0))


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.blocks = nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(2)))
        self.head = nn.Linear(8, 8)
        generator = torch.Generator().manual_seed(1)
        for parameter in self.parameters():
            nn.init.normal_(parameter, std=0.3, generator=generator)

    def forward(self, x: Tensor) -> Tensor:
        self.hidden = self.blocks(x)
        return checkpoint(self.head, self.hidden, use_reentrant=True)


def loss_of(model: Network, x: Tensor, by_hand: str = "") -> Tensor:
    """Two of the three terms bypass the model's output."""
    with torch.autocast("cpu", DTYPES.get(by_hand), enabled=bool(by_hand)):
        output = model(x).float()
    return (output - x).square().mean() + model.hidden.float().square().mean() + model.head.weight.square().mean()


def prepare(worker: Any, lr: float = 0.1) -> Any:
    model = Network()
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.5)
    return worker.prepare(model, optimizer, DataLoader(DATA[worker.rank :: 2], 4), shard=False)


def train(worker: Any, by_hand: str = "", clips: bool = True) -> None:
    model, optimizer, loader = prepare(worker, 0.5 / TINY)
    scaler = torch.amp.GradScaler("cpu", enabled=by_hand == "fp16")
    for x in loader:
        with worker.accumulate():
            scaler.scale(loss_of(model, x, by_hand) * TINY).backward()
            if clips:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), TINY)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()


@pytest.mark.parametrize(
    ("precision", "settings"),
    [
        ("fp16", {"overlap": "full", "piece_bytes": 256, "link": "tcp"}),
        ("fp16", {"via": "allreduce", "overlap": "push"}),
        ("fp16", {"accumulate": 2}),
        ("fp16", {"every": 2}),
        ("fp16", {"via": "gossip"}),
        ("fp16", {"via": "shared", "when": "asp", "workers": 1}),
        ("bf16", {"patch_torch": False, "overlap": "full"}),
        ("bf16", {"via": "allreduce", "accumulate": 2}),
    ],
)
def test_equals_mixed_precision_by_hand(precision: str, settings: dict[str, Any], tmp_path: Path) -> None:
    common = {"workers": 2, "runs": tmp_path} | settings
    script = functools.partial(train, clips="overlap" not in settings)
    expected = launch_threads(functools.partial(script, by_hand=precision), **common).weights()
    found = launch_threads(script, precision=precision, recompute=True, **common).weights()
    assert difference(expected, Network().state_dict()) > 0.01
    assert difference(found, expected) < 1e-6


def test_a_script_with_its_own_scaler_is_scaled_once(tmp_path: Path) -> None:
    script = functools.partial(train, by_hand="fp16")
    runs = [launch_threads(script, workers=1, runs=tmp_path, precision=each) for each in ("fp32", "fp16")]
    assert difference(runs[0].weights(), runs[1].weights()) == 0


def test_hooks_inputs_and_sparse_rows_get_true_gradients(tmp_path: Path) -> None:
    seen: dict[str, list[Tensor]] = {"fp32": [], "fp16": []}

    def script(worker: Any) -> None:
        model, found, ids = Network(), seen[worker.job.precision], torch.arange(40)
        model.table = paceline.nn.Embedding(40, 8)
        model.head.bias.register_hook(lambda gradient: found.append(gradient.clone()))
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1.0))
        x = DATA.clone().requires_grad_()
        for _ in range(2):
            loss_of(model, x + model.table(ids)).backward(torch.tensor(0.5))
        found += [x.grad, model.head.weight.grad.clone(), model.table._gradients[0][1].clone()]
        optimizer.step()

    for precision in seen:
        launch_threads(script, workers=1, runs=tmp_path, precision=precision)
    torch.testing.assert_close(seen["fp16"], seen["fp32"], rtol=0.01, atol=1e-3)


@pytest.mark.parametrize("settings", [{"workers": 1}, {"workers": 2}, {"workers": 2, "via": "allreduce"}])
def test_an_overflow_leaves_the_batch_out(settings: dict[str, Any], tmp_path: Path) -> None:
    def script(worker: Any, overflows: bool) -> None:
        model, optimizer, loader = prepare(worker)
        for step, x in enumerate(loader):
            is_bad, before = (worker.rank, step) == (0, 2), model.head.weight.clone()
            worker.weight(0 if is_bad and not overflows else len(x))
            (loss_of(model, x) * (1e4 if is_bad and overflows else 0.25)).backward()
            nn.utils.clip_grad_value_(model.parameters(), 0.05)
            optimizer.step()
            optimizer.zero_grad()
            assert before.equal(model.head.weight) == (is_bad and worker.world == 1)
        assert worker._stepper.scaler.scale == 2 ** (15 if overflows and worker.rank == 0 else 16)

    found, expected = (
        launch_threads(functools.partial(script, overflows=each), precision="fp16", runs=tmp_path, **settings).weights()
        for each in (True, False)
    )
    assert difference(found, expected) < 1e-6


def test_a_run_says_that_most_of_its_batches_overflowed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def script(worker: Any, factors: list[float]) -> None:
        model, optimizer, loader = prepare(worker)
        for factor, x in zip(factors, loader, strict=False):
            (loss_of(model, x) * factor).backward()
            optimizer.step()
            optimizer.zero_grad()

    notices: list[str] = []
    monkeypatch.setattr("paceline.train.checks.script_checks.notice", notices.append)
    for factors in ([1e6, 0.25, 0.25], [1e6, 1e6, 1e6]):
        launch_threads(functools.partial(script, factors=factors), precision="fp16", runs=tmp_path, workers=1)
    assert [each.partition(",")[0] for each in notices] == ["3 of 3 batches were left out"]


def test_a_diverged_run_is_not_skipped_forever(tmp_path: Path) -> None:
    def script(worker: Any) -> None:
        model, optimizer, _ = prepare(worker)
        for _ in range(20):
            worker.weight(1)
            (loss_of(model, DATA) * math.nan).backward()
            optimizer.step()
            optimizer.zero_grad()

    with pytest.raises(NonFiniteError, match="at step 16"):
        launch_threads(script, workers=1, precision="fp16", runs=tmp_path)


def test_the_scale_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loss_scaling, "GROWTH_INTERVAL", 4)
    scales: list[float] = []

    def script(worker: Any, suspends: bool = False) -> None:
        model, optimizer, loader = prepare(worker, 1e-3)
        for _ in worker.epochs(4):
            for x in loader:
                (loss_of(model, x) * 20).backward()
                scales.append(worker._stepper.scaler.scale)
                if suspends and len(scales) == 7:
                    worker._context.client.suspend()
                optimizer.step()
                optimizer.zero_grad()

    settings = {"workers": 1, "precision": "fp16", "runs": tmp_path, "save_every": 1000}
    expected, whole = launch_threads(script, **settings).weights(), scales.copy()
    assert {after / before for before, after in itertools.pairwise(whole)} == {0.5, 1, 2}
    scales.clear()
    with pytest.raises(Suspended):
        launch_threads(functools.partial(script, suspends=True), name="resumed", **settings)
    scales.clear()  # The checkpoint restores the list's earlier items.
    found = launch_threads(script, name="resumed", resume=tmp_path / "resumed", **settings).weights()
    assert (scales, difference(found, expected)) == (whole, 0)


def test_a_later_run_of_the_same_model_has_its_own_precision(tmp_path: Path) -> None:
    model = Network()

    def script(worker: Any) -> None:
        worker.prepare(model, torch.optim.SGD(model.parameters()))
        model(DATA)

    for precision, dtype in (DTYPES | {"fp32": torch.float32}).items():
        launch_threads(script, workers=1, precision=precision, runs=tmp_path)
        assert model.hidden.dtype == dtype


def test_fp16_needs_the_patches() -> None:
    with pytest.raises(JobError, match="patch_torch"):
        job(precision="fp16", patch_torch=False)
