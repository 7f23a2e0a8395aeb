"""Kernels that bypass or transform PyTorch's operators, and a small program that uses one at a given place.

Each kernel takes activations and a weight for their last dimension.
"""

import ctypes
import re
from dataclasses import dataclass

import numpy as np
import torch
from torch import nn
from torch.nn.attention.flex_attention import flex_attention

from paceline.split.sharing import saved_tensors

WIDTH = 8
WORDS = 12


def python_address(tensor):
    """Triton's launcher calls this method."""
    return tensor.data_ptr()


def native_address(tensor):
    """A C++ extension takes the address without any call in Python."""
    with torch._C.DisableTorchFunction():
        return torch._C.TensorBase.data_ptr(tensor)


def memory(tensor, address):
    assert tensor.is_contiguous()
    pointer = ctypes.cast(int(address(tensor)), ctypes.POINTER(ctypes.c_double))
    return np.ctypeslib.as_array(pointer, tuple(tensor.shape))


class RawProduct(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, weight, address):
        result = torch.empty_like(x)
        np.multiply(memory(x, address), memory(weight, address), out=memory(result, address))
        ctx.save_for_backward(x, weight)
        ctx.address = address
        return result

    @staticmethod
    def backward(ctx, given):
        x, weight = ctx.saved_tensors
        given = given.contiguous()
        of_weight = (given * x).sum((0, 1))
        result = torch.empty_like(x)
        np.multiply(memory(given, ctx.address), memory(weight, ctx.address), out=memory(result, ctx.address))
        return result, of_weight, None


class Overwriting(torch.autograd.Function):
    """Stores the derivative in its input, as Liger's cross-entropy does."""

    @staticmethod
    def forward(ctx, x):
        result = torch.zeros(x.shape, dtype=x.dtype)
        values = memory(x, python_address)
        np.sin(values, out=memory(result, python_address))
        np.cos(values, out=values)
        ctx.save_for_backward(x.detach())
        return result

    @staticmethod
    def backward(ctx, given):
        return given * ctx.saved_tensors[0]


class Doubling(torch.autograd.Function):
    """Works in place, and also limits the weight."""

    @staticmethod
    def forward(ctx, x, weight):
        weight.data.clamp_(max=1.2)
        ctx.mark_dirty(x)
        return x.mul_(2)

    @staticmethod
    def backward(ctx, given):
        return 2 * given, None


