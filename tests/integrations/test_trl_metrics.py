"""TRL logs the metrics of one process, although the workers exchange them only when they are logged."""

from pathlib import Path
from typing import Any

import datasets
import pytest
import torch
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

import paceline
from tests.integrations.scripts import gpt, share
from tests.integrations.test_trainer_scripts import SETTINGS, base, tokenizer

TEXTS = [" ".join(str(2 + (row * word) % 8) for word in range(2 + row % 5)) + " " for row in range(19)]
"""The last global batch has one row, so a worker gets a filler."""


class Gathering(SFTTrainer):
    def compute_loss(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        if model.training:
            self._metrics["train"]["rows"].append(len(self.accelerator.gather(inputs["labels"][:, 0])))
        return super().compute_loss(model, inputs, *args, **kwargs)


def logs(worker: Any, kind: str) -> list[dict[str, float]]:
    settings = {"per_device_train_batch_size": share(worker), "gradient_accumulation_steps": 2, "bf16": False}
    settings |= {"num_train_epochs": 2, "logging_steps": 2, "per_device_eval_batch_size": 2, **SETTINGS}
    if kind == "DPO":
        data = datasets.Dataset.from_dict({"prompt": TEXTS, "chosen": TEXTS[::-1], "rejected": TEXTS[3:] + TEXTS[:3]})
        cls, args, given = DPOTrainer, DPOConfig("out", **settings), {"ref_model": gpt()}
    else:
        data = datasets.Dataset.from_dict({"text": TEXTS})
        cls, args, given = SFTTrainer if kind == "SFT" else Gathering, SFTConfig("out", **settings), {}
    given |= {"train_dataset": data, "eval_dataset": data.select(range(5)), "processing_class": tokenizer()}
    trainer = base(cls, worker)(gpt(), args=args, **given)
    trainer.train()
    if kind != "subclass":
        trainer.evaluate()
    ignored = ("runtime", "second", "flos", "grad_norm")
    return [{key: x for key, x in entry.items() if not key.endswith(ignored)} for entry in trainer.state.log_history]


def train(worker: Any) -> None:
    calls, all_gather = [], worker.all_gather
    worker.all_gather = lambda name, *args, **kwargs: calls.append(name) or all_gather(name, *args, **kwargs)
    found = logs(worker, worker.args["kind"])
    torch.save(
        (found, [name for name in calls if name.startswith("gather")]), f"{worker.data_rank or worker.process_rank}.pt"
    )


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("SFT", {"workers": 2}),
        ("DPO", {"workers": 2}),
        ("subclass", {"workers": 1, "fsdp": 2}),
        ("SFT", {"machines": 2, "turns": [1, 1]}),
        ("SFT", {"machines": 2, "pipeline": 2}),
        ("DPO", {"machines": 2, "turns": [1, 1]}),
    ],
    ids=str,
)
def test_the_logs_equal_those_of_one_process(kind: str, settings: Any, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.chdir(tmp_path)
    paceline.launch(train, args={"kind": kind}, **settings)
    expected = logs(None, kind)
    assert {"entropy", "num_tokens"} < expected[0].keys()
    for rank in range(2):
        found, gathers = torch.load(f"{rank}.pt")
        for entry, wanted in zip(found, expected, strict=True):
            assert entry == pytest.approx(wanted, abs=1e-4)
        of_evaluation = 0 if "machines" in settings else 2  # Workers gather each batch's loss.
        assert len(gathers) == (5 * 8 if kind == "subclass" else of_evaluation)
