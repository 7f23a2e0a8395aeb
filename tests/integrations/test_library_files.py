"""A run resumes from a library's own files without a shared disk, and from either kind on other workers."""

import contextlib
import functools
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from accelerate import DataLoaderConfiguration
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, IterableDataset
from transformers import Trainer, TrainerCallback, TrainingArguments

import paceline
from paceline.errors import DataError, Suspended
from paceline.integrations.huggingface import Accelerator, distributed
from paceline.integrations.lightning import PacelineStrategy
from paceline.model import scratch
from tests.integrations.scripts import LanguageModel, gpt, rows, share
from tests.support.models import difference

EXAMPLES = 23
"""An epoch has 4 global batches."""


class Interrupt(TrainerCallback):
    def __init__(self, worker: Any) -> None:
        self.worker = worker

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step in self.worker.args["stops"]:
            self.worker._context.client.suspend()


class MappingTrainer(Trainer):
    """Checks that machines do not read the optimizer's file into memory."""

    def _load_optimizer_and_scheduler(self, checkpoint: Any) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)
        if checkpoint and self._lockstep.worker.job.machines > 1:
            moments = {str(index): each["exp_avg"] for index, each in enumerate(self.optimizer.state.values())}
            assert moments
            assert not list(scratch.without_files(moments))


def with_trainer(worker: Any, resumes: bool) -> None:
    """Without enough data ranks, the global batch of 6 takes two micro-batches."""
    settings = {"per_device_train_batch_size": 3, "gradient_accumulation_steps": 2 // worker.data_world}
    args = TrainingArguments("out", learning_rate=0.01, adam_epsilon=1e-3, save_steps=6, use_cpu=True, **settings)
    trainer = distributed(MappingTrainer, worker)(gpt(), args, train_dataset=rows(24), callbacks=[Interrupt(worker)])
    trainer.train(resume_from_checkpoint="out/checkpoint-6" if resumes else None)


def with_accelerate(worker: Any, resumes: bool, is_stateful: bool = False) -> None:
    config = DataLoaderConfiguration(use_stateful_dataloader=is_stateful)
    accelerator, model = Accelerator(worker, cpu=True, dataloader_config=config), gpt()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, eps=1e-3)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, 12 * accelerator.num_processes)
    data = DataLoader(rows(EXAMPLES), share(worker), shuffle=True)
    model, optimizer, data, scheduler = accelerator.prepare(model, optimizer, data, scheduler)
    if resumes:
        accelerator.load_state("out")
    for epoch in range(resumes, 3):
        skips = resumes and epoch == 1 and not is_stateful
        for index, batch in enumerate(accelerator.skip_first_batches(data, 2) if skips else data):
            accelerator.backward(model(**batch).loss)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            if (epoch, index) == (1, 1) and not resumes:
                accelerator.save_state("out")
    assert scheduler.get_last_lr() == pytest.approx([0.001])


def with_lightning(worker: Any, resumes: bool) -> None:
    saver = ModelCheckpoint("out", "{epoch}", save_top_k=-1)
    trainer = lightning.Trainer(strategy=PacelineStrategy(worker), max_epochs=3, logger=False, callbacks=[saver])
    data = DataLoader(rows(EXAMPLES), share(worker))
    trainer.fit(LanguageModel(), data, ckpt_path="out/epoch=0.ckpt" if resumes else None)


SCRIPTS = {"Trainer": with_trainer, "accelerate": with_accelerate, "Lightning": with_lightning}
SCRIPTS["stateful accelerate"] = functools.partial(with_accelerate, is_stateful=True)


def train(worker: Any) -> None:
    """Each process works in a folder of its own, as on separate hosts."""
    folder = Path(worker.job.runs, f"host-{worker.rank}-{worker.process_rank}")
    folder.mkdir(exist_ok=True)
    with contextlib.chdir(folder):
        SCRIPTS[worker.args["library"]](worker, worker.args["resumes"])


def launch(folder: Path, library: str, resumes: bool = False, stops: Any = (), **settings: Any) -> Any:
    args = {"library": library, "resumes": resumes, "stops": list(stops)}
    return paceline.launch(train, runs=str(folder), args=args, **{"workers": 2, **settings})


@pytest.mark.parametrize(
    ("library", "saving", "resuming"),
    [
        ("Trainer", {"workers": 1, "fsdp": 2}, {}),
        ("Trainer", {}, {"workers": 1, "machines": 2, "pipeline": 2}),
        ("accelerate", {}, {"workers": 1, "fsdp": 2}),
        ("stateful accelerate", {}, {}),
        ("Lightning", {"workers": 1, "pipeline": 2}, {}),
        ("Lightning", {}, {"workers": 1, "tensor": 2}),
    ],
    ids=str,
)
def test_resuming_from_the_librarys_files(library: str, saving: Any, resuming: Any, tmp_path: Path) -> None:
    whole = launch(tmp_path, library, name="whole", **saving)
    resumed = launch(tmp_path, library, resumes=True, name="resumed", **resuming)
    assert 0 < resumed.metrics["updates"] < whole.metrics["updates"]
    assert difference(resumed.weights(), whole.weights()) < 1e-5


class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.randperm(24).tolist())


def rewind(worker: Any) -> None:
    """Save the loader's position in its second epoch, and return there when that epoch has ended."""
    kind, accelerator = worker.args["kind"], Accelerator(worker, cpu=True)
    accelerator.dataloader_config = DataLoaderConfiguration(use_stateful_dataloader=True)
    generator = torch.Generator().manual_seed(0) if kind == "own generator" else None
    data = DataLoader(Stream(), 2) if kind == "stream" else DataLoader(range(24), 2, True, generator=generator)
    model = torch.nn.Linear(1, 1)
    model, optimizer, data = accelerator.prepare(model, torch.optim.SGD(model.parameters()), data)

    def epoch():
        for batch in data:
            accelerator.backward(model(batch.float()[:, None]).mean())
            optimizer.step()
            optimizer.zero_grad()
            yield batch.tolist()

    first, second, folder = list(epoch()), [], Path(worker.job.runs, "state")
    for batch in epoch():
        second.append(batch)
        if len(second) == 2:
            state = data.state_dict()
            accelerator.save_state(folder)
    assert first != second
    for load in (lambda: data.load_state_dict(state), lambda: accelerator.load_state(folder)):
        load()
        rest = list(epoch())
        assert (len(rest), rest == second[2:]) == (4, True)
    assert len(list(epoch())) == 6


def test_a_stateful_loader_refuses_another_order(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="in another order"):
        paceline.launch(rewind, workers=2, runs=str(tmp_path), args={"kind": "own generator"})


@pytest.mark.parametrize("kind", ["shuffled", "stream"])
def test_a_stateful_loader_returns_to_its_position(kind: str, tmp_path: Path) -> None:
    paceline.launch(rewind, workers=2, runs=str(tmp_path), args={"kind": kind})


@pytest.mark.parametrize(
    ("saving", "resuming"),
    [({}, {"workers": 1}), ({"workers": 1, "pipeline": 2}, {"workers": 2, "pipeline": 1})],
    ids=str,
)
def test_a_run_resumes_on_other_workers_at_the_same_global_batch(saving: Any, resuming: Any, tmp_path: Path) -> None:
    whole = launch(tmp_path, "Trainer", name="whole", **saving)
    with pytest.raises(Suspended):
        launch(tmp_path, "Trainer", stops=[5], name="resumed", save_every=1000, **saving)
    resumed = paceline.launch(train, resume=tmp_path / "resumed", **resuming)
    assert difference(resumed.weights(), whole.weights()) < 1e-5
