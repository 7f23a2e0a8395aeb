"""A stand-in for a Llama with LoRA on a GPU. It has a job's tensors and modules, and sleeps in place of computing.

The trained tensors have the job's number, total size and dtype, and are about equally large. The frozen ones are tiny.
A layer's inner modules are never called, but whoever walks over the model has to visit them.
"""

import contextlib
import threading
import time
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.paced.jobs import Job

VOCABULARY = 64
MAX_COLUMNS = 1024
ATTENTION_PROJECTIONS = 4
PROJECTIONS = 7


class Pacer(threading.local):
    """Stretches blocks of code to given times. A block that ends late shortens the next, so errors do not add up."""

    late_s = 0.0

    @contextlib.contextmanager
    def lasting(self, seconds: float) -> Iterator[None]:
        deadline_s = time.monotonic() + seconds - self.late_s
        yield
        time.sleep(max(0.0, deadline_s - time.monotonic()))
        # The limit keeps a long stall from making a later pass faster than the GPU is.
        self.late_s = min(seconds, time.monotonic() - deadline_s)


_pacer = Pacer()


class LayerKernels(torch.autograd.Function):
    """Takes a layer's time, passes its activations on unchanged, and invents gradients for its weights.

    The gradients are linear in the upstream gradient and are a sum over the rows, so every exact way of sharing a step
    gives the same ones. They also depend on the layer's first weight, so a wrong update shows in later gradients.
    """

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, forward_s: float, backward_s: float, *weights: Tensor) -> Tensor:
        with _pacer.lasting(forward_s):
            ctx.backward_s = backward_s
            ctx.save_for_backward(*weights)
            return hidden.view_as(hidden)

    @staticmethod
    def backward(ctx: Any, upstream: Tensor) -> tuple[Tensor | None, ...]:
        with _pacer.lasting(ctx.backward_s):
            weights = ctx.saved_tensors
            first_row = weights[0][0]
            gradient_row = upstream[:, 0, : len(first_row)].sum(0, dtype=first_row.dtype) * (1 + first_row)
            # Expanding writes no memory, so the CPU only has to accumulate the gradients.
            return upstream, None, None, *(gradient_row.expand_as(weight) for weight in weights)


class LoraProjection(nn.Module):
    """The eleven modules that PEFT makes of a linear layer."""

    def __init__(self, down: Tensor, up: Tensor) -> None:
        super().__init__()
        self.base_layer = _frozen_linear()
        self.lora_dropout = nn.ModuleDict({"default": nn.Identity()})
        self.lora_A = nn.ModuleDict({"default": _trained_linear(down)})
        self.lora_B = nn.ModuleDict({"default": _trained_linear(up)})
        self.lora_embedding_A = nn.ParameterDict()
        self.lora_embedding_B = nn.ParameterDict()
        self.lora_magnitude_vector = nn.ModuleDict()


class PacedLayer(nn.Module):
    """A decoder layer with an adapter for each pair of `weights`."""

    def __init__(self, job: Job, weights: list[Tensor], speed: float) -> None:
        super().__init__()
        self.job = job
        self.speed = speed
        projections: list[nn.Module] = list(map(LoraProjection, weights[::2], weights[1::2]))
        projections += [_frozen_linear() for _ in range(PROJECTIONS - len(projections))]
        self.self_attn = nn.ModuleList(projections[:ATTENTION_PROJECTIONS])
        self.mlp = nn.ModuleList([*projections[ATTENTION_PROJECTIONS:], nn.SiLU()])
        self.input_layernorm = nn.RMSNorm(1).requires_grad_(False)
        self.post_attention_layernorm = nn.RMSNorm(1).requires_grad_(False)

    def forward(self, hidden: Tensor) -> Tensor:
        layer_s = self.job.pass_s(len(hidden)) / self.job.layers / self.speed
        backward_s = layer_s * self.job.backward_share
        weights = []
        for projection in (*self.self_attn, *self.mlp):
            if isinstance(projection, LoraProjection):
                weights += [projection.lora_A["default"].weight, projection.lora_B["default"].weight]
        return LayerKernels.apply(hidden, layer_s - backward_s, backward_s, *weights)


class PacedModel(nn.Module):
    """Classifies the first token of each row, and takes the job's time for it on a GPU of the relative `speed`."""

    def __init__(self, job: Job, speed: float = 1.0) -> None:
        super().__init__()
        columns = min(MAX_COLUMNS, job.width)
        heights = _even_parts(job.parameters // columns, job.tensors)
        weights = (torch.zeros(height, columns, dtype=getattr(torch, job.dtype)) for height in heights)
        self.embed_tokens = nn.Embedding(VOCABULARY, job.width, dtype=torch.bfloat16).requires_grad_(False)
        self.layers = nn.ModuleList()
        for adapters in _even_parts(job.tensors // 2, job.layers):
            self.layers.append(PacedLayer(job, [next(weights) for _ in range(2 * adapters)], speed))
        self.lm_head = nn.Linear(job.width, VOCABULARY, bias=False).requires_grad_(False)

    def forward(self, input_ids: Tensor, labels: Tensor) -> dict[str, Tensor]:
        hidden = self.embed_tokens(input_ids)
        for layer in self.layers:
            hidden = layer(hidden)
        logits = self.lm_head(hidden[:, 0].float())
        # As in a language model, the logits have a dimension for the tokens.
        return {"loss": nn.functional.cross_entropy(logits, labels[:, 0]), "logits": logits.unsqueeze(1)}


def _even_parts(total: int, count: int) -> list[int]:
    """Split `total` into `count` integers that differ by at most one."""
    return [total * (index + 1) // count - total * index // count for index in range(count)]


def _frozen_linear() -> nn.Linear:
    return nn.Linear(1, 1, bias=False).requires_grad_(False)


def _trained_linear(weight: Tensor) -> nn.Linear:
    linear = nn.Linear(weight.shape[1], weight.shape[0], bias=False, device="meta")
    linear.weight = nn.Parameter(weight)
    return linear
