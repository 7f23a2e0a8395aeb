"""Saved weights load back into their model, including tied, wrapped and non-tensor state."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from torch import nn

from paceline.errors import ModelError, SaveError
from paceline.model.layout import ITEMSIZES
from paceline.model.serialization.weights_file import load_weights, save_weights
from paceline.model.tensor_bytes import dtype_of
from paceline.run.launcher.threads import launch_threads
from paceline.store.export import export
from paceline.store.run import Run


class Sharing(nn.Module):
    """Nearly each way in which a model's names can stand for the same values."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.embed, self.head = nn.Embedding(10, 4), nn.Linear(4, 10, bias=False)
        self.head.weight = self.embed.weight
        self.norm = self.again = nn.BatchNorm1d(4)
        self.narrow = nn.Linear(4, 4, dtype=torch.bfloat16)
        self.register_buffer("scale", torch.rand(2, 3))
        self.register_buffer("same", self.scale)
        self.register_buffer("flat", self.scale.view(-1))
        self.register_buffer("column", self.scale[:, 1])
        self.register_buffer("turned", torch.rand(2, dtype=torch.complex64).conj())
        self.register_buffer("empty", torch.empty(0))
        self.register_buffer("scratch", torch.rand(3), persistent=False)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        x = self.again(self.norm(self.embed(ids)))
        return self.head(x + self.narrow(x.bfloat16()))

    def get_extra_state(self) -> Any:
        return {"classes": ["a", "b"], "step": 3}

    def set_extra_state(self, state: Any) -> None:
        assert state == self.get_extra_state()


def same(one: nn.Module, other: nn.Module) -> bool:
    """Whether the values are the same, in the order of the names."""
    pairs = zip(one.state_dict().values(), other.state_dict().values(), strict=True)
    return all(torch.equal(a, b) if isinstance(a, torch.Tensor) else a == b for a, b in pairs)


