"""The arguments of the script in `workload`, and the models and data that they name."""

import argparse
import inspect
import random
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, StackDataset, default_collate

MODELS = {"smollm": "HuggingFaceTB/SmolLM2-135M-Instruct"}
TOKENS = 64
IMAGE_CLASSES = 1000
TINY_LLAMAS = ("tiny-llama", "sleeping-llama")
LLAMA_LAYERS = 8
BUILT_HERE = ("mlp", "resnet", *TINY_LLAMAS)
PADDING = {"input_ids": 0, "attention_mask": 0, "labels": -100}


class Recipe(NamedTuple):
    """The script's arguments.

    Attributes:
        model: A key of `MODELS`, one of `BUILT_HERE`, or a causal language model's folder or name on the Hub.
        steps: The number of optimizer steps.
        batch: The number of rows in a pass.
        passes: The number of forward and backward passes in a step.
        tokens: The length of a row of text.
        min_tokens: Unless it is 0, the rows of a language model have random lengths from this to `tokens`.
        pixels: The height and width of an image.
        seed: Seeds the layers that are not pretrained, and the lengths.
        trainer: "Trainer" or "SFTTrainer" trains in place of the loop.
        reads_each_loss: The loop reads the loss after each pass, and not only after the step.
        worker_backward: The loop calls `worker.backward` in place of `loss.backward()`.
        recompute: Turn on the model's own activation checkpointing.
        lora_targets: Train only an adapter on these modules: "all-linear", or names as in "q_proj+v_proj".
        rank: The rank of that adapter.
        quantized: Load the language model's weights in bitsandbytes' NF4.
        optim: A trainer's optimizer. The loop uses SGD with momentum for the ResNet, and otherwise fused AdamW.
        sleep_s: How long the sleeping Llama sleeps for each token, in forward and again in backward.
        parts: The number of processes that divide a step's passes among them without paceline.
        part: Which of them this is, if they never communicate.
        folder: Where the script writes its reports, and reads how many steps it may take.
    """

    model: str
    steps: int
    batch: int = 16
    passes: int = 1
    tokens: int = TOKENS
    min_tokens: int = 0
    pixels: int = 224
    seed: int = 0
    trainer: str = ""
    reads_each_loss: bool = False
    worker_backward: bool = False
    recompute: bool = False
    lora_targets: str = ""
    rank: int = 8
    quantized: bool = False
    optim: str = "adamw_torch_fused"
    sleep_s: float = 0.002
    parts: int = 1
    part: int = 0
    folder: str = ""


