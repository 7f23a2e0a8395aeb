"""The usual fine-tuning recipe on a tiny Llama: QLoRA, gradient checkpointing and accumulation over short batches.

Without a worker, each script is the plain one.
"""

import contextlib
import dataclasses
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import bitsandbytes
import datasets
import torch
from peft import LoraConfig, get_peft_model, prepare_model_for_kbit_training
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from torch.utils.data import DataLoader
from transformers import (
    AutoModelForCausalLM,
    BitsAndBytesConfig,
    DataCollatorForSeq2Seq,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)
from trl import SFTConfig, SFTTrainer

from paceline.integrations.huggingface import distributed
from paceline.model.passes.trials import is_auditing
from paceline.split.whole.scope import using_shards
from tests.machines import tour

WORDS, BLOCKS, PASSES = 32, 2, 3
QUANTIZATIONS = {
    "nf4": {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4"},
    "double": {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True},
    "int8": {"load_in_8bit": True},
}
TOURS = {"alone": tour.ALONE, "shares, pipeline, alone": [*tour.EVERY_WAY[:2], *tour.ALONE]}


@dataclasses.dataclass(frozen=True)
class Recipe:
    """A script's settings. An epoch has two steps of `PASSES` batches, and a last step of one batch."""

    loop: str = "sft"
    optimizer: str = "adamw_torch"
    quantization: str = "double"
    prepares_for_kbit: bool = False
    checkpointing: str = "non-reentrant"
    bf16: bool = False
    dropout: float = 0.0
    rows: int = 2
    packing: bool = False
    epochs: int = 1


def save_base(folder: Path, seed: int = 0) -> None:
    torch.manual_seed(seed)
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 2, "initializer_range": 0.1}
    config = LlamaConfig(vocab_size=WORDS, num_hidden_layers=BLOCKS, tie_word_embeddings=True, **sizes)
    config.attention_bias = True  # A quantized layer casts its bias in place.
    model = LlamaForCausalLM(config)
    for name, parameter in model.named_parameters():
        if name.endswith("bias"):
            torch.nn.init.normal_(parameter, std=0.1)
    model.save_pretrained(folder)


def load_base(folder: Path, recipe: Recipe) -> Any:
    dtype = torch.bfloat16 if recipe.bf16 else torch.float32
    config = BitsAndBytesConfig(**QUANTIZATIONS[recipe.quantization], bnb_4bit_compute_dtype=dtype)
    return AutoModelForCausalLM.from_pretrained(folder, quantization_config=config, dtype=dtype, device_map="cpu")


def keep_training_layout(model: Any) -> None:
    """Keep the 4-bit layers of a plain script trainable after an evaluation, as paceline does for a worker.

    On a CPU with AVX512-BF16, bitsandbytes repacks their weights for an inference kernel and does not unpack them.
    """
    for layer in model.modules():
        if isinstance(layer, bitsandbytes.nn.Linear4bit):
            layer.support_avx512bf16_for_cpu = False


def examples(count: int) -> list[dict[str, list[int]]]:
    generator = torch.Generator().manual_seed(count)
    lengths = torch.randint(4, 13, (count,), generator=generator).tolist()
    ids = [torch.randint(2, WORDS, (length,), generator=generator).tolist() for length in lengths]
    return [{"input_ids": each, "labels": each} for each in ids]


def tokenizer() -> PreTrainedTokenizerFast:
    words = Tokenizer(WordLevel({str(i): i for i in range(WORDS)}, "0"))
    return PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1")


def arguments(recipe: Recipe, out: Path) -> dict[str, Any]:
    return {
        "output_dir": str(out),
        "per_device_train_batch_size": recipe.rows,
        "per_device_eval_batch_size": 2,
        "gradient_accumulation_steps": PASSES,
        "num_train_epochs": recipe.epochs,
        "optim": recipe.optimizer,
        "learning_rate": 0.01,
        "adam_epsilon": 1e-3,  # The default magnifies the rounding noise of gradients that should be 0.
        "bf16": recipe.bf16,
        "gradient_checkpointing": bool(recipe.checkpointing),
        "gradient_checkpointing_kwargs": {"use_reentrant": recipe.checkpointing == "reentrant"},
        "logging_steps": 1,
        "eval_strategy": "steps",
        "eval_steps": 2,
        "save_strategy": "no",
        "use_cpu": True,
        "disable_tqdm": True,
    }


class AfterStep(TrainerCallback):
    def __init__(self, call: Any) -> None:
        self.call = call

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.call()


