"""The small training script that idioms change, and the hooks through which they do so."""

import json
import logging
import os
import signal
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, StackDataset

from paceline.train.device import select_device
from tests.machines import tour

VOCABULARY, WIDTH, CLASSES = 12, 8, 4
EXAMPLES, GLOBAL_BATCH, EPOCHS = 32, 8, 3
KILLED_AT = 7

IDIOMS = {}


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.mlp = nn.Sequential(nn.Linear(WIDTH, 16), nn.GELU(), nn.Linear(16, WIDTH))

    def forward(self, x):
        return x + self.mlp(self.norm(x))


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.blocks = nn.ModuleList([Block(), Block()])
        self.head = nn.Linear(WIDTH, CLASSES)

    def forward(self, tokens):
        x = self.embedding(tokens)
        for block in self.blocks:
            x = block(x)
        return self.head(x.mean(1))


def examples(count, seed):
    tokens = torch.randint(VOCABULARY, (count, 5), generator=torch.Generator().manual_seed(seed))
    return tokens, tokens[:, 0] % CLASSES


class Idiom:
    """Something that training scripts do. A subclass overrides a few hooks, and its docstring says what it does.

    The hooks in `EXCLUSIVE` replace a part of the script, so only one idiom of a pair may have each. The others add to
    it. An idiom keeps its variables in `self`, as a script's own callback would.
    """

    EXCLUSIVE = ("optimizer", "scheduler", "loader", "unpack", "epochs", "loss", "update")
    is_rewording = False
    """It is another way to write the basic script, with the same result."""
    loops = ("plain", "with_accelerate", "with_trainer", "with_lightning")
    """The loops in which one process can do this."""
    needs_cpu = False
    """One process can do this only with a model on the CPU."""

    def __init_subclass__(cls):
        IDIOMS[cls.__name__] = cls

    @classmethod
    def overrides(cls, hook):
        return getattr(cls, hook) is not getattr(Idiom, hook)

    def build(self, run):
        """Change `run.model` before it has an optimizer."""

    def optimizer(self, run):
        """Return an optimizer, or a list of them."""
        return torch.optim.SGD(run.model.parameters(), lr=0.1, momentum=0.9)

    def scheduler(self, run):
        """Return a scheduler that the loop steps after each update, or None."""

    def loader(self, run):
        return DataLoader(run.data, run.batch_size)

    def unpack(self, run, batch):
        return batch["tokens"], batch["labels"]

    def start(self, run):
        """Runs after `prepare`."""

    def epochs(self, run):
        return range(EPOCHS)

    def before_epoch(self, run):
        pass

    def before_step(self, run):
        pass

    def loss(self, run, tokens, labels):
        return F.cross_entropy(run.model(tokens), labels)

    def update(self, run, batch):
        """Train on one batch. An idiom that overrides it calls `run.apply_gradients()` where it steps."""
        for tokens, labels in zip(*(each.chunk(run.passes) for each in run.unpack(batch)), strict=True):
            run.backward(run.ask("loss", tokens, labels) / run.passes)
        run.apply_gradients()

    def after_backward(self, run):
        pass

    def after_step(self, run):
        pass

    def after_epoch(self, run):
        pass

    def finish(self, run):
        pass


def runnable_idioms():
    """Return the idioms that one process can run on this host's device."""
    is_on_cpu = select_device(0).type == "cpu"
    return {name: idiom for name, idiom in IDIOMS.items() if is_on_cpu or not idiom.needs_cpu}


class Script:
    """The state of one process's script, which the hooks receive as `run`. A module of `loops/` drives it."""

    def __init__(self, worker, accumulates_batches=False):
        self.worker, self.folder = worker, Path(worker.args["folder"])
        logging.getLogger("paceline").setLevel(logging.WARNING)  # Every line that remains must be declared.
        if worker.args.get("tour"):
            tour.follow(tour.EVERY_WAY)
        self.idioms = [IDIOMS[name]() for name in worker.args["idioms"]]
        self.step = self.epoch = self.index = 0
        self.is_done = self._has_ended = False
        self.passes = worker.args.get("passes", 1)
        self.batch_size = GLOBAL_BATCH // worker.data_world // (self.passes if accumulates_batches else 1)
        tokens, labels = examples(EXAMPLES, seed=1)
        self.device = worker.device
        self.data, self.held_out = StackDataset(tokens=tokens, labels=labels), self.to_device(examples(12, seed=2))
        torch.manual_seed(0)
        self.model = Classifier()
        self.call("build")
        if worker.job.parallel.ranks == 1:  # `prepare` moves only its own part of a split model.
            self.model.to(self.device)
        optimizers = self.ask("optimizer")
        self.optimizers = optimizers if isinstance(optimizers, list) else [optimizers]
        self.loader, self.scheduler = self.ask("loader"), None
        self.backward = torch.Tensor.backward

    @property
    def optimizer(self):
        return self.optimizers[0]

    def call(self, hook):
        for idiom in self.idioms:
            getattr(idiom, hook)(self)

    def ask(self, hook, *arguments):
        idiom = next((each for each in self.idioms if each.overrides(hook)), Idiom())
        return getattr(idiom, hook)(self, *arguments)

    def to_device(self, tensors):
        return tuple(each.to(self.device) for each in tensors)

    def unpack(self, batch):
        return self.to_device(self.ask("unpack", batch))

    def loss(self, batch):
        return self.ask("loss", *self.unpack(batch))

    def apply_gradients(self):
        self.call("after_backward")
        for optimizer in self.optimizers:
            optimizer.step()
        for optimizer in self.optimizers:
            optimizer.zero_grad()
        self.end_step()

    def end_step(self):
        if self.scheduler is not None:
            self.scheduler.step()
        self.step += 1
        self.call("after_step")

    def begin_step(self):
        if self.worker.args.get("kill") and self.worker.version >= KILLED_AT:
            self._die_after_checkpoint()
        self.call("before_step")

    def _die_after_checkpoint(self):
        deadline = time.monotonic() + 60
        while not list(self.folder.glob("runs/*/cuts/*/manifest.json")) and time.monotonic() < deadline:
            time.sleep(0.02)
        (self.folder / "killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)

    def finish(self):
        self._has_ended = True
        self.call("finish")
        self.observe("the script's state dict", dict(self.model.state_dict()))

    def held_out_loss(self, model=None):
        model, (tokens, labels) = model or self.model, self.held_out
        model.eval()
        with torch.no_grad():
            loss = F.cross_entropy(model(tokens), labels).item()
        model.train()
        return loss

    def observe(self, name, value):
        """Record a value that must be the same as in one process: a number, a tensor, or a list or dict of them."""
        if self.step:  # A resumed script replays its first epochs before its variables are restored.
            moment = "the end" if self._has_ended else f"step {self.step}"
            with (self.folder / f"observed-{self.worker.rank}-{self.worker.process_rank}").open("a") as file:
                print(json.dumps([f"{name} at {moment}", _numbers(value)]), file=file)


def _numbers(value):
    if isinstance(value, dict):
        value = [value[key] for key in sorted(value)]
    if isinstance(value, list | tuple):
        return [number for each in value for number in _numbers(each)]
    return torch.as_tensor(value).detach().flatten().tolist()
