"""A second `train()` or `fit()`, and thawing, give the weights of one process."""

from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from lightning.pytorch.callbacks import BackboneFinetuning
from safetensors.torch import load_file
from transformers import Trainer, TrainingArguments

import paceline
from paceline.integrations.huggingface import distributed
from paceline.integrations.lightning import PacelineStrategy
from tests.integrations.scripts import LanguageModel, gpt, rows, share


class InOrder(Trainer):
    def _get_train_sampler(self, dataset: Any = None) -> Any:
        return torch.utils.data.SequentialSampler(self.train_dataset)


def make_trainer(worker: Any, out: Path, model: Any, examples: int, **settings: Any) -> Any:
    settings = {"learning_rate": 0.01, "adam_epsilon": 1e-3, "num_train_epochs": 1} | settings
    args = TrainingArguments(
        str(out), per_device_train_batch_size=share(worker), use_cpu=True, disable_tqdm=True, **settings
    )
    return (distributed(InOrder, worker) if worker else InOrder)(model, args, train_dataset=rows(examples))


def trainer_again(worker: Any, out: Path) -> tuple[Any, list[float]]:
    """The same Trainer trains one block twice, and then a new one trains everything with other settings and data."""
    model = gpt().requires_grad_(False)
    model.transformer.h[1].requires_grad_(True)
    trainer = make_trainer(worker, out, model, 12)
    losses = [trainer.train().training_loss for _ in range(2)]
    trainer = make_trainer(worker, out, model.requires_grad_(True), 18, learning_rate=0.003, weight_decay=0.1)
    return model, [*losses, trainer.train().training_loss]


def trainer_phases(worker: Any, out: Path) -> tuple[Any, list[float]]:
    """After those, another model trains with another optimizer."""
    _, losses = trainer_again(worker, out)
    model = gpt()
    return model, [*losses, make_trainer(worker, out, model, 12, optim="sgd").train().training_loss]


class Pretrained(LanguageModel):
    @property
    def backbone(self) -> torch.nn.Module:
        return self.gpt.transformer.h[0]

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW([p for p in self.parameters() if p.requires_grad], lr=0.01, eps=1e-3)


def fit(worker: Any, trainer: Any, model: Any, examples: int) -> float:
    trainer.fit(model, torch.utils.data.DataLoader(rows(examples), share(worker)))
    return trainer.global_step


def lightning_trainer(worker: Any, out: Path, **settings: Any) -> Any:
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "limit_val_batches": 0}
    strategy = PacelineStrategy(worker) if worker else "auto"
    return lightning.Trainer(
        strategy=strategy, accelerator="cpu", default_root_dir=out, gradient_clip_val=0.5, **quiet, **settings
    )


def lightning_phases(worker: Any, out: Path) -> tuple[Any, list[float]]:
    """The same Trainer fits for one more epoch. Then a new one freezes the backbone, and thaws it during its fit."""
    model, trainer = Pretrained(), lightning_trainer(worker, out, max_epochs=1)
    steps = [fit(worker, trainer, model, 12)]
    trainer.fit_loop.max_epochs = 2
    steps.append(fit(worker, trainer, model, 12))
    trainer = lightning_trainer(worker, out, max_epochs=3, callbacks=[BackboneFinetuning(1)])
    return model, [*steps, fit(worker, trainer, model, 18)]


def train(worker: Any) -> None:
    out = Path(worker.args["folder"])
    _, numbers = globals()[worker.args["script"]](worker, out / f"out-{worker.rank}")
    if worker.data_rank == worker.process_rank == 0:
        torch.save(numbers, out / "numbers.pt")


@pytest.mark.parametrize(
    ("script", "settings"),
    [
        (trainer_phases, {"workers": 2, "save_every": 1}),
        (lightning_phases, {"workers": 2, "via": "allreduce", "save_every": 1}),
        (trainer_again, {"workers": 1, "pipeline": 2}),
        *[(lightning_phases, {"workers": 1, split: 2}) for split in ("fsdp", "pipeline", "tensor")],
    ],
)
def test_equal_to_one_process(script: Any, settings: dict[str, Any], tmp_path: Path) -> None:
    args = {"script": script.__name__, "folder": str(tmp_path)}
    run = paceline.launch(train, args=args, runs=str(tmp_path / "runs"), **settings)
    model, numbers = script(None, tmp_path / "plain")
    saved, expected = load_file(run.folder / "model.safetensors"), model.state_dict()
    assert saved.keys() >= dict(model.named_parameters()).keys()
    torch.testing.assert_close(saved, {name: expected[name] for name in saved}, atol=1e-5, rtol=0)
    assert torch.load(tmp_path / "numbers.pt") == pytest.approx(numbers, abs=1e-5)
