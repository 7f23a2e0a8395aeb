"""The styles of a tensor-parallel plan, under the names that Hugging Face uses."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from paceline.errors import JobError, nearest


@dataclass(frozen=True)
class Style:
    """How tensor parallelism treats one module or attribute.

    Attributes:
        kind: `colwise` splits output features, `rowwise` input features, and `embedding` the vocabulary. `partial`
            keeps a module whole and sums its gradients. `divide` divides an integer attribute by the number of ranks.
        is_standalone: Both the input and the output of the layer are whole, so it needs no partner.
        proportions: The relative sizes of the projections that are fused in a `colwise` layer.
    """

    kind: Literal["colwise", "rowwise", "embedding", "partial", "divide", "replicated"]
    is_standalone: bool = False
    proportions: tuple[int, ...] = (1,)

    @property
    def splits_weight(self) -> bool:
        return self.kind in ("colwise", "rowwise", "embedding")

    @property
    def has_split_output(self) -> bool:
        return self.kind == "colwise" and not self.is_standalone

    @property
    def has_split_input(self) -> bool:
        return self.kind == "rowwise" and not self.is_standalone


STYLES = {
    "colwise": Style("colwise"),
    "rowwise": Style("rowwise"),
    "fused_qkv": Style("colwise", proportions=(1, 1, 1)),
    "packed_colwise": Style("colwise", proportions=(1, 1)),
    "colwise_gather_output": Style("colwise", is_standalone=True),
    "rowwise_split_input": Style("rowwise", is_standalone=True),
    "embedding_rowwise": Style("embedding", is_standalone=True),
    "replicated_with_grad_allreduce": Style("partial"),
    "replicated": Style("replicated"),
    "divide": Style("divide"),
}


def parse_style(text: object) -> Style | None:
    """Return the style with this name, or None if there is none.

    >>> parse_style("colwise:4,1,1").proportions
    (4, 1, 1)
    """
    if not isinstance(text, str):
        return None
    if fused := re.fullmatch(r"colwise:([1-9]\d*(?:, *[1-9]\d*)*)", text):
        return Style("colwise", proportions=tuple(map(int, fused[1].split(","))))
    return STYLES.get(text)


def parse_table(table: object, prefix: str = "") -> dict[str, str]:
    """Validate a `tensor_plan`, and flatten the nested tables that TOML makes of unquoted names. Raises JobError."""
    if not isinstance(table, Mapping):
        fix = 'give a table of layer names and styles, such as {"mlp.up": "colwise", "mlp.down": "rowwise"}'
        raise JobError(f"parallel.tensor_plan = {table!r}", fix)
    flat: dict[str, str] = {}
    for key, style in table.items():
        name = f"{prefix}{key}"
        if isinstance(style, Mapping):
            flat |= parse_table(style, f"{name}.")
        elif parse_style(style) is None:
            raise JobError(
                f"unknown style {style!r} for {name} in parallel.tensor_plan", nearest(str(style), [*STYLES])
            )
        else:
            flat[name] = style
    return flat
