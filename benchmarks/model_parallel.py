"""Split models: memory per rank, and FSDP against PyTorch's own. `benchmarks.pipeline` has the pipeline's rows."""

import os
import socket
import tempfile
from collections.abc import Iterator
from multiprocessing.connection import Connection
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from benchmarks import harness
from benchmarks.harness import Pair, Unavailable, interleave, row
from benchmarks.ours import Ours, answer, timed
from examples.bytes_lm import GPT, loss_of

SHAPE = {"context": 128, "width": 320, "layers": 8, "heads": 5}
BATCH = 4
RANKS = 2


def split_memory(long: bool = False) -> Iterator[dict[str, Any]]:
    """Peak memory of a rank against one process, when fine-tuning SmolLM2-135M. Needs the `huggingface` extra."""
    from examples import large_model

    _require_cpu()
    args = {"steps": 10 if long else 3}
    whole = large_model.run_whole(args)
    for kind in ("fsdp", "pipeline"):
        with tempfile.TemporaryDirectory() as runs:
            ranks = large_model.run_split(f"{kind}={RANKS}", args, runs=runs, progress=False)
        if any(abs(each["after"] - whole["after"]) > 1e-3 for each in ranks):
            raise RuntimeError(f"{kind} reached another loss than one process: {ranks} and {whole}")
        for label, keys, target in (("above", ["added_mb"], 0.65), ("including", ["added_mb", "start_mb"], None)):
            one, *peaks = (sum(each[key] for key in keys) for each in (whole, *ranks))
            yield row(
                f"split_memory: peak memory {label} the imports, the larger of {RANKS} {kind} ranks / one process",
                ([max(peaks)], [one]),
                target,
                "MB",
                cases=("rank", "one process"),
                how=f"resident memory over loading and {args['steps']} AdamW steps of SmolLM2-135M in float32 with 64 "
                "tokens each; the one process is plain PyTorch with an mmap threshold of 1 MiB",
                higher_is_better=False,
            )


def fsdp(long: bool = False) -> Iterator[dict[str, Any]]:
    """Throughput of `fsdp=2` against PyTorch's FSDP2 assembled by hand."""
    _require_cpu()
    with (
        tempfile.TemporaryDirectory() as folder,
        Pair(_by_hand, folder, count=RANKS) as theirs,
        Ours(_train, workers=1, parallel={"fsdp": RANKS}) as ours,
    ):
        cases = {"FSDP2": lambda: theirs.ask_all("step")[0], "paceline": lambda: ours.seconds("step")}
        interleave(cases, 3)
        seen = interleave(cases, 41 if long else 15)
    yield row(
        "fsdp: a step of FSDP2 assembled by hand / paceline",
        (seen["FSDP2"], seen["paceline"]),
        0.95,
        cases=("FSDP2", "paceline"),
        how=f"a GPT of 10 M parameters with fused AdamW and clipping, {RANKS} ranks of one thread on Gloo, "
        f"{BATCH} x {SHAPE['context']} tokens per rank, in turn",
        higher_is_better=True,
    )


def _require_cpu() -> None:
    if torch.accelerator.is_available():
        raise Unavailable('the baselines run on the CPU: hide the GPUs with CUDA_VISIBLE_DEVICES=""')


def _build() -> tuple[GPT, DataLoader]:
    torch.manual_seed(0)
    return GPT(**SHAPE), DataLoader(torch.randint(256, (1024, SHAPE["context"] + 1)), BATCH)


def _step(model: GPT, optimizer: torch.optim.Optimizer, batches: Iterator[torch.Tensor]) -> None:
    ids = next(batches)
    loss_of(model, ids[:, :-1], ids[:, 1:]).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()


def _train(worker: Any) -> None:
    model, loader = _build()
    model, optimizer, loader = worker.prepare(model, torch.optim.AdamW(model.parameters(), fused=True), loader)
    batches = iter(loader)
    answer(worker, step=lambda: timed(lambda: _step(model, optimizer, batches)))


def _by_hand(pipe: Connection, rank: int, folder: str) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = socket.if_indextoname(1)  # loopback
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=RANKS)
    mesh = init_device_mesh("cpu", (RANKS,))
    model, loader = _build()
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh)
    optimizer, batches = torch.optim.AdamW(model.parameters(), fused=True), iter(loader)
    harness.answer(pipe, step=lambda: timed(lambda: _step(model, optimizer, batches)))
    dist.destroy_process_group()
