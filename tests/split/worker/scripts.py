"""A small language model, its training script, and the same training in plain PyTorch."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import paceline

VOCABULARY, WIDTH, EXAMPLES, BATCH, EPOCHS = 11, 8, 33, 8, 4
"""An epoch has five batches. The last is one example, which leaves an fsdp rank without any."""

MAX_NORM = 0.5


class Block(nn.Module):
    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.norm, self.drop = nn.LayerNorm(WIDTH), nn.Dropout(dropout)
        self.mlp = nn.Sequential(nn.Linear(WIDTH, 2 * WIDTH), nn.GELU(), nn.Linear(2 * WIDTH, WIDTH))

    def forward(self, x: Tensor) -> Tensor:
        return x + self.drop(self.mlp(self.norm(x)))


class Net(nn.Module):
    def __init__(self, dropout: float = 0.0) -> None:
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(1)
            self.embedding = nn.Embedding(VOCABULARY, WIDTH)
            self.blocks = nn.ModuleList(Block(dropout) for _ in range(2))
            self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY, bias=False)
        self.head.weight = self.embedding.weight
        self.double()

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embedding(tokens)
        for block in self.blocks:
            x = block(x)
        return self.head(self.norm(x))


def dataset() -> TensorDataset:
    tokens, labels = torch.randint(VOCABULARY, (2, EXAMPLES, 5), generator=torch.Generator().manual_seed(2))
    return TensorDataset(tokens, labels.masked_fill(torch.arange(5) > torch.arange(EXAMPLES)[:, None] % 5, -100))


def loss_of(model: nn.Module, batch: Any) -> Tensor:
    return functional.cross_entropy(model(batch[0]).transpose(1, 2), batch[1])


def tokens_of(batch: Any) -> Tensor:
    return (batch[1] != -100).sum()


def build(dropout: float = 0.0) -> tuple[Any, Any, Any]:
    model = Net(dropout)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    return model, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)


def one_process(batches: Iterable[Any] | None = None) -> tuple[nn.Module, list[dict[str, float]]]:
    """Return the trained model, and what each step would log."""
    model, optimizer, scheduler = build()
    logged = []
    for batch in batches or list(DataLoader(dataset(), BATCH)) * EPOCHS:
        loss = loss_of(model, batch)
        loss.backward()
        norm = nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        logged.append({"loss": loss.item(), "norm": norm.item()})
    return model, logged


def step(worker: paceline.Worker, model: Any, optimizer: Any, scheduler: Any, batch: Any) -> None:
    """Alternate between the plain calls and the explicit ones, which must mean the same."""
    if worker.args.get("backward") and scheduler.last_epoch % 2:
        loss = worker.backward(lambda micro_batch: loss_of(model, micro_batch), batch, weight=tokens_of)
    else:
        loss = loss_of(model, batch)
        worker.weight(tokens_of(batch))
        loss.backward()
    is_explicit = scheduler.last_epoch % 3 or worker.job.accumulate > 1
    norm = (worker.clip_grad_norm_ if is_explicit else nn.utils.clip_grad_norm_)(model.parameters(), MAX_NORM)
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
    worker.log(loss=loss, norm=norm)


def launch(train: Any, folder: Path, parallel: str, **settings: Any) -> paceline.Run:
    split: dict[str, Any] = dict(pair.split("=") for pair in parallel.split(",") if pair)
    if "tensor" in split:
        split["tensor_plan"] = {"blocks.*.mlp.0": "colwise", "blocks.*.mlp.2": "rowwise"}
    args = {"folder": str(folder)} | settings.pop("args", {})
    settings = {"workers": 1, "threads": 1, "runs": str(folder), "args": args} | settings
    return paceline.launch(train, progress=False, parallel=split, **settings)


def record(worker: paceline.Worker, **values: Any) -> None:
    Path(worker.args["folder"], f"rank-{worker.rank}-{worker.process_rank}.json").write_text(json.dumps(values))


def records(folder: Path) -> list[Any]:
    return [json.loads(path.read_text()) for path in sorted(folder.glob("rank-*.json"))]


def logs(run: paceline.Run) -> list[dict[str, float]]:
    events = map(json.loads, (run.folder / "events/worker-0.jsonl").read_text().splitlines())
    return [event["values"] for event in events if event["kind"] == "log"]


def assert_weights(weights: dict[str, Tensor], model: nn.Module) -> None:
    torch.testing.assert_close(weights, dict(model.state_dict()), rtol=0, atol=1e-10)
