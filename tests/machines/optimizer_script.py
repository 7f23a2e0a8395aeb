"""A loop in which several custom optimizers each train every n-th tensor of a small model."""

import copy
import os
import signal
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

from tests.machines import script, tour

STEPS = 12


class Momentum(torch.optim.Optimizer):
    """A class that a server can rebuild."""

    def __init__(self, params, lr=0.02):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in (p for p in group["params"] if p.grad is not None):
                mean = self.state[p].setdefault("mean", torch.zeros_like(p)).lerp_(p.grad, 0.3)
                p.sub_(torch.tanh(mean), alpha=group["lr"])


class History(torch.optim.Optimizer):
    """It counts in an attribute, finds rates by the parameter objects, keeps a list as state, and assigns `.data`."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.05})
        self.count, self.rates = 0, {p: 1 / (1 + i) for i, p in enumerate(params)}

    @torch.no_grad()
    def step(self, closure=None):
        self.count += 1
        for group in self.param_groups:
            for p in (p for p in group["params"] if p.grad is not None):
                last = self.state[p]["last"] = [*self.state[p].get("last", [])[-2:], p.grad]
                p.data = p.data - group["lr"] * self.rates[p] * sum(last) / self.count


class Clipping(Momentum):
    """With a `max_norm`, it couples the tensors."""

    def __init__(self, params, lr=0.02):
        super().__init__(params, lr)
        self.max_norm = None

    def step(self, closure=None):
        if self.max_norm:
            gradients = [p.grad for p in self.param_groups[0]["params"] if p.grad is not None]
            factor = min(1.0, self.max_norm / sum(float(each.norm()) for each in gradients))
            torch._foreach_mul_(gradients, factor)
        super().step()


class Noisy(Momentum):
    @torch.no_grad()
    def step(self, closure=None):
        super().step()
        for p in (p for p in self.param_groups[0]["params"] if p.requires_grad):
            p.add_(torch.randn_like(p), alpha=1e-3)


def build(name, parameters):
    if name == "schedule-free":
        from schedulefree import AdamWScheduleFree

        return AdamWScheduleFree(parameters, 0.01, warmup_steps=3)
    if name == "prodigy":
        from prodigyopt import Prodigy

        return Prodigy(parameters, d0=1e-3)
    if name == "lookahead":
        from pytorch_optimizer import Lookahead

        return Lookahead(torch.optim.Adam(parameters, 0.01), k=3)
    own = {"momentum": Momentum, "history": History, "noisy": Noisy, "clipping": Clipping}
    return (own | {"adamw": torch.optim.AdamW})[name](parameters)


def set_mode(optimizers, name):
    for optimizer in optimizers:
        getattr(optimizer, name, lambda: None)()


def train(worker=None, **args):
    """Return the model. Its buffer "seen" has what the script has read from the optimizers."""
    args = worker.args if worker else args
    if "tour" in args and worker:
        tour.follow(getattr(tour, args["tour"]))
    torch.manual_seed(0)
    model = script.Model().double()
    model.blocks[3].up.requires_grad_(False)
    if worker and worker.process_rank:  # Lookahead copies these weights, which `prepare` then replaces.
        for parameter in model.parameters():
            parameter.detach().mul_(2)
    model.register_buffer("seen", torch.zeros(3, dtype=torch.float64))
    names, parameters = args["optimizers"], list(model.parameters())
    optimizers = [build(name, parameters[index :: len(names)]) for index, name in enumerate(names)]
    if args.get("on_servers"):
        optimizers[0].rebuild_on_servers = True
    loader = DataLoader(torch.randint(1, script.VOCABULARY, (4 * STEPS, script.LENGTH)), 8)
    if worker:
        model, *optimizers, loader = worker.prepare(model, *optimizers, loader)
    for epoch in worker.epochs(2) if worker else range(2):
        set_mode(optimizers, "train")
        if epoch and "clipping" in names:
            optimizers[names.index("clipping")].max_norm = 0.01
        for ids in loader:
            if worker and worker.version == args.get("kill_at") and Path(args["flag"]).exists():
                os.kill(os.getpid(), signal.SIGKILL)
            for rows in ids.chunk(2):
                set_mode(optimizers, "train")
                model(rows).loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            for optimizer in optimizers:
                optimizer.step()
            model.zero_grad()
        with torch.inference_mode():
            set_mode(optimizers, "eval")
        for optimizer in optimizers if epoch == 0 and args.get("reloads") else ():
            if not hasattr(optimizer, "optimizer"):  # Lookahead cannot load its own state dict.
                saved = copy.deepcopy(optimizer.state_dict())
                optimizer.state.clear()
                optimizer.load_state_dict(saved)
        for state in optimizers[-1].state.values() if epoch == 0 and args.get("edits") else ():
            if not worker or worker.process_rank == 0:
                state["mean"].mul_(-3)
    states = [value for each in optimizers for state in each.state.values() for value in state.values()]
    model.seen[0] = sum(value.square().sum() for value in states if isinstance(value, torch.Tensor))
    model.seen[1] = sum(getattr(each, "count", 0) + each.param_groups[0].get("k", 0) for each in optimizers)
    model.seen[2] = sum(each.param_groups[0].get("d", 0) for each in optimizers)
    return model
