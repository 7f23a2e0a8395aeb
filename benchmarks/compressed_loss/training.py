"""Fine-tune a task as two machines would. One process computes both gradients, and sums them with paceline's codecs."""

import math
from typing import NamedTuple

import torch
from torch import Tensor, nn

from benchmarks.compressed_loss.tasks import Examples, Task
from paceline.codecs import sums
from paceline.codecs.core import parse
from paceline.sums.residuals import Residual, Residuals

MACHINES = 2
STEPS = 100
WARMUP_STEPS = 10
MAX_GRADIENT_NORM = 1.0
EVALUATION_ROWS = 8
EXACT = "none"


class Losses(NamedTuple):
    """The held-out loss before and after a run."""

    before: float
    after: float


class Sender:
    """One machine's end of the sum. It keeps what the codec has rounded away, and adds that to the next gradient."""

    def __init__(self, codec: str) -> None:
        self.codec = parse(codec)
        self.residuals = Residuals()

    def transmit(self, index: int, gradient: Tensor) -> Tensor:
        """Return the gradient of the parameter with this index, as every machine decodes it."""
        if not sums.compresses(self.codec, gradient):
            return gradient
        # No block of a codec spans two tensors, so a bucket for each tensor gives the same values as larger buckets.
        term = gradient.flatten()
        carried, [source_norm] = self.residuals.carry([(index, 0)], [term])
        payload, [residual] = sums.encode_terms(self.codec, [term], carried)
        self.residuals.propose({(index, 0): Residual(residual, source_norm)})
        self.residuals.commit()
        decoded = torch.empty_like(term)
        sums.decode_terms(self.codec, payload, [decoded])
        return decoded.view_as(gradient)


def fine_tune(task: Task, codec: str, seed: int, steps: int = STEPS) -> Losses:
    """Train with a codec, or with `EXACT`. The seed alone decides the new weights, the data order and the dropout."""
    examples = task.load_examples()
    shuffled = torch.randperm(len(examples["labels"]), generator=torch.Generator().manual_seed(0))
    held_out = shuffled[: task.held_out]
    training = shuffled[task.held_out :]

    torch.manual_seed(seed)
    model = task.build_model()
    batches = _batches(training, steps, task.rows)
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(parameters, task.learning_rate, weight_decay=0, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: _rate_factor(step, steps))
    senders = [Sender(codec) for _ in range(MACHINES)]

    before = held_out_loss(model, examples, held_out)
    model.train()
    for batch in batches:
        for sender, rows in zip(senders, batch, strict=True):
            gradients = torch.autograd.grad(loss_of(model, examples, rows) / MACHINES, parameters)
            for index, parameter in enumerate(parameters):
                term = sender.transmit(index, gradients[index])
                parameter.grad = term if parameter.grad is None else parameter.grad.add_(term)
        nn.utils.clip_grad_norm_(parameters, MAX_GRADIENT_NORM)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    return Losses(before, held_out_loss(model, examples, held_out))


def _batches(training: Tensor, steps: int, rows: int) -> Tensor:
    """Return the indices of the examples for each step and machine. Every epoch has its own order."""
    needed = steps * MACHINES * rows
    epochs = [training[torch.randperm(len(training))] for _ in range(math.ceil(needed / len(training)))]
    return torch.cat(epochs)[:needed].view(steps, MACHINES, rows)


def _rate_factor(step: int, steps: int) -> float:
    """Rise linearly during the warm-up, and then fall linearly to 0."""
    if step < WARMUP_STEPS:
        return (step + 1) / WARMUP_STEPS
    return (steps - step) / max(1, steps - WARMUP_STEPS)


def loss_of(model: nn.Module, examples: Examples, rows: Tensor) -> Tensor:
    loss: Tensor = model(**{name: values[rows] for name, values in examples.items()}).loss
    return loss


@torch.no_grad()
def held_out_loss(model: nn.Module, examples: Examples, held_out: Tensor, rows_at_once: int = EVALUATION_ROWS) -> float:
    model.eval()
    total = sum(loss_of(model, examples, rows).item() * len(rows) for rows in held_out.split(rows_at_once))
    return total / len(held_out)