class Passages(Dataset[dict[str, Tensor]]):
    """Passages from the source of `argparse`, repeated for as many steps as the recipe has."""

    def __init__(self, recipe: Recipe, source: str) -> None:
        from transformers import AutoTokenizer

        self.tokenizer = AutoTokenizer.from_pretrained(source)
        ids = self.tokenizer(inspect.getsource(argparse), verbose=False).input_ids
        self._ids = torch.tensor(ids[: len(ids) // recipe.tokens * recipe.tokens]).view(-1, recipe.tokens)
        lengths, shortest = random.Random(recipe.seed), recipe.min_tokens or recipe.tokens
        count = recipe.steps * recipe.passes * recipe.batch
        self._lengths = [lengths.randint(shortest, recipe.tokens) for _ in range(count)]

    def __len__(self) -> int:
        return len(self._lengths)

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        ids = self._ids[index % len(self._ids), : self._lengths[index]]
        return {"input_ids": ids, "labels": ids}


def collate(rows: list[dict[str, Tensor]]) -> dict[str, Tensor]:
    """Stack the rows of a batch, and pad them if their lengths differ."""
    if len({len(row.get("input_ids", ())) for row in rows}) == 1:
        return default_collate(rows)
    rows = [row | {"attention_mask": torch.ones_like(row["input_ids"])} for row in rows]
    return {key: nn.utils.rnn.pad_sequence([row[key] for row in rows], True, value) for key, value in PADDING.items()}


class Sleep(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor, forward_s: float, backward_s: float) -> Tensor:
        context.backward_s = backward_s
        time.sleep(forward_s)
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        time.sleep(context.backward_s)
        return gradient, None, None


class SleepingActivation(nn.SiLU):
    def __init__(self, token_s: float) -> None:
        super().__init__()
        self.token_s = token_s

    def forward(self, x: Tensor) -> Tensor:
        seconds = self.token_s * x.shape[:-1].numel()
        return Sleep.apply(super().forward(x), seconds, seconds)


class Output(NamedTuple):
    loss: Tensor


class Perceptron(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10))

    def forward(self, inputs: Tensor, labels: Tensor) -> Output:
        return Output(nn.functional.cross_entropy(self.layers(inputs), labels))


def build(recipe: Recipe) -> tuple[nn.Module, Dataset[Any]]:
    """Return the model and its training data."""
    torch.manual_seed(recipe.seed)
    count = recipe.steps * recipe.passes * recipe.batch
    if recipe.model == "mlp":
        inputs = torch.randn(count, 64)
        return Perceptron(), StackDataset(inputs=inputs, labels=inputs[:, :10].argmax(1))
    if recipe.model == "resnet":
        images = torch.randn(count, 3, recipe.pixels, recipe.pixels)
        return _resnet50(), StackDataset(pixel_values=images, labels=torch.randint(IMAGE_CLASSES, (count,)))

    source = MODELS.get(recipe.model, recipe.model)
    if recipe.model in TINY_LLAMAS:
        source = save_tiny_llama(Path(tempfile.mkdtemp(prefix="model-", dir=recipe.folder)))
    return _language_model(recipe, source), Passages(recipe, source)


def save_tiny_llama(folder: Path) -> str:
    """Save a Llama with random weights and a tokenizer of bytes, which need no download. Return the folder's name."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    vocabulary = {token: index for index, token in enumerate(["<end>", *sorted(pre_tokenizers.ByteLevel.alphabet())])}
    tokenizer = Tokenizer(models.BPE(vocabulary, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>", pad_token="<end>").save_pretrained(folder)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": LLAMA_LAYERS, "num_attention_heads": 1}
    config = LlamaConfig(vocab_size=len(vocabulary), bos_token_id=None, eos_token_id=0, pad_token_id=0, **sizes)
    LlamaForCausalLM(config).save_pretrained(folder)
    return str(folder)


def _resnet50() -> nn.Module:
    """Each residual branch starts at zero, as in timm. Otherwise rounding errors grow too fast to compare losses."""
    from transformers import ResNetConfig, ResNetForImageClassification

    model = ResNetForImageClassification(ResNetConfig(num_labels=IMAGE_CLASSES))
    for stage in model.resnet.encoder.stages:
        for block in stage.layers:
            nn.init.zeros_(block.layer[-1].normalization.weight)
    return model


def _language_model(recipe: Recipe, source: str) -> nn.Module:
    from transformers import AutoModelForCausalLM, BitsAndBytesConfig

    loading: dict[str, Any] = {"dtype": torch.float32}
    if recipe.quantized:
        nf4 = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=torch.float32)
        loading |= {"quantization_config": nf4, "device_map": "cpu"}
    model = AutoModelForCausalLM.from_pretrained(source, **loading)
    if recipe.model == "sleeping-llama":
        for layer in model.model.layers:
            layer.mlp.act_fn = SleepingActivation(recipe.sleep_s / LLAMA_LAYERS)
    if not recipe.lora_targets:
        return model

    from peft import LoraConfig, get_peft_model

    targets = recipe.lora_targets.split("+")
    adapter = LoraConfig(
        task_type="CAUSAL_LM",
        r=recipe.rank,
        lora_alpha=16,
        target_modules="all-linear" if targets == ["all-linear"] else targets,
        fan_in_fan_out=model.config.model_type == "gpt2",
    )
    return get_peft_model(model, adapter)
