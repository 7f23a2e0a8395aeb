"""Fine-tune all weights of SmolLM2-135M split over two ranks, and compare their memory with one process's.

    pip install -c constraints.txt ".[huggingface]"
    python -m examples.large_model
    python -m examples.large_model --parallel pipeline=2

The text is the source of Python's `argparse`. The first run downloads the model (270 MB). The comparison is of host
memory, so it runs on the CPU, and needs about 4 GB.
"""

import argparse
import inspect
import json
import multiprocessing
import os
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader
from transformers import AutoTokenizer, LlamaForCausalLM

import paceline
from paceline.model.allocator import release_freed_tensors
from paceline.store.events.peak_memory import peak_bytes

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
DEFAULTS = {"model": MODEL, "steps": 4, "batch": 2, "length": 32, "lr": 2e-5}
"""`batch` counts the sequences of all ranks together, and `length` the tokens of each."""

Report = dict[str, float]


def memory_mb(field: str) -> float:
    """Read this process's resident memory ("VmRSS") or its peak ("VmHWM")."""
    if not (status := Path("/proc/self/status")).exists():  # macOS reports only the peak so far.
        return peak_bytes() / 1e6
    lines = status.read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(field)) * 1024 / 1e6


def fine_tune(args: dict[str, Any], worker: paceline.Worker | None = None) -> Report:
    """Train on one rank of `worker`, or in plain PyTorch. Return the held-out losses and the memory."""
    count, length = (args["steps"] + 1) * args["batch"], args["length"]
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    tokens = tokenizer(inspect.getsource(argparse), truncation=True, max_length=count * length).input_ids
    if len(tokens) < count * length:
        raise ValueError(f"{count * length} tokens were requested, and the text has {len(tokens)}: lower steps")
    examples, held_out = torch.tensor(tokens).view(count, length).tensor_split([-args["batch"]])
    start_mb = memory_mb("VmRSS")

    with paceline.file_backed_parameters():  # The cast would otherwise put the whole model in each rank's memory.
        model = LlamaForCausalLM.from_pretrained(args["model"], dtype=torch.float32).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=args["lr"])
    loader = DataLoader(examples, batch_size=args["batch"] // (worker.job.parallel.fsdp if worker else 1))
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)

    def loss_of(ids: torch.Tensor) -> torch.Tensor:
        ids = ids.to(worker.device) if worker else ids
        return model(input_ids=ids, labels=ids, use_cache=False).loss

    with torch.no_grad():
        before = loss_of(held_out).item()
    for ids in loader:
        loss_of(ids).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        after = loss_of(held_out).item()
    return {"before": before, "after": after, "start_mb": start_mb, "added_mb": memory_mb("VmHWM") - start_mb}


def train(worker: paceline.Worker) -> None:
    report = fine_tune(DEFAULTS | worker.args, worker)
    if folder := worker.args.get("reports"):
        Path(folder, str(worker.process_rank)).write_text(json.dumps(report))


def run_split(parallel: str, args: dict[str, Any], **settings: Any) -> list[Report]:
    """Return the report of each rank."""
    with tempfile.TemporaryDirectory() as folder:
        args = args | {"reports": folder}
        run = paceline.launch(train, workers=1, parallel=parallel, args=args, **settings)
        return [json.loads(Path(folder, str(rank)).read_text()) for rank in range(run.job.parallel.ranks)]


def run_whole(args: dict[str, Any]) -> Report:
    """Return the report of a new process, which returns freed tensors to the system, as FSDP ranks do."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), release_freed_tensors) as pool:
        return pool.submit(fine_tune, DEFAULTS | args).result(timeout=3600)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parallel", default="fsdp=2")
    parser.add_argument("--steps", type=int, default=DEFAULTS["steps"])
    options = parser.parse_args()
    args = {"steps": options.steps, "batch": max(2, paceline.Job(parallel=options.parallel).parallel.fsdp)}
    os.environ["PACELINE_DEVICE"] = "cpu"
    whole = run_whole(args)
    ranks = {f"rank {rank}": report for rank, report in enumerate(run_split(options.parallel, args))}
    print(f"\n{'':12} {'held-out loss':>16} {'before loading':>15} {'peak above that':>16} {'share':>6}")
    for name, each in ({"one process": whole} | ranks).items():
        memory = f"{each['start_mb']:12.0f} MB {each['added_mb']:13.0f} MB {each['added_mb'] / whole['added_mb']:6.2f}"
        print(f"{name:12} {each['before']:.4f} -> {each['after']:.4f} {memory}")


if __name__ == "__main__":
    main()
