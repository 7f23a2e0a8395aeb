"""Fine-tune all weights of DistilBERT on two machines behind a slow link, and compare them with one plain process.

    pip install -c constraints.txt ".[huggingface]"
    python -m examples.pooled

The machines choose how to share the work. The model learns which of four modules of Python's standard library a passage
is from. The first run downloads it (270 MB). The two machines are processes on this host with one thread each, and the
link between them (100 Mbit/s, 20 ms) is emulated without root. To use real machines instead, run this on the first, and
then run the `paceline join` command that it prints on both:

    paceline serve examples/pooled.py:train --machines 2 --listen 0.0.0.0:7000 --args.steps 100
"""

from __future__ import annotations

import json
import multiprocessing
import os
import statistics
import sysconfig
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import torch
from torch.utils.data import DataLoader, StackDataset
from transformers import AutoModelForSequenceClassification, AutoTokenizer

import paceline

MODEL = "distilbert/distilbert-base-uncased"
MODULES = ("argparse", "_pydecimal", "tarfile", "turtle")
STEPS, BATCH, TOKENS = 10, 16, 64


def passages(count: int) -> StackDataset:
    """Return `count` random passages of `TOKENS` tokens, each labelled with its module."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    texts = [Path(sysconfig.get_path("stdlib"), f"{name}.py").read_text("utf-8") for name in MODULES]
    windows = [torch.tensor(ids).unfold(0, TOKENS, 1) for ids in tokenizer(texts, verbose=False).input_ids]
    labels = torch.randint(len(MODULES), (count,))
    ids = torch.stack([windows[label][torch.randint(len(windows[label]), ())] for label in labels])
    return StackDataset(input_ids=ids, labels=labels)


def fine_tune(steps: int, worker: paceline.Worker | None = None) -> dict[str, float]:
    """Train on the machines of `worker`, or in plain PyTorch. Return the median step time and the last loss."""
    torch.manual_seed(0)
    device = worker.device if worker else torch.device("cpu")
    model = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=len(MODULES))
    model.eval()  # Without dropout, the two runs' losses can be compared.
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5, fused=True)
    loader = DataLoader(passages(steps * BATCH), batch_size=BATCH)
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)

    seconds, began_s = [], time.perf_counter()
    for batch in loader:
        loss = model(**{key: value.to(device) for key, value in batch.items()}).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        if worker:
            worker.log(loss=loss)
        seconds.append(time.perf_counter() - began_s)
        began_s += seconds[-1]
    return {"step_s": statistics.median(seconds[2:] or seconds), "loss": loss.item()}  # Two steps are warm-up.


def train(worker: paceline.Worker) -> None:
    report = fine_tune(worker.args.get("steps", STEPS), worker)
    if worker.process_rank == 0 and "report" in worker.args:
        Path(worker.args["report"]).write_text(json.dumps(report))


def main() -> None:
    # Both runs use the CPU, and keep freed memory instead of faulting it in again at every step.
    os.environ.update(PACELINE_DEVICE="cpu", MALLOC_MMAP_MAX_="0", MALLOC_TRIM_THRESHOLD_=str(2**31 - 1))
    print(f"Training for {STEPS} steps in one plain process, and then on two machines.", flush=True)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), torch.set_num_threads, (1,)) as pool:
        alone = pool.submit(fine_tune, STEPS).result(timeout=3600)
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.json")
        paceline.launch(train, machines=2, network="100mbit 20ms", threads=1, args={"report": str(report)})
        pooled = json.loads(report.read_text())

    print(f"\n{'':12} {'step':>8} {'last loss':>10}")
    for name, each in (("one process", alone), ("two machines", pooled)):
        print(f"{name:12} {each['step_s']:6.2f} s {each['loss']:10.5f}")
    print(f"Two machines are {alone['step_s'] / pooled['step_s']:.2f} times as fast as one process.")


if __name__ == "__main__":
    main()
