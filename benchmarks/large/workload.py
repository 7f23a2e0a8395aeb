"""Fine-tune a Llama in one process or on machines. The script reports to files in its folder."""

import contextlib
import json
import os
import socket
import struct
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import bitsandbytes  # noqa: F401  It belongs to the imports, whose memory does not count.
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from torch.utils.data import DataLoader
from transformers import BitsAndBytesConfig, LlamaForCausalLM

from benchmarks.large.models import ROWS, SAVED_STEPS, STEPS, TOKENS

BYTES_ACKED = 120
"""The offset of that counter in Linux's `tcp_info`."""


def train(worker: Any = None) -> None:
    """Read `recipe.json` in the working folder. While the file `pause` exists, stop after the checkpoint."""
    recipe = json.loads(Path("recipe.json").read_text())
    _report(phase="loading", rank=worker.process_rank if worker else 0)
    torch.manual_seed(0)
    model = _load(recipe["base"], recipe["method"])
    _report(model_bytes=sum(each.nbytes for each in model.state_dict().values()))
    if recipe["method"] != "full":
        model = get_peft_model(model, LoraConfig(r=8, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM"))
    optimizer = torch.optim.AdamW([each for each in model.train().parameters() if each.requires_grad], lr=1e-4)
    tokens: Any = torch.randint(100, (STEPS * ROWS, TOKENS))
    loader = DataLoader(list(enumerate(tokens)), ROWS)  # type: ignore[arg-type,var-annotated]
    if worker:
        _report(phase="prepare")
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for rows, ids in loader:
        step = int(rows[0]) // ROWS
        _report(phase="training" if step else "the first step")
        while step == SAVED_STEPS and Path("pause").exists():
            time.sleep(0.1)
        loss = model(input_ids=ids, labels=ids, use_cache=False).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        _report(step=step, loss=loss.item())
    _report(phase="evaluation")
    with torch.no_grad():
        _report(step=STEPS, loss=model.eval()(input_ids=tokens[:ROWS], labels=tokens[:ROWS]).loss.item())
    if worker:
        _report(phase="save_pretrained")
        with _reporting_costs():
            model.save_pretrained("saved")
        _report(phase="state_dict")
        model.state_dict()
        _report(phase="the final weights")
        if worker.process_rank == 0:
            torch.save(tokens[:ROWS], "evaluated.pt")


def evaluate_results() -> None:
    """Load what `save_pretrained` and `paceline export` have written, and repeat the script's evaluation."""
    recipe, ids = json.loads(Path("recipe.json").read_text()), torch.load("evaluated.pt")
    base = None if recipe["method"] == "full" else _load(recipe["base"], recipe["method"])
    for folder in ("saved", "exported"):
        model = _load(folder, "full") if base is None else PeftModel.from_pretrained(base, folder)
        with torch.no_grad():
            _report(loss=model(input_ids=ids, labels=ids).loss.item())
        base = None if base is None else model.unload()


def _load(folder: str, method: str) -> Any:
    settings: dict[str, Any] = {"dtype": torch.float32 if method == "full" else torch.bfloat16}
    if method == "qlora":
        settings["quantization_config"] = BitsAndBytesConfig(
            load_in_4bit=True,
            bnb_4bit_quant_type="nf4",
            bnb_4bit_use_double_quant=True,
            bnb_4bit_compute_dtype=torch.bfloat16,
        )
    return LlamaForCausalLM.from_pretrained(folder, **settings)


def _report(**values: object) -> None:
    with open(os.environ["REPORTS"], "a") as file:
        print(json.dumps(values | {"at_s": time.monotonic()}), file=file)


@contextlib.contextmanager
def _reporting_costs() -> Iterator[None]:
    """Report the temporary files that this process creates in the block, and the bytes that it sends."""
    before, sent_bytes, seen, done = _temporary_files(), _sent_bytes(), {}, threading.Event()

    def watch() -> None:
        while not done.wait(0.02):
            seen.update(_temporary_files())

    (thread := threading.Thread(target=watch, daemon=True)).start()
    yield
    done.set()
    thread.join()
    new_bytes = sum(nbytes for path, nbytes in (seen | _temporary_files()).items() if path not in before)
    _report(saving_bytes=new_bytes + _sent_bytes() - sent_bytes)


def _temporary_files() -> dict[str, int]:
    rows = [line.split() for line in Path("/proc/self/maps").read_text().splitlines() if "/paceline-" in line]
    return {row[5]: int(row[0].split("-")[1], 16) - int(row[0].split("-")[0], 16) for row in rows}


def _sent_bytes() -> int:
    total = 0
    for descriptor in Path("/proc/self/fd").iterdir():
        with (
            contextlib.suppress(OSError),
            socket.fromfd(int(descriptor.name), socket.AF_INET, socket.SOCK_STREAM) as each,
        ):
            total += struct.unpack_from("Q", each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256), BYTES_ACKED)[0]
    return total
