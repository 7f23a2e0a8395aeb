"""Speed and compressed size of the gradient codecs."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from benchmarks.harness import Unavailable, interleave, row
from paceline.codecs import Form, Int8, TopK, kernels
from paceline.codecs.core import Codec
from paceline.codecs.error_feedback import FeedbackState, encode
from paceline.costs import codecs as costs
from paceline.costs.units import Count, Share
from paceline.model.allocator import keep_freed_memory
from paceline.runtime.launch.threads import launch_threads
from tests.support.raw_events import read

ELEMENTS = 25_000_000
ROWS, COLUMNS, STEPS = 1024, 4096, 10
MATRIX = Count(ROWS * COLUMNS)

CLOSED = {
    "half": costs.dense(MATRIX, "fp16"),
    "int8": costs.dense(MATRIX, "int8"),
    "int4": costs.dense(MATRIX, "int4"),
    "sign": costs.dense(MATRIX, "sign"),
    "topk:1%": costs.top_k(MATRIX, Share("1%")),
    "randk:1%": costs.top_k(MATRIX, Share("1%"), index_bits=Count(0)),
    "powersgd:4": costs.low_rank(Count(ROWS), Count(COLUMNS), Count(4)),
}
"""The encoded size of the matrix, by the formulas of `paceline calc`."""


def through_top_k(gradient: Tensor, error: Tensor) -> None:
    """Select the largest 1% with error feedback, using `torch.topk`."""
    error += gradient
    places = error.abs().topk(ELEMENTS // 100, sorted=False).indices
    error[places] -= error[places]


def through_torch(gradient: Tensor, error: Tensor) -> None:
    """Quantize to 8 bits with error feedback, using plain PyTorch operations."""
    error += gradient
    rows = error.view(-1, 250)
    scale = rows.abs().amax(1, keepdim=True) / 127
    steps = (rows / scale).round().to(torch.int8)
    rows -= steps * scale


def train(worker: Any) -> None:
    """Step one matrix with random gradients."""
    model = torch.nn.Linear(COLUMNS, ROWS, bias=False)
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    for _ in range(STEPS):
        model.weight.grad = torch.randn(ROWS, COLUMNS)
        optimizer.step()


def moved_bytes(way: str, **settings: str) -> int:
    """Return the bytes that a worker reports as sent or received in one run."""
    with tempfile.TemporaryDirectory() as runs:
        run = launch_threads(train, workers=1, link="tcp", runs=runs, **settings)
        return int(read(run.folder / "events" / "worker-0.jsonl")[-1][way])


def codec_bytes(long: bool = False) -> Iterator[dict[str, Any]]:
    """Bytes that a worker sends over TCP in ten steps with each codec, compared with the formulas."""
    for codec, nbytes in CLOSED.items():
        ratio = [moved_bytes("bytes_out", codec=codec)], [4 * MATRIX + STEPS * nbytes]
        how = f"{STEPS} gradients of {ROWS} x {COLUMNS} numbers, after the uncompressed initial weights"
        cases = f"sent with {codec}", "formula"
        yield row(
            f"bytes sent with {codec} / the formula", ratio, 1.05, "B", cases=cases, how=how, higher_is_better=False
        )
    down = [moved_bytes("bytes_in", codec_down="int8")], [2 * 4 * MATRIX + STEPS * CLOSED["int8"]]
    how, cases = (
        f"{STEPS} updates, plus the uncompressed initial and final weights",
        ("received with codec_down = int8", "formula"),
    )
    yield row("bytes received with int8 / the formula", down, 1.05, "B", cases=cases, how=how, higher_is_better=False)


def codecs(long: bool = False) -> Iterator[dict[str, Any]]:
    """Encoding 25 M floats in one thread, with error feedback, against the same in torch operations."""
    if kernels.library() is None:
        raise Unavailable("there is no C compiler: codecs run in torch operations themselves")
    keep_freed_memory()
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    gradient = torch.randn(ELEMENTS)
    kept: dict[str, FeedbackState] = {}

    def ours(codec: Codec) -> Callable[[], float]:
        def once() -> float:
            began_s = time.thread_time()
            _, kept[codec.kind] = encode(codec, gradient, Form(ELEMENTS), kept.get(codec.kind, FeedbackState()))
            return time.thread_time() - began_s

        return once

    def theirs(function: Callable[[Tensor, Tensor], None]) -> Callable[[], float]:
        error = torch.zeros(ELEMENTS)

        def once() -> float:
            began_s = time.thread_time()
            function(gradient, error)
            return time.thread_time() - began_s

        return once

    cases = {
        "topk": ours(TopK(0.01)),
        "torch.topk": theirs(through_top_k),
        "int8": ours(Int8()),
        "torch operations": theirs(through_torch),
    }
    try:
        interleave(cases, 2)  # memory is mapped, and errors are there
        seen = interleave(cases, 15 if long else 5)
    finally:
        torch.set_num_threads(threads)
    for name, kind, other, target in (
        ("top-k 1% of 25 M floats", "topk", "torch.topk", 20),
        ("int8 of 25 M floats", "int8", "torch operations", 4),
    ):
        how = "CPU seconds of one thread, with error feedback; the error carries over between steps"
        yield row(name, (seen[other], seen[kind]), target, cases=(other, kind), how=how, higher_is_better=True)