class InNumpy(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return torch.from_numpy(x.detach().numpy() / 2)

    @staticmethod
    def backward(ctx, given):
        return given / 2


def gate(x, weight):
    return (x * weight).sin()


def gate_gradients(x, weight):
    return torch.func.grad(lambda *pair: gate(*pair).sum(), (0, 1))(x, weight.expand_as(x))


class Fused(torch.autograd.Function):
    """Takes its gradients in the forward pass, as Liger's preference losses do."""

    @staticmethod
    def forward(ctx, x, weight, find_gradients):
        ctx.save_for_backward(*find_gradients(x, weight))
        return gate(x, weight)

    @staticmethod
    def backward(ctx, given):
        of_x, of_weight = ctx.saved_tensors
        return given * of_x, (given * of_weight).sum((0, 1)), None


def compiled(function, backend="aot_eager", fullgraph=True):
    return torch.compile(function, backend=backend, fullgraph=fullgraph, dynamic=True)


def flex(x, weight):
    """A CPU has no backward pass for it."""
    heads = x.detach().float()[:, None]
    return x * weight + flex_attention(heads, heads, heads)[:, 0]


KERNELS = {
    "plain": gate,
    "raw": lambda x, weight: RawProduct.apply(x, weight, python_address),
    "native": lambda x, weight: RawProduct.apply(x, weight, native_address),
    "overwriting": lambda x, weight: Overwriting.apply(x) * weight,
    "in-place": lambda x, weight: Doubling.apply(x, weight) + x * weight,
    "numpy": lambda x, weight: InNumpy.apply(x) * weight,
    "fused": lambda x, weight: Fused.apply(x, weight, gate_gradients),
    "grad": lambda x, weight: gate_gradients(x, weight)[0],
    "vmap": torch.func.vmap(gate, (0, None)),
    "jvp": lambda x, weight: torch.func.jvp(lambda each: gate(each, weight), (x,), (torch.ones_like(x),))[1],
    "fullgraph": lambda x, weight: compiled(gate)(x, weight),
    "compiled-fused": lambda x, weight: Fused.apply(x, weight, compiled(gate_gradients, fullgraph=False)),
    "inductor": lambda x, weight: compiled(gate, "inductor", fullgraph=False)(x, weight),
    "flex": flex,
}


def mean_loss(kernel, logits, weight):
    return kernel(logits, weight).square().mean()


def new_scale(size):
    return nn.Parameter(torch.linspace(0.5, 1.5, size))


class Block(nn.Module):
    def __init__(self, kernel):
        super().__init__()
        self.kernel = kernel
        self.scale = new_scale(WIDTH)
        self.linear = nn.Linear(WIDTH, WIDTH)
        self.word_scale = new_scale(WORDS)  # Only the loop uses it, and only one stage holds it.

    def forward(self, x):
        x = self.linear(self.kernel(x, self.scale))
        return x + self.kernel(x * 2, self.scale)


class Model(nn.Module):
    def __init__(self, kernel, place, words):
        super().__init__()
        self.between = kernel if place == "between" else torch.mul
        self.kernel = kernel
        self.place = place
        self.embedding = nn.Embedding(words, WIDTH)
        self.blocks = nn.ModuleList(Block(kernel if place == "block" else torch.mul) for _ in range(3))
        self.scale = new_scale(WIDTH)
        self.word_scale = new_scale(words)
        self.head = nn.Linear(WIDTH, words, bias=False)
        self.head.weight = self.embedding.weight
        for block in self.blocks if place == "compiled-blocks" else ():
            block.compile(backend="aot_eager", fullgraph=True, dynamic=True)

    def forward(self, ids):
        x = self.embedding(ids)
        for block in self.blocks:
            x = self.between(block(x), self.scale)
        logits = self.head(x / 20)
        if self.place == "compiled-mean":
            return compiled(mean_loss)(self.kernel, logits, self.word_scale)
        return mean_loss(self.kernel, logits, self.word_scale) if self.place == "model-loss" else logits


@dataclass
class Program:
    """It has the interface that `tests.generated.machines` expects.

    Attributes:
        place: block, between, model-loss, loop-loss, large-loop-loss, loop-weight, compiled-model, compiled-blocks or
            compiled-mean.
    """

    kernel: str
    place: str
    seed: int = 0
    steps: int = 3

    def train(self, prepare=lambda *things: things):
        torch.compiler.reset()
        saved_tensors._are_hooks_refused = False  # The machines' processes outlast a program.
        torch.manual_seed(self.seed)
        kernel = KERNELS[self.kernel]
        words = (
            1024 if self.place in ("large-loop-loss", "compiled-mean") else WORDS
        )  # Large logits stay on the machine that has them.
        model = Model(kernel, self.place, words).double()
        batches = torch.randint(words, (self.steps, 2, 6, 5))
        model, optimizer = prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
        call = compiled(model) if self.place == "compiled-model" else model
        for step in batches:
            for ids in step:
                loss = call(ids)
                if "loop" in self.place:
                    weight = model.blocks[2].word_scale if self.place == "loop-weight" else torch.ones(words).double()
                    loss = mean_loss(kernel, loss, weight)
                loss.mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        return {name: each.tolist() for name, each in model.state_dict().items()}


def assert_shared_and_equal(reports, expected, tolerance):
    """Both machines must have these weights, and must not have given up their way."""
    assert not any(each.error for each in reports), reports
    for report in reports[:2]:
        torch.testing.assert_close(report.result, expected, atol=tolerance, rtol=0)
        assert not re.search("cannot|differ|audit|whole batch", " ".join(report.messages)), report.messages
