"""A Trainer whose worker has already stopped does not train, evaluate or save."""

from pathlib import Path
from typing import Any

import pytest
from transformers import Trainer, TrainerCallback, TrainingArguments

import paceline
from paceline.integrations.huggingface import distributed
from tests.integrations.scripts import gpt, rows


def train(worker: Any) -> None:
    class Stop(TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            patch.setattr(type(worker), "stopped", True)

    args = TrainingArguments(worker.args["out"], eval_strategy="epoch", save_strategy="epoch", use_cpu=True)
    trainer = distributed(Trainer, worker)(gpt(), args, None, rows(8), rows(2), callbacks=[Stop()])
    with pytest.MonkeyPatch.context() as patch:
        assert trainer.train().global_step == 0
    assert not any("eval_loss" in entry for entry in trainer.state.log_history)


def test_a_stop_before_the_first_epoch(tmp_path: Path) -> None:
    paceline.launch(train, debug=True, runs=str(tmp_path), args={"out": str(tmp_path / "out")})
    assert not list(tmp_path.glob("out/checkpoint-*"))