def fine_tune(recipe: Recipe, base: Path, out: Path, worker: Any = None, after_step: Any = lambda: None) -> Any:
    """Train, save the adapter in `out`, and return the model, and its losses with Trainer's count of operations."""
    model = load_base(base, recipe)
    if worker is None:
        keep_training_layout(model)
    options = {"use_reentrant": recipe.checkpointing == "reentrant"}
    if recipe.prepares_for_kbit:
        model = prepare_model_for_kbit_training(model, bool(recipe.checkpointing), options)
    torch.manual_seed(0)
    lora = LoraConfig(r=2, lora_dropout=recipe.dropout, target_modules="all-linear", task_type="CAUSAL_LM")
    data = examples(recipe.rows * (2 * PASSES + 1) * (2 if recipe.packing else 1)), examples(3)
    if recipe.loop == "plain":
        if recipe.checkpointing and not recipe.prepares_for_kbit:
            model.gradient_checkpointing_enable(options)
        return plain_loop(recipe, get_peft_model(model, lora), data, out, worker, after_step)
    if recipe.loop == "sft":
        cls, data = SFTTrainer, [datasets.Dataset.from_list(each).remove_columns("labels") for each in data]
        args = SFTConfig(**arguments(recipe, out), packing=recipe.packing, max_length=16)
        given = {"model": model, "peft_config": lora, "processing_class": tokenizer()}
    else:
        cls, args = Trainer, TrainingArguments(**arguments(recipe, out))
        given = {"model": get_peft_model(model, lora), "data_collator": DataCollatorForSeq2Seq(tokenizer())}
    trainer = (distributed(cls, worker) if worker else cls)(
        args=args, train_dataset=data[0], eval_dataset=data[1], callbacks=[AfterStep(after_step)], **given
    )
    trainer.train()
    trainer.evaluate()
    trainer.save_model()
    history, names = trainer.state.log_history, ("loss", "eval_loss", "total_flos")
    return trainer.model, [entry[name] for entry in history for name in names if name in entry]


def plain_loop(recipe: Recipe, model: Any, data: Any, out: Path, worker: Any, after_step: Any) -> Any:
    collate, losses = DataCollatorForSeq2Seq(tokenizer()), []
    cls, settings = Trainer.get_optimizer_cls_and_kwargs(TrainingArguments(**arguments(recipe, out)))
    optimizer = cls([each for each in model.parameters() if each.requires_grad], **settings)
    loader = DataLoader(data[0], recipe.rows * PASSES, collate_fn=list)
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for _ in worker.epochs(recipe.epochs) if worker else range(recipe.epochs):
        for rows in loader:
            model.train()
            for start in range(0, len(rows), recipe.rows):
                with torch.autocast("cpu", enabled=recipe.bf16):
                    loss = model(**collate(rows[start : start + recipe.rows])).loss
                (loss / PASSES).backward()
                losses.append(loss.item())
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            after_step()
            with torch.no_grad():
                losses.append(model.eval()(**collate(data[1])).loss.item())
    model.save_pretrained(out)
    return model, losses


def quantized_bytes(model: Any) -> int:
    """Count the memory of the quantized weights that this process's layers refer to."""
    with using_shards():
        weights = [each for each in model.parameters() if not each.is_floating_point()]
    states = [each.state for each in model.modules() if hasattr(each, "state")]
    tensors = [*weights, *(getattr(each, "CB", None) for each in (*weights, *states))]
    storages = {each.untyped_storage() for each in tensors if each is not None}
    return sum(each.nbytes() for each in storages)


@contextlib.contextmanager
def counting_products() -> Iterator[list[None]]:
    """Yield a list with an item for each product with a quantized weight that needs a gradient, outside the checks."""
    calls: list[None] = []

    def counted(function: Any) -> Any:
        def call(x: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
            calls.extend([None] * (torch.is_grad_enabled() and x.requires_grad and not is_auditing()))
            return function(x, *args, **kwargs)

        return call

    functions = {name: counted(getattr(bitsandbytes, name)) for name in ("matmul", "matmul_4bit")}
    with mock.patch.multiple(bitsandbytes, **functions):
        yield calls


def train(worker: Any) -> None:
    args, folder = worker.args, Path(worker.args["folder"])
    if "tour" in args:
        tour.follow(TOURS[args["tour"]])

    def kill_once() -> None:
        if worker.version == args["kill_at"] and worker.process_rank == 0 and not (folder / "killed").exists():
            (folder / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    with counting_products() as products:
        model, losses = fine_tune(Recipe(**args["recipe"]), Path(args["base"]), folder / "adapter", worker, kill_once)
    result = {"losses": losses, "quantized_bytes": quantized_bytes(model), "products": len(products)}
    (folder / f"result-{worker.process_rank}.json").write_text(json.dumps(result))
