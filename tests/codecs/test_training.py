"""End-to-end training with compression."""

from pathlib import Path
from typing import Any

import pytest
import torch

from paceline import job as jobs
from paceline.errors import JobError
from paceline.run.launcher.threads import launch_threads
from tests.support.models import mse, regression, small_model

CODECS = ["half", "half:bf16", "int8", "int4", "sign", "topk:10%", "randk:20%", "powersgd:1"]


def fit(folder: Path, **settings: Any) -> tuple[dict[str, torch.Tensor], float]:
    """The weights, and the loss, after two workers have fitted the small model to half of the data each."""
    x, y = regression()

    def train(worker: Any) -> None:
        model = small_model()
        mine = [(x[worker.rank :: 2], y[worker.rank :: 2])] * 60
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        model, optimizer, batches = worker.prepare(model, optimizer, mine, shard=False)
        for bx, by in batches:
            mse(model, bx, by).backward()
            optimizer.step()
            optimizer.zero_grad()

    run = launch_threads(train, workers=2, runs=str(folder), **settings)
    model = small_model()
    model.load_state_dict(run.weights())
    return run.weights(), mse(model, x, y).item()


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> float:
    """The loss without a codec."""
    return fit(tmp_path_factory.mktemp("plain"))[1]


@pytest.mark.parametrize("codec", CODECS)
def test_codecs_converge_identically_on_any_link(tmp_path: Path, plain: float, codec: str) -> None:
    weights, loss = fit(tmp_path, codec=codec)
    assert loss < 1.1 * plain
    others, _ = fit(tmp_path, codec=codec, link="tcp", servers=2, overlap="none", piece_bytes=100)
    assert all(torch.equal(weights[name], others[name]) for name in weights)


def test_only_applied_gradients_update_the_residual(tmp_path: Path) -> None:
    def trained(factors: list[float]) -> torch.Tensor:
        def train(worker: Any) -> None:
            model = torch.nn.Linear(4, 2, bias=False)
            torch.nn.init.zeros_(model.weight)
            model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1.0))
            for factor in factors:
                (model(torch.tensor([1.0, 2.0, 3.0, 4.0]) * factor) * torch.tensor([1.0, 0.9])).sum().backward()
                optimizer.step()
                optimizer.zero_grad()

        run = launch_threads(train, workers=1, codec="topk:10%", on_nan="skip", runs=str(tmp_path))
        return run.weights()["weight"]

    found = trained([1.0, float("nan"), 1.0, 1.0])
    assert torch.equal(found, trained([1.0, 1.0, 1.0]))
    assert int((found != 0).sum()) == 3


@pytest.mark.parametrize(
    "settings",
    [
        {"codec_down": "int8"},
        {"codec_down": "topk:20%", "codec": "int4"},
        {"codec_down": "int8", "codec": "topk:10%", "every": 4},
    ],
    ids=str,
)
def test_compressed_downloads_converge(tmp_path: Path, plain: float, settings: dict[str, Any]) -> None:
    weights, loss = fit(tmp_path, **settings)
    assert loss < 1.1 * plain
    others, _ = fit(tmp_path, link="tcp", servers=2, overlap="full", piece_bytes=100, **settings)
    assert all(torch.equal(weights[name], others[name]) for name in weights)


def test_compressed_downloads_keep_replicas_equal_and_edits_exact(tmp_path: Path) -> None:
    held: dict[tuple[int, int], torch.Tensor] = {}
    loaded = torch.randn(40, 30, generator=torch.Generator().manual_seed(1))

    def train(worker: Any) -> None:
        model = torch.nn.Linear(30, 40, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        model, optimizer = worker.prepare(model, optimizer)
        generator = torch.Generator().manual_seed(worker.rank)
        for step in range(8):
            if step == 5:
                with torch.no_grad():
                    model.weight.copy_(loaded)
                optimizer.param_groups[0]["lr"] = 0.0
            model.weight.grad = torch.randn(40, 30, generator=generator)
            optimizer.step()
            held[worker.rank, step] = model.weight.detach().clone()

    run = launch_threads(train, workers=2, codec_down="int4", runs=str(tmp_path))
    assert all(torch.equal(held[0, step], held[1, step]) for step in range(8))
    assert torch.equal(held[0, 7], loaded)
    assert torch.equal(run.weights()["weight"], loaded)


@pytest.mark.parametrize(
    ("settings", "fix"),
    [
        ({"codec": "top"}, "topk"),
        ({"codec": "int8", "link": "shm"}, "remove one"),
        ({"codec": "int8", "via": "shared"}, "remove codec"),
        ({"codec": "topk:1%", "via": "allreduce"}, "colocated"),
        ({"codec": "topk:1%", "via": "gossip:ring"}, "int8"),
        ({"codec": "int8", "codec_down": "int8", "via": "gossip:ring"}, "remove codec_down"),
        ({"codec": "int8", "via": "gossip:0>1,1>2,2>0", "workers": 3}, "undirected"),
        ({"codec_down": "powersgd:2"}, "int8"),
        ({"codec_down": "int8", "when": "asp:compensate"}, "another policy"),
    ],
)
def test_incompatible_settings_raise(settings: dict[str, Any], fix: str) -> None:
    with pytest.raises(JobError, match="codec") as caught:
        jobs.job(**settings)
    assert fix in caught.value.fix


@pytest.mark.parametrize(
    ("codec", "settings", "is_said"),
    [("sign", {}, True), ("sign", {"outer": "sgd:1.0"}, False), ("int8", {}, False)],
)
def test_a_rough_codec_with_adam_warns(
    codec: str, settings: dict[str, Any], is_said: bool, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    def train(worker: Any) -> None:
        model = small_model()
        worker.prepare(model, torch.optim.AdamW(model.parameters()))

    launch_threads(train, workers=1, codec=codec, runs=str(tmp_path), **settings)
    assert ('outer = "sgd:1.0"' in capfd.readouterr().err) == is_said
