"""Fine-tune a LoRA adapter on pretrained distilgpt2, with two workers behind a 100 Mbit/s link.

    pip install -c constraints.txt ".[huggingface]"
    python -m examples.finetune

The text is the source of Python's standard library. The first run downloads the model (350 MB). The link is emulated by
pacing each connection, which needs no root. To use real machines instead:

    paceline serve examples/finetune.py:train --workers 2 --listen 0.0.0.0:7000 --preset auto --args.steps 200
"""

import sysconfig
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

import paceline

MODEL = "distilbert/distilgpt2"
DEFAULTS = {"steps": 30, "batch": 4, "length": 128, "lr": 3e-3, "held_out": 16}
"""`steps` and `batch` are each worker's. `length` counts the tokens of a sequence, and `held_out` the sequences."""


def source_tokens(length: int, train: int, held_out: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the requested training and held-out sequences of `length` tokens. Every fifth module is held out."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    size = 12 * length  # characters, nearly always enough for `length` tokens
    passages: tuple[list[str], list[str]] = ([], [])
    for number, path in enumerate(sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))):
        text = path.read_text("utf-8", "replace")
        passages[number % 5 == 4].extend(text[at : at + size] for at in range(0, len(text) - size, size // 4))

    def sample(texts: list[str], count: int) -> torch.Tensor:
        rows = []
        for index in torch.randperm(len(texts), generator=torch.Generator().manual_seed(0)).tolist():
            ids = tokenizer(texts[index], truncation=True, max_length=length).input_ids
            rows += [ids] if len(ids) == length else []
            if len(rows) == count:
                return torch.tensor(rows)
        raise ValueError(f"{count} sequences were requested, and the text has {len(rows)}: lower steps or batch")

    return sample(passages[0], train), sample(passages[1], held_out)


def build() -> torch.nn.Module:
    """The pretrained model, frozen, with a trainable adapter on its attention layers."""
    adapter = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, fan_in_fan_out=True)
    return get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL), adapter).train()


def loss_of(model: torch.nn.Module, ids: torch.Tensor) -> torch.Tensor:
    return model(input_ids=ids, labels=ids, use_cache=False).loss


def train(worker: paceline.Worker) -> None:
    args = DEFAULTS | worker.args
    count = args["steps"] * args["batch"] * worker.job.workers
    examples, held_out = source_tokens(args["length"], count, args["held_out"])
    model, held_out = build().to(worker.device), held_out.to(worker.device)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=args["lr"])
    loader = DataLoader(examples, batch_size=args["batch"], shuffle=True)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, len(loader))

    def evaluate(when: str) -> None:
        if worker.rank == 0:
            with worker.evaluate():
                loss = sum(len(ids) * loss_of(model, ids).item() for ids in held_out.split(4)) / len(held_out)
            worker.log(held_out=loss)
            print(f"held-out loss {when}: {loss:.3f}")

    evaluate("before")
    for _ in worker.epochs(1):
        for ids in loader:
            loss = loss_of(model, ids.to(worker.device))
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            worker.log(loss=loss)
    evaluate("after")


if __name__ == "__main__":
    run = paceline.launch(train, workers=2, preset="auto", link_bits_per_s=100e6)
    print(f"To save the adapter for PeftModel.from_pretrained: paceline export {run.folder} adapter")
