"""Two fine-tunings, a language model from scratch, and an image model with SGD and batch norm."""

import argparse
import difflib
import inspect
import logging
import tarfile
import zipfile
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.compressed_loss import tasks as fine_tunings
from benchmarks.compressed_loss.tasks import Examples

CHARACTERS = 128
CONTEXT = 48
WIDTH = 96

IMAGE_SIZE = 16
HELD_OUT_DIGITS = 400
HELD_OUT_COPIES = 3
TRAINING_COPIES = 14


class Task(NamedTuple):
    """A model, and how it is trained.

    Attributes:
        description: The model and the data, for the method of a result.
        build_model: Returns the model, whose output has a `loss`. Its new weights come from the global generator.
        load_examples: Returns all examples, always in the same order.
        held_out: The number of first examples, which are never trained on.
        rows: The batch size of each machine.
        steps: The length of a run.
        rates: The peak learning rates among which the exact sum's best is taken. They differ by a factor of 2.
        uses_sgd: Whether the optimizer is SGD with momentum. Otherwise it is AdamW, with clipping.
    """

    description: str
    build_model: Callable[[], nn.Module]
    load_examples: Callable[[], Examples]
    held_out: int
    rows: int
    steps: int
    rates: Sequence[float]
    uses_sgd: bool = False


class Output(NamedTuple):
    loss: Tensor


def _shuffled(examples: Examples) -> Examples:
    order = torch.randperm(len(examples["labels"]), generator=torch.Generator().manual_seed(0))
    return {name: values[order] for name, values in examples.items()}


# Fine-tuning ----------------------------------------------------------------------------------------------------------

LORA = fine_tunings.TASKS["LoRA"]
CLASSIFIER = fine_tunings.TASKS["classifier"]


def _lora_on_bfloat16() -> nn.Module:
    model = LORA.build_model()
    for parameter in model.parameters():
        if not parameter.requires_grad:
            parameter.data = parameter.data.bfloat16()
    return model


def _used_tokens() -> tuple[Tensor, Examples]:
    """Return the tokens of the classifier's data, and the data with those numbered anew. Other embeddings cost time."""
    examples = CLASSIFIER.load_examples()
    tokens, numbers = examples["input_ids"].unique(return_inverse=True)
    return tokens, _shuffled(examples | {"input_ids": numbers})


def _classifier_of_used_tokens() -> nn.Module:
    model = CLASSIFIER.build_model()
    embedding = model.get_submodule("bert.embeddings.word_embeddings")
    embedding.weight = nn.Parameter(embedding.get_parameter("weight").data[_used_tokens()[0]])
    return model


# From scratch ---------------------------------------------------------------------------------------------------------


class CharacterModel(nn.Module):
    """A causal transformer of two layers."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding.from_pretrained(0.05 * torch.randn(CHARACTERS, WIDTH), freeze=False)
        self.positions = nn.Parameter(0.05 * torch.randn(CONTEXT, WIDTH))
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 256, dropout=0.0, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, nn.LayerNorm(WIDTH), enable_nested_tensor=False)
        self.head = nn.Linear(WIDTH, CHARACTERS)

    def forward(self, labels: Tensor) -> Output:
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        hidden = self.layers(self.embedding(labels[:, :-1]) + self.positions, mask=mask, is_causal=True)
        return Output(functional.cross_entropy(self.head(hidden).flatten(0, 1), labels[:, 1:].flatten()))


def _characters() -> Examples:
    source = "\n".join(map(inspect.getsource, (argparse, difflib, logging, zipfile, tarfile, inspect)))
    text = " ".join(source.split()).encode("ascii", "ignore")
    return _shuffled({"labels": torch.tensor(list(text)).unfold(0, CONTEXT + 1, CONTEXT + 1)})


class ImageModel(nn.Module):
    """Five convolutions, each with batch norm."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential()
        for inputs, outputs, stride in (1, 16, 1), (16, 32, 2), (32, 32, 1), (32, 64, 2), (64, 64, 1):
            convolution = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
            self.layers.extend([convolution, nn.BatchNorm2d(outputs), nn.ReLU()])
        self.layers.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)])

    def forward(self, images: Tensor, labels: Tensor) -> Output:
        return Output(functional.cross_entropy(self.layers(images), labels))


def _distorted_digits() -> Examples:
    """Return copies of each digit that are turned, scaled, shifted and noisy. The held-out digits come first."""
    from sklearn.datasets import load_digits

    digits = load_digits()
    held_out, training = torch.arange(len(digits.target)).tensor_split([HELD_OUT_DIGITS])
    originals = torch.cat([held_out.repeat(HELD_OUT_COPIES), training.repeat(TRAINING_COPIES)])
    generator = torch.Generator().manual_seed(0)
    angle, scale, right, down = torch.rand(4, len(originals), generator=generator) - 0.5
    angle *= 1.2
    scale = 1.5 + 0.6 * scale
    cosine = scale * angle.cos()
    sine = scale * angle.sin()
    matrices = torch.stack([cosine, -sine, right, sine, cosine, down], dim=1).view(-1, 2, 3)
    grid = functional.affine_grid(matrices, [len(originals), 1, IMAGE_SIZE, IMAGE_SIZE], align_corners=False)
    pixels = torch.tensor(digits.images, dtype=torch.float32)[originals, None] / 16
    images = functional.grid_sample(pixels, grid, align_corners=False)
    images += 0.25 * torch.randn(images.shape, generator=generator)
    return {"images": images, "labels": torch.tensor(digits.target)[originals]}


TASKS = {
    "LoRA": Task(
        description=f"{LORA.description}; the frozen weights are bfloat16",
        build_model=_lora_on_bfloat16,
        load_examples=lambda: _shuffled(LORA.load_examples()),
        held_out=LORA.held_out,
        rows=LORA.rows,
        steps=100,
        rates=(1e-3, 2e-3, 4e-3),
    ),
    "classifier": Task(
        description=CLASSIFIER.description,
        build_model=_classifier_of_used_tokens,
        load_examples=lambda: _used_tokens()[1],
        held_out=CLASSIFIER.held_out,
        rows=CLASSIFIER.rows,
        steps=100,
        rates=(3e-4, 6e-4, 1.2e-3),
    ),
    "from scratch": Task(
        description="a transformer of 0.2 M parameters learns the characters of Python's standard library",
        build_model=CharacterModel,
        load_examples=_characters,
        held_out=400,
        rows=8,
        steps=400,
        rates=(1.5e-3, 3e-3, 6e-3),
    ),
    "images": Task(
        description="five convolutions with batch norm learn distorted copies of scikit-learn's digits (from the UCI "
        "repository, by Alpaydin and Kaynak), under SGD with a momentum of 0.9",
        build_model=ImageModel,
        load_examples=_distorted_digits,
        held_out=HELD_OUT_DIGITS * HELD_OUT_COPIES,
        rows=32,
        steps=300,
        rates=(0.1, 0.2, 0.4, 0.8),
        uses_sgd=True,
    ),
}
