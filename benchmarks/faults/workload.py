"""The training scripts of the trials.

The weights of `train` record how often each example was used, and at which learning rate. Each example of each epoch
has its own column in two matrices. Adam without momentum moves a column by exactly the learning rate, however the
gradient was averaged. That rate is 1 for `uses`, and falls from 1 to 0 for `rates`.

`fit` and `fit_with_trainer` train a small network with AdamW and a schedule. Its final weights depend on every batch,
on their order and on the optimizer's state. Without a worker, they are plain programs.
"""

import contextlib
import fcntl
import os
import tempfile
import time
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, StackDataset, TensorDataset

EPOCHS, EXAMPLES, BATCH = 8, 48, 2
"""`BATCH` is a worker's, which its fsdp ranks divide."""

GLOBAL_BATCH = 6
"""That of the two fitting scripts, whatever the number of workers."""

RECOVERED = "recovered"
"""Until this file exists, steps get ever slower, so that the run outlasts its faults."""


class WorkerSideAdam(torch.optim.Adam):
    """Steps on the workers, like any custom optimizer."""


class Tally(nn.Module):
    """A block whose weight gets a gradient of -1 in the column of each example."""

    def __init__(self) -> None:
        super().__init__()
        self.columns = nn.Linear(EPOCHS * EXAMPLES, 2, bias=False)
        nn.init.zeros_(self.columns.weight)

    def forward(self, total: Tensor, examples: Tensor) -> Tensor:
        return total - self.columns(examples).sum(1)


class Ledger(nn.Module):
    """The blocks are `uses` and `rates`."""

    def __init__(self) -> None:
        super().__init__()
        self.blocks = nn.ModuleList([Tally(), Tally()])

    def forward(self, examples: Tensor) -> Tensor:
        total = examples.new_zeros(len(examples))
        for block in self.blocks:
            total = block(total, examples)
        return total


def magnitudes() -> Tensor:
    """Return the size of each example's gradient under a codec. Equal sizes would be quantized without error."""
    return torch.rand(EPOCHS * EXAMPLES, generator=torch.Generator().manual_seed(0)) / 2 + 0.5


def train(worker: Any) -> None:
    model, is_compressed = Ledger(), worker.job.codec == "int8"
    groups = [{"params": list(block.parameters())} for block in model.blocks]
    optimizer: torch.optim.Optimizer
    if worker.args["optimizer"] == "sgd":
        optimizer = torch.optim.SGD(groups, lr=1.0)
    else:
        kind = WorkerSideAdam if worker.args["optimizer"] == "custom" else torch.optim.Adam
        optimizer = kind(groups, lr=1.0, betas=(0.0, 0.0))
    batch = BATCH // worker.job.parallel.fsdp
    loader = DataLoader(TensorDataset(torch.arange(EXAMPLES)), batch_size=batch, shuffle=not is_compressed)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    steps, inputs = EPOCHS * len(loader), magnitudes().diag() if is_compressed else torch.eye(EPOCHS * EXAMPLES)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, [lambda _: 1.0, lambda step: 1 - step / steps])
    for epoch in worker.epochs(EPOCHS):
        for (examples,) in loader:
            _linger(epoch)
            losses = model(inputs[epoch * EXAMPLES + examples])
            (losses.mean() if is_compressed else losses.sum()).backward()
            with _one_at_a_time() if worker.job.exchange.kind == "shared" else contextlib.nullcontext():
                optimizer.step()
            optimizer.zero_grad()
            schedule.step()


@contextlib.contextmanager
def _one_at_a_time() -> Iterator[None]:
    """Hogwild lets concurrent steps overwrite each other, which in the ledger would look like a lost batch."""
    with open("step.lock", "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 16)) for _ in range(2))

    def forward(self, x: Tensor, y: Tensor) -> dict[str, Tensor]:
        for block in self.blocks:
            x = x + block(x)
        return {"loss": (x - y).square().mean()}


def _regression_data() -> StackDataset[Any]:
    x, y = torch.randn(2, 2 * EXAMPLES, 16, generator=torch.Generator().manual_seed(0))
    return StackDataset(x=x, y=y)


def fit(worker: Any = None) -> nn.Module:
    model = Network()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, eps=1e-3)
    loader = DataLoader(_regression_data(), batch_size=GLOBAL_BATCH // (worker.data_world if worker else 1))
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))
    for epoch in worker.epochs(EPOCHS) if worker else range(EPOCHS):
        for batch in loader:
            if worker:
                _linger(epoch)
            model(**batch)["loss"].backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
    return model


def fit_with_trainer(worker: Any = None) -> nn.Module:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from paceline.integrations.huggingface import distributed

    class Linger(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            _linger(int(state.epoch))

    model = Network()
    with tempfile.TemporaryDirectory() as output:
        arguments = TrainingArguments(
            output,
            per_device_train_batch_size=GLOBAL_BATCH // (worker.data_world if worker else 1),
            num_train_epochs=EPOCHS,
            learning_rate=0.01,
            adam_epsilon=1e-3,
            train_sampling_strategy="sequential",
            save_strategy="no",
            disable_tqdm=True,
            use_cpu=True,
        )
        kind, callbacks = (distributed(Trainer, worker), [Linger()]) if worker else (Trainer, [])
        kind(model, arguments, train_dataset=_regression_data(), callbacks=callbacks).train()
    return model


def _linger(epoch: int) -> None:
    if not os.path.exists(RECOVERED):
        time.sleep(0.02 * 1.8**epoch)
