"""Libraries that accumulate gradients on two machines: neither machine waits for the other's loss to log it."""

import copy
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments
from trl import SFTConfig, SFTTrainer

import paceline
from paceline.integrations.huggingface import Accelerator, distributed
from paceline.integrations.lightning import PacelineStrategy
from paceline.model.passes.trials import is_auditing
from tests.integrations.scripts import gpt
from tests.integrations.test_trainer_scripts import SETTINGS, tokenizer
from tests.support.deployment import wait_for

PASSES, STEPS = 4, 3
ROWS = [{"input_ids": [2 + (row * word) % 8 for word in range(3 + row % 5)]} for row in range(PASSES * STEPS)]


class Meeting(torch.autograd.Function):
    """In the last step, the second machine's first pass cannot end before the first machine has begun its second."""

    worker: Any = None

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor) -> torch.Tensor:
        worker = Meeting.worker
        if worker is not None and worker.version == STEPS - 1 and not is_auditing():
            # The files count the passes, because a variable that changes would call for an audit.
            earlier = list(Path().glob(f"began-{worker.process_rank}-*"))
            Path(f"began-{worker.process_rank}-{len(earlier) + 1}").touch()
            if worker.process_rank:
                wait_for(Path("began-0-2").exists)
        return x.clone()

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> torch.Tensor:
        return gradient


def meet(module: Any, args: Any) -> Any:
    return Meeting.apply(args[0]), *args[1:]


def model() -> Any:
    untied = gpt()
    untied.config.tie_word_embeddings, untied.lm_head = False, copy.deepcopy(untied.lm_head)
    for block in untied.transformer.h[0], untied.transformer.h[-1]:
        block.mlp.register_forward_pre_hook(meet if block is untied.transformer.h[0] else meet_in_pipeline)
    return untied


def meet_in_pipeline(module: Any, args: Any) -> Any:
    return meet(module, args) if Meeting.worker is not None and not Meeting.worker.job.parallel.turns else None


def collate(rows: list[dict[str, list[int]]]) -> dict[str, torch.Tensor]:
    return dict.fromkeys(["input_ids", "labels"], torch.tensor([row["input_ids"] for row in rows]))


def with_trainer(worker: Any, rows: list[Any]) -> None:
    args = TrainingArguments("out", **arguments())
    distributed(Trainer, worker)(model(), args, collate, rows).train()


def with_trl(worker: Any, rows: list[Any]) -> None:
    import datasets

    args, data = (
        SFTConfig("out", bf16=False, gradient_checkpointing=False, **arguments()),
        datasets.Dataset.from_list(rows),
    )
    distributed(SFTTrainer, worker)(model(), args, train_dataset=data, processing_class=tokenizer()).train()


def arguments() -> dict[str, Any]:
    own = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": PASSES, "num_train_epochs": 1}
    return SETTINGS | own | {"logging_steps": 1}


def with_accelerate(worker: Any, rows: list[Any]) -> None:
    accelerator, net = Accelerator(worker, cpu=True, gradient_accumulation_steps=PASSES), model()
    optimizer, loader = torch.optim.SGD(net.parameters(), 0.1), DataLoader(rows, collate_fn=collate)
    net, optimizer, loader = accelerator.prepare(net, optimizer, loader)
    for batch in loader:
        with accelerator.accumulate(net):
            accelerator.backward(net(**batch).loss)
            optimizer.step()
            optimizer.zero_grad()


class Module(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.model = model()

    def training_step(self, batch: Any) -> torch.Tensor:
        self.log("loss", loss := self.model(**batch).loss, on_epoch=True, batch_size=1)
        return loss

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), 0.1)


def with_lightning(worker: Any, rows: list[Any]) -> None:
    settings = {"max_epochs": 1, "accumulate_grad_batches": PASSES, "enable_checkpointing": False}
    trainer = lightning.Trainer(strategy=PacelineStrategy(worker), accelerator="cpu", **settings)
    trainer.fit(Module(), DataLoader(rows, collate_fn=collate))


def train(worker: Any) -> None:
    Meeting.worker = worker
    # A pipeline predicts the shapes of outputs that TRL computes with, and a rotation without a plan goes by size.
    is_varied = worker.args["loop"] == "with_trainer" or (
        worker.args["loop"] == "with_trl" and worker.job.parallel.turns
    )
    globals()[worker.args["loop"]](worker, ROWS if is_varied else [ROWS[3]] * len(ROWS))


@pytest.mark.parametrize("way", [{"turns": [3, 1]}, {"cuts": [1]}], ids=["turns", "pipeline"])
@pytest.mark.parametrize("loop", ["with_trainer", "with_trl", "with_accelerate", "with_lightning"])
def test_a_library_does_not_wait_for_a_loss(loop: str, way: Any, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.chdir(tmp_path)
    paceline.launch(train, machines=2, args={"loop": loop}, **way)
    assert len(list(tmp_path.glob("began-*"))) == PASSES * (1 if "turns" in way else 2)
