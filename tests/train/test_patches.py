"""The patches of PyTorch are undone and documented, and training is correct without them."""

import copy
import pkgutil
import sys
import weakref
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader, TensorDataset

from paceline.errors import OptimizerError, TrainError
from paceline.run.launcher.threads import launch_threads
from paceline.train.exchange.gradient_changes import SentGradients
from paceline.train.patches import table
from paceline.utils.log import notice
from tests.support.models import difference, mse, regression, small_model, values

BACKENDS = [{"via": "servers"}, {"via": "allreduce"}, {"via": "gossip"}, {"every": 2}]


def build() -> tuple[Any, Any]:
    model = small_model()
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def loader(batch: int, examples: int = 32) -> DataLoader[Any]:
    return DataLoader(TensorDataset(*regression(examples)), batch_size=batch)


def one_step(model: nn.Module, optimizer: Any) -> None:
    optimizer.zero_grad()
    mse(model, *regression(4)).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.05)
    optimizer.step()


def torch_attributes() -> dict[tuple[str, str], object]:
    """Return the functions, descriptors and global hooks of every patched module and class."""
    return {
        (owner, name): list(value) if name.startswith("_global") else id(value)
        for owner in {"torch.nn.Parameter", *(path.rpartition(".")[0] for path in table.PATCHES)}
        for name, value in vars(pkgutil.resolve_name(owner)).copy().items()
        if hasattr(type(value), "__get__") or (name.startswith("_global") and isinstance(value, dict))
    }


@pytest.mark.parametrize("patch_torch", [True, False])
def test_torch_is_restored_after_success_and_failure(patch_torch: bool, tmp_path: Path) -> None:
    one_step(*build())  # PyTorch's lazy imports patch some functions themselves
    before, during = torch_attributes(), []

    def train(worker: Any) -> None:
        one_step(*worker.prepare(*build()))
        during.append(torch_attributes())
        assert len(during) <= 2, "the second run fails"

    launch_threads(train, workers=2, patch_torch=patch_torch, runs=tmp_path)
    assert torch_attributes() == before
    with pytest.raises(TrainError, match="the second run fails"):
        launch_threads(train, workers=2, patch_torch=patch_torch, runs=tmp_path)
    assert torch_attributes() == before
    assert (during[0] != before) == patch_torch
    assert StepLR(build()[1], 1).last_epoch == 0


def test_imported_names_are_restored_by_the_last_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    def importing_module(name: str) -> Any:
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        vars(module)["store"] = torch.save
        return module

    original, early = torch.save, importing_module("early")
    with table.applied():
        with table.applied():
            late = importing_module("late")
        assert early.store is late.store is torch.save is not original
    assert early.store is late.store is torch.save is original


@table.applied()
def test_lazy_modules_and_compilation_work_with_the_patches() -> None:
    layer = nn.LazyLinear(2)
    layer(x := torch.ones(3))
    compiled = torch.compile(lambda x: layer.weight.data @ x.data, backend="eager", fullgraph=True)
    assert torch.equal(compiled(x), layer.weight @ x)


@pytest.mark.parametrize("settings", BACKENDS, ids=str)
def test_the_model_is_plain_after_the_worker_left(settings: dict[str, Any], tmp_path: Path) -> None:
    models = [build(), build()]
    launch_threads(lambda w: one_step(*w.prepare(*models[w.rank])), workers=2, runs=tmp_path, **settings)
    used, fresh = models[0][0], small_model()
    fresh.load_state_dict(used.state_dict())
    for model in (used, fresh) * 2:
        one_step(model, torch.optim.SGD(model.parameters(), lr=0.1))
    assert difference(values(used), values(fresh)) == 0


@pytest.mark.parametrize("clips", [True, False])
@pytest.mark.parametrize("settings", BACKENDS, ids=str)
def test_unpatched_training_equals_one_process(
    settings: dict[str, Any], clips: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def loop(clipper: Any, model: Any, optimizer: Any, batches: Any) -> dict[str, torch.Tensor]:
        scheduler = StepLR(optimizer, 1, 0.9)
        for x, y in batches:
            copy.deepcopy(model)(x)
            model[0].weight.data.mul_(0.9)
            model[2].bias.detach().numpy()[0] += 0.1
            optimizer.zero_grad()
            mse(model, x, y).backward()
            model[2].weight.grad.data.mul_(2)
            if clips:
                clipper.clip_grad_norm_(model.parameters(), 0.05)
            optimizer.step()
            scheduler.step()
        return values(model)

    def train(worker: Any) -> None:
        shard = settings in BACKENDS[:2]  # independent steps equal one process only on the same data
        loop(worker, *worker.prepare(*build(), loader(4 if shard else 8), shard=shard))

    notice.cache_clear()
    run = launch_threads(train, workers=2, patch_torch=False, runs=tmp_path, **settings)
    assert difference(run.weights(), loop(nn.utils, *build(), loader(8))) <= 1e-12
    assert "patch_torch" not in capsys.readouterr().err


def test_unpatched_mistakes_are_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def train(worker: Any) -> None:
        model, plain = build()
        model, optimizer, batches = worker.prepare(model, plain, loader(1, examples=7))
        scheduler = StepLR(optimizer, 1)
        for _ in batches:
            one_step(model, optimizer)
            scheduler.step()
        with pytest.raises(OptimizerError, match="this worker alone"):
            plain.step()

    notice.cache_clear()
    launch_threads(train, workers=2, patch_torch=False, runs=tmp_path)
    warnings = capsys.readouterr().err
    assert "call worker.clip_grad_norm_()" in warnings
    assert "scheduler drifts" in warnings


def test_the_reference_names_every_patch() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/patches.md").read_text()
    assert [name for name in table.PATCHES if f"`{name}`" not in page] == []


def test_a_sent_gradient_neither_breaks_lazy_modules_nor_outlives_the_patches() -> None:
    with table.applied():
        SentGradients().record(0, gradient := torch.ones(2))
        assert nn.LazyLinear(2)(torch.ones(3)).shape == (2,)
    reference = weakref.ref(gradient)
    del gradient
    assert reference() is None