WRAPPERS: dict[str, Callable[[nn.Module], nn.Module]] = {
    "plain": lambda model: model,
    "parallel": nn.DataParallel,
    "compiled": lambda model: torch.compile(model, backend="eager"),
    "both": lambda model: nn.DataParallel(torch.compile(model, backend="eager")),
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_every_name_comes_back_wrapped_or_not(tmp_path: Path, wrapper: str) -> None:
    wrap = WRAPPERS[wrapper]
    save_weights(wrap(Sharing()), tmp_path / "model.safetensors", 7)
    other = Sharing(1)
    assert not same(other, Sharing())
    other.load_state_dict(load_weights(tmp_path / "model.safetensors"))
    assert same(other, Sharing())
    for again in (wrap(Sharing(1)), Sharing(1)):
        Run(tmp_path).load_into(again)
        assert same(again, Sharing())
    assert [path.name for path in tmp_path.iterdir()] == ["model.safetensors"]


def test_a_run_leaves_weights_that_fit(tmp_path: Path) -> None:
    ends = []

    def train(worker: Any) -> None:
        model = Sharing(worker.rank)
        wrapped, optimizer, ids = worker.prepare(
            nn.DataParallel(model), torch.optim.SGD(model.parameters(), lr=0.1), [torch.arange(8)] * 2
        )
        for batch in ids:
            wrapped(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        ends.append(model)

    run = launch_threads(train, workers=2, servers=2, runs=str(tmp_path))
    model = Sharing(5)
    model.load_state_dict(run.weights())
    assert any(same(model, end) for end in ends)
    assert not torch.equal(model.embed.weight, Sharing().embed.weight)


@pytest.mark.parametrize("name", ITEMSIZES)
def test_every_supported_dtype_round_trips(tmp_path: Path, name: str) -> None:
    model, other = nn.Module(), nn.Module()
    model.register_buffer("version", torch.ones(2, 3).to(dtype_of(name)))
    model.register_buffer("aliases", model.version)
    save_weights(model, tmp_path / "w", 0)
    for key in ("version", "aliases"):
        other.register_buffer(key, torch.zeros(2, 3).to(dtype_of(name)))
    other.load_state_dict(load_weights(tmp_path / "w"))
    assert load_weights(tmp_path / "w")["version"].data_ptr() % ITEMSIZES[name] == 0
    assert other.aliases.dtype == dtype_of(name)
    assert torch.equal(other.aliases.to(torch.complex128), torch.ones(2, 3, dtype=torch.complex128))


def test_first_release_weights_open_and_export(tmp_path: Path) -> None:
    weight = torch.arange(4.0)
    save_file({"embed": weight}, tmp_path / "model.safetensors", metadata={"version": "3", "head": "embed"})
    export(tmp_path, tmp_path / "out.safetensors")
    for found in (Run(tmp_path).weights(), load_file(tmp_path / "out.safetensors")):
        torch.testing.assert_close(found, {"embed": weight, "head": weight})


def test_weights_without_tied_names_open(tmp_path: Path) -> None:
    metadata = {"version": "3", "aliases": '{"b": "a"}', "plain": '{"c": 1}', "complex128": '["a"]'}
    save_file({"a": torch.ones(2, dtype=torch.float64)}, tmp_path / "w", metadata=metadata)
    assert load_weights(tmp_path / "w") == {"a": 1 + 1j, "b": 1 + 1j, "c": 1}


def test_worker_save_writes_a_file_that_other_tools_load(tmp_path: Path) -> None:
    layer, path = nn.Linear(2, 2), tmp_path / "mine.safetensors"
    model = nn.Sequential(layer, layer)

    def train(worker: Any) -> None:
        _, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        worker.save(str(path))

    run = launch_threads(train, workers=1, runs=tmp_path)
    for file in (path, run.folder / "model.safetensors"):
        torch.testing.assert_close(load_file(file), model.state_dict())
        assert safe_open(file, "pt").metadata()["format"] == "pt"
        assert file.stat().st_mode == (run.folder / "job.toml").stat().st_mode


class WithExtraState(nn.Linear):
    def __init__(self, state: Any) -> None:
        super().__init__(1, 1)
        self.state = state

    def get_extra_state(self) -> Any:
        return self.state

    def set_extra_state(self, state: Any) -> None:
        self.state = state


def test_extra_state_is_loaded_and_exported_or_named_in_an_error(tmp_path: Path) -> None:
    out, loaded = tmp_path / "out.safetensors", WithExtraState(None)
    save_weights(WithExtraState({"count": 3}), tmp_path / "model.safetensors", 0)
    export(tmp_path, out)
    assert safe_open(out, "pt").metadata()["_extra_state"] == '{"count": 3}'

    save_weights(WithExtraState({1: torch.arange(3.0)}), tmp_path / "model.safetensors", 0)
    Run(tmp_path).load_into(loaded)
    torch.testing.assert_close(loaded.state, {1: torch.arange(3.0)})
    with pytest.raises(ModelError, match="_extra_state is a dict beyond JSON"):
        export(tmp_path, out)

    save_weights(WithExtraState({1: object()}), tmp_path / "model.safetensors", 0)
    assert set(Run(tmp_path).weights()) == {"weight", "bias"}
    for load in (lambda: export(tmp_path, out), lambda: Run(tmp_path).load_into(loaded)):
        with pytest.raises(ModelError, match="the saved weights lack _extra_state"):
            load()


def test_a_failed_write_keeps_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, spare = tmp_path / "run" / "model.safetensors", tmp_path / "spare"
    save_weights(nn.Linear(1, 1), path, 0)
    before = path.read_bytes()
    (path.parent / "model.safetensors.part").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(spare))
    what = r"cannot write .*model\.safetensors: Is a directory"
    with pytest.raises(SaveError, match=f"{what}; .* set `runs`"):
        save_weights(Sharing(), path, 0)
    spare.mkdir()
    with pytest.raises(SaveError, match=f"{what}; it is in .*spare/.* instead"):
        save_weights(Sharing(), path, 0)
    other = Sharing(1)
    other.load_state_dict(load_weights(next(spare.glob("*/model.safetensors"))))
    assert same(other, Sharing())
    assert path.read_bytes() == before
