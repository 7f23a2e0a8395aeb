"""Scripts and settings that the integrations cannot train correctly raise an error."""

from pathlib import Path
from typing import Any

import accelerate
import lightning
import pytest
import torch
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

from paceline.errors import DataError, JobError, ScriptError
from paceline.integrations.huggingface import Accelerator, distributed
from paceline.integrations.lightning import PacelineStrategy
from paceline.run.launcher.threads import launch_threads
from paceline.train.lockstep import Lockstep, ShardedLoader
from tests.integrations.scripts import LanguageModel, gpt, rows


@pytest.mark.parametrize("setting", [{"when": "asp"}, {"accumulate": 2}, {"precision": "bf16"}])
def test_job_settings(setting: dict[str, Any], tmp_path: Path) -> None:
    with pytest.raises(JobError, match=f"accelerate does not support .*{next(iter(setting))} = "):
        launch_threads(lambda worker: Accelerator(worker), workers=1, runs=str(tmp_path), **setting)


def test_workers_with_different_data(tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        list(ShardedLoader(DataLoader(range(8 + worker.rank)), Lockstep(worker)))

    with pytest.raises(DataError, match="differs between workers"):
        launch_threads(train, workers=2, runs=str(tmp_path))


def test_trainer(tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        def make(**settings: Any) -> Trainer:
            args = TrainingArguments(str(tmp_path), max_steps=1, use_cpu=True, **settings)
            return distributed(Trainer, worker)(gpt(), args, train_dataset=rows(4))

        with pytest.raises(ScriptError, match="auto_find_batch_size"):
            make(auto_find_batch_size=True)
        trainer = make()
        with pytest.raises(ScriptError, match="needs a Trainer class"):
            distributed(trainer, worker)

    launch_threads(train, workers=1, runs=str(tmp_path))


def test_a_subclass_trains_with_the_settings_and_overrides_of_its_own_accelerator(tmp_path: Path) -> None:
    class Tripling(accelerate.Accelerator):
        def backward(self, loss: Any, **kwargs: Any) -> None:
            super().backward(3 * loss, **kwargs)

    class Own(Trainer):
        def create_accelerator_and_postprocess(self) -> None:
            super().create_accelerator_and_postprocess()
            self.accelerator = Tripling(cpu=True, gradient_accumulation_steps=2)

    def fit(kind: Any) -> Any:
        settings = {"max_steps": 2, "optim": "sgd", "learning_rate": 0.1, "max_grad_norm": 0.0, "save_strategy": "no"}
        trainer = kind(gpt(), TrainingArguments(str(tmp_path / "out"), use_cpu=True, **settings), train_dataset=rows(4))
        trainer.train()
        return dict(trainer.model.named_parameters())

    expected = fit(Own)
    run = launch_threads(lambda worker: fit(distributed(Own, worker)), workers=1, runs=str(tmp_path))
    torch.testing.assert_close({name: run.weights()[name] for name in expected}, expected, rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    "mistake", ["for evaluation", "without accelerator.backward", "after the backward", "no backward"]
)
def test_accelerate(mistake: str, tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        accelerator, model = Accelerator(worker, cpu=True), gpt()
        first, second = accelerator.prepare(DataLoader(rows(4)), DataLoader(rows(4)))
        model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters()))
        backward = torch.autograd.backward if mistake.startswith("without") else accelerator.backward
        for index, batch in enumerate(second if mistake == "for evaluation" else first):
            if mistake == "no backward" and index == 0:
                continue
            backward(model(**batch).loss)
            if mistake == "after the backward":
                worker.weight(3)
            optimizer.step()

    with pytest.raises((DataError, ScriptError), match=mistake):
        launch_threads(train, workers=1, runs=str(tmp_path))


def test_lightning_with_several_loaders(tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        trainer = lightning.Trainer(strategy=PacelineStrategy(worker), max_steps=1, default_root_dir=tmp_path)
        trainer.fit(LanguageModel(), [DataLoader(rows(4))] * 2)

    with pytest.raises(DataError, match="several training loaders"):
        launch_threads(train, workers=1, runs=str(tmp_path))
