"""The layer types that can be split, and which elements of their parameters each rank holds."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from paceline.config.tensor_styles import Style
from paceline.errors import ModelError
from paceline.utils.torch_private import own_parameters


@dataclass(frozen=True)
class TensorSplit:
    """Maps the shards of a parameter to its original layout.

    A rank holds an equal slice of each section, so a fused qkv gives it the q, k and v of the same heads:

    >>> TensorSplit(dim=0, sections=(4, 4, 4), ranks=2).indices(1).tolist()
    [2, 3, 6, 7, 10, 11]

    Attributes:
        dim: The dimension that is split.
        sections: The lengths of the fused projections along `dim`. Most parameters have one.
        ranks: The number of tensor ranks.
    """

    dim: int
    sections: tuple[int, ...]
    ranks: int

    def ranges(self, rank: int) -> list[tuple[int, int]]:
        """Return the ascending (start, stop) ranges along `dim` that make up the shard of a tensor rank."""
        ranges = []
        offset = 0
        for section in self.sections:
            length = section // self.ranks
            ranges.append((offset + rank * length, offset + (rank + 1) * length))
            offset += section
        return ranges

    def indices(self, rank: int) -> torch.Tensor:
        """Return every index in `ranges(rank)`."""
        return torch.cat([torch.arange(start, stop, device="cpu") for start, stop in self.ranges(rank)])

    def take(self, whole: torch.Tensor, rank: int) -> torch.Tensor:
        """Copy the shard of a tensor rank out of the whole tensor."""
        return torch.cat([whole.narrow(self.dim, start, stop - start) for start, stop in self.ranges(rank)], self.dim)


def is_transposed(layer: nn.Module) -> bool:
    """Return whether this is Hugging Face's `Conv1D`, a linear layer whose weight has the shape (in, out)."""
    return type(layer).__name__ == "Conv1D" and type(layer).__module__.startswith("transformers.")


def linear_features(layer: Any) -> tuple[int, int] | None:
    """Return the input and output features of a linear layer, with or without adapters. Other modules give None."""
    layer = getattr(layer, "base_layer", layer)
    if is_transposed(layer):
        return layer.nx, layer.nf
    return (layer.in_features, layer.out_features) if isinstance(layer, nn.Linear) else None


def leaf_layers(name: str, layer: Any, style: Style) -> list[Any]:
    """Return the layers to split for one entry of a plan: the layer itself, or its base layer and LoRA factors.

    LoRA adds B(A(x)). B has the output features and A the input features, so one of them takes the layer's style and
    the other stays replicated.

    Raises:
        ModelError: The layer computes something other than a plain matrix product or lookup.
    """
    leaves = [layer]
    kind = f"{type(layer).__module__}.{type(layer).__name__}"
    if kind == "peft.tuners.lora.layer.Linear":
        if layer.lora_variant:
            kind = type(next(iter(layer.lora_variant.values()))).__name__
        else:
            leaves = [layer.base_layer, *(layer.lora_B if style.kind == "colwise" else layer.lora_A).values()]
    if not all(_is_plain(leaf, style) for leaf in leaves):
        supported = "nn.Embedding" if style.kind == "embedding" else "nn.Linear, Conv1D and LoRA layers"
        raise ModelError(
            f"Tensor parallelism cannot split {name} ({kind}): the {style.kind} style supports only plain {supported}",
            "give a `parallel.tensor_plan` without this layer, or use `fsdp` or `pipeline`",
        )
    return leaves


def _is_plain(layer: Any, style: Style) -> bool:
    weight = own_parameters(layer).get("weight")  # Parametrized and pruned layers compute theirs.
    if type(weight) is not nn.Parameter or "forward" in vars(layer):
        return False
    if style.kind == "embedding":
        return type(layer).forward is nn.Embedding.forward and not (
            layer.sparse or layer.scale_grad_by_freq or layer.max_norm is not None
        )
    return is_transposed(layer) or type(layer).forward is nn.Linear.forward


def parameter_splits(
    name: str, layer: nn.Module, style: Style, ranks: int
) -> Iterator[tuple[nn.Module, str, TensorSplit]]:
    """Yield the module, attribute and split of each parameter that one entry of a plan splits.

    Raises:
        ModelError: The layer cannot be split, or its size does not fit the style's proportions.
    """
    for leaf in leaf_layers(name, layer, style):
        dim = int((style.kind == "rowwise") != is_transposed(leaf))
        unit, remainder = divmod(leaf.weight.shape[dim], sum(style.proportions))
        if remainder:
            raise ModelError(
                f"The {leaf.weight.shape[dim]} output features of {name} do not divide as {style.proportions}",
                'give the sizes of its fused projections, as in "colwise:64,16,16"',
            )
        sections = tuple(unit * proportion for proportion in style.proportions)
        yield leaf, "weight", TensorSplit(dim, sections, ranks)
        if style.kind == "colwise" and leaf.bias is not None:
            yield leaf, "bias", TensorSplit(0, sections, ranks)
