"""The libraries' collectives cover all workers, and an evaluation gives one process's results."""

import json
from pathlib import Path
from typing import Any

import accelerate
import lightning
import pytest
import torch
import torch.distributed as dist
import torchmetrics
from accelerate.utils import broadcast_object_list, gather, gather_object
from torch import nn
from torch.distributed.nn import all_gather
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

import paceline
from paceline.errors import ScriptError
from paceline.integrations.huggingface import Accelerator, distributed
from paceline.integrations.lightning import PacelineStrategy
from paceline.train.lockstep import peers
from tests.integrations.scripts import Stream, gpt, rows


def collectives(worker: Any) -> None:
    accelerator, rank, world = Accelerator(worker, cpu=True), worker.data_rank, worker.data_world
    own, ranks = torch.tensor([float(rank)]), list(range(world))
    model = gpt()
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    assert (accelerator.process_index, accelerator.num_processes) == (rank, world)
    assert gather(own).tolist() == accelerator.gather(own).tolist() == gather_object([rank]) == ranks
    assert accelerator.reduce(own, "mean").item() == sum(ranks) / world
    assert broadcast_object_list([{"rank": rank}], world - 1) == [{"rank": world - 1}]
    with accelerator.split_between_processes(ranks) as share:
        assert share == [rank]
    metric = torchmetrics.SumMetric()
    metric.update(own + 1)
    assert metric.compute().item() == sum(ranks) + world

    large = torch.arange(peers.ROUND_BYTES // 4 + 1.0)
    dist.all_reduce(total := large.clone())
    assert torch.equal(total, large * world)
    leaf = own.clone().requires_grad_()
    (torch.cat(all_gather(leaf)).sum() * (rank + 1)).backward()
    assert leaf.grad.item() == sum(ranks) + world
    if world > 1 and not (worker.job.parallel.fsdp > 1 and worker.world == 1):
        with pytest.raises(ScriptError, match="cannot send an object"):  # Nothing on paceline's links is pickled.
            gather_object([object()])

    for batch in DataLoader(rows(2)):  # The split model's own collectives still work.
        accelerator.backward(model(**batch).loss)
        optimizer.step()


@pytest.mark.parametrize(
    "settings", [{"workers": 2}, {"workers": 1, "tensor": 2}, {"workers": 2, "fsdp": 2, "link": "tcp"}], ids=str
)
def test_collectives_cover_the_data_ranks(settings: dict[str, Any], tmp_path: Path) -> None:
    assert paceline.launch(collectives, runs=str(tmp_path), **settings).metrics["updates"] == 2


def evaluate_with_accelerate(worker: Any) -> dict[str, Any]:
    accelerator = Accelerator(worker, cpu=True) if worker else accelerate.Accelerator(cpu=True)
    data, model = torch.arange(11.0), nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loaders = DataLoader(data, 2 if worker else 4), DataLoader(data, 2), DataLoader(Stream(7), 2), DataLoader(data, 2)
    model, optimizer, training, held_out, stream, measured = accelerator.prepare(model, optimizer, *loaders)
    trained = []
    for x in training:
        accelerator.backward(model(x[:, None]).mean())
        optimizer.step()
        trained += accelerator.gather_for_metrics(x).tolist()
    gathered = [accelerator.gather_for_metrics((x, x.mean().repeat(2))) for x in held_out]
    assert len(gathered) == len(held_out) == (4 if worker else 6)
    results = {"trained": trained, "gathered": [torch.cat(each).tolist() for each in zip(*gathered, strict=True)]}
    results["objects"] = [text for x in held_out for text in accelerator.gather_for_metrics(list(map(str, x)))]
    results["stream"] = torch.cat([accelerator.gather(batch["labels"]) for batch in stream]).tolist()
    results["by hand"] = sum(x.mean().item() for x in held_out) / len(held_out)
    results["reduced"] = accelerator.reduce(sum(x.sum() for x in held_out), "sum").item()
    results["function after"] = gather_object([value for x in held_out for value in x.tolist()])
    results["function within"] = [value for x in held_out for value in gather(x).tolist()]
    results["both"] = [(accelerator.gather(x), gather_object(x.tolist()))[1] for x in held_out]
    results["both"] = [value for values in results["both"] for value in values]
    length = len(measured)
    results["length first"] = sum(accelerator.gather(x).mean().item() for x in measured) / length
    metric = torchmetrics.SumMetric()
    for x in held_out:
        metric.update(x)
    return results | {"metric": metric.compute().item()}


def evaluate_with_trainer(worker: Any) -> dict[str, Any]:
    model, calls = gpt(), []
    model.register_forward_hook(lambda *_: calls.append(1))
    args = TrainingArguments("unused", per_device_eval_batch_size=2, use_cpu=True, disable_tqdm=True)
    trainer = (distributed(Trainer, worker) if worker else Trainer)(model, args)
    output = trainer.predict(rows(9))
    assert len(calls) == (3 if worker else 5)
    return {"logits": output.predictions.tolist(), "loss": output.metrics["test_loss"]}


class Scores(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.total = torchmetrics.SumMetric()

    def test_step(self, batch: Any, index: int) -> None:
        self.log_dict({"mean": batch.mean(), "total": self.total.update(batch) or self.total})
        self.log("largest", batch.max(), reduce_fx="max")
        if 3 in batch:
            self.log("rare", 1.0, reduce_fx="sum", sync_dist=True)

    def predict_step(self, batch: Any) -> Any:
        return {"x": batch, "name": str(len(batch))}


class CollectedScores(Scores):
    def on_test_start(self) -> None:
        self.seen: list[float] = []

    def test_step(self, batch: Any, index: int) -> None:
        super().test_step(batch, index)
        self.seen += batch.tolist()

    def on_test_epoch_end(self) -> None:
        self.log("sum", sum(self.seen), sync_dist=True, reduce_fx="sum")
        self.log("count", self.all_gather(float(len(self.seen))).sum())


def evaluate_with_lightning(worker: Any) -> dict[str, Any]:
    def make(**options: Any) -> lightning.Trainer:
        return lightning.Trainer(strategy=PacelineStrategy(worker, **options) if worker else "auto", logger=False)

    trainer, loader = make(), DataLoader(torch.arange(9.0), 2)
    results = {"divided": trainer.test(Scores(), loader), "whole": make().test(CollectedScores(), loader)}
    results["forced"] = make(divide_evaluation=True).test(CollectedScores(), loader)
    assert trainer.num_test_batches == [3 - worker.rank if worker else 5]
    return results | {"predicted": [[each["x"].tolist(), each["name"]] for each in make().predict(Scores(), loader)]}


EVALUATIONS = {
    "accelerate": evaluate_with_accelerate,
    "Trainer": evaluate_with_trainer,
    "Lightning": evaluate_with_lightning,
}


def evaluate(worker: Any) -> None:
    Path(f"{worker.rank}.json").write_text(json.dumps(EVALUATIONS[worker.args["library"]](worker)))


@pytest.mark.parametrize("library", EVALUATIONS)
def test_a_divided_evaluation_equals_one_process(library: str, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.chdir(tmp_path)
    paceline.launch(evaluate, workers=2, args={"library": library})
    expected = EVALUATIONS[library](None)
    for rank in range(2):
        found = json.loads(Path(f"{rank}.json").read_text())
        if library == "Trainer":
            torch.testing.assert_close(found, expected, rtol=1e-5, atol=1e-6)
        else:
            assert found == expected
