"""The dimensions of a decoder-only or encoder-only transformer, and the sizes derived from them."""

from dataclasses import dataclass
from typing import Literal, NamedTuple

from paceline.errors import JobError

MAX_LAYERS = 10_000
MAX_DIMENSION = 1_000_000_000


class ActivationBytes(NamedTuple):
    """Saved 16-bit activations per token. Sequence parallelism divides `along`, tensor parallelism has already divided
    `inside`, and `routed` grows with expert load."""

    along: float
    inside: float
    routed: float = 0.0


@dataclass(frozen=True)
class Latent:
    """Multi-head latent attention (DeepSeek-AI 2024, arXiv 2405.04434, section 2.1): the latent ranks of `keys` and
    `queries` (0 if uncompressed), the shared `rotary` key dimension, and the per-head `value` dimension."""

    keys: int
    queries: int
    rotary: int
    value: int


@dataclass(frozen=True)
class Transformer:
    """The dimensions of a decoder-only or encoder-only transformer.

    Args:
        kv_heads: Key-value heads, for grouped-query attention.
        gated: Whether MLPs have three matrices.
        shared_ffn: The width of a shared expert, which has a gate if `shared_gate` is set.
        dense_layers: Leading layers that have one MLP of width `dense_ffn` instead of experts.
        windowed: The number of layers with a sliding window of `window` tokens.
        positions: Learned position embeddings; 0 for rotary or none.
        qk_norm: Whether queries and keys are normalized per "head" or as a "whole".
        head_dense: Whether a square linear layer precedes the head, as in BERT.
        causal: False for an encoder, whose tokens attend in both directions.

    Raises:
        JobError: The dimensions are inconsistent or out of range.
    """

    layers: int
    hidden: int
    heads: int
    sequence: int
    vocabulary: int
    kv_heads: int | None = None
    head_dim: int | None = None
    ffn: int | None = None
    gated: bool = False
    experts: int = 1
    experts_per_token: int = 1
    shared_ffn: int = 0
    shared_gate: bool = True
    dense_layers: int = 0
    dense_ffn: int = 0
    latent: Latent | None = None
    window: int = 0
    windowed: int = 0
    positions: int = 0
    tied: bool = True
    qkv_bias: bool = True
    out_bias: bool = True
    mlp_bias: bool = True
    norm_bias: bool = True
    norms_per_layer: int = 2
    qk_norm: Literal["", "head", "whole"] = ""
    embedding_norm: bool = False
    final_norm: bool = True
    head_bias: bool = False
    head_dense: bool = False
    causal: bool = True

    def __post_init__(self) -> None:
        for key, value in vars(self).items():
            if isinstance(value, int) and value > (limit := MAX_LAYERS if key == "layers" else MAX_DIMENSION):
                raise JobError(f"{key} = {value}", f"give at most {limit:,}")
        for key in ("layers", "hidden", "heads", "sequence", "vocabulary", "experts", "experts_per_token"):
            if getattr(self, key) < 1:
                raise JobError(f"{key} = {getattr(self, key)}", "give 1 or more")
        if self.head_dim is None and self.hidden % self.heads:
            raise JobError(f"hidden = {self.hidden} over {self.heads} heads", "give heads that divide the hidden size")
        if self.kv_heads is not None and (self.kv_heads < 1 or self.heads % self.kv_heads):
            raise JobError(f"{self.kv_heads} key-value heads for {self.heads} heads", "give a number that divides them")
        if self.experts_per_token > self.experts:
            raise JobError(f"{self.experts_per_token} of {self.experts} experts for each token", "give at most all")
        for key in ("dense_layers", "windowed"):
            if not 0 <= getattr(self, key) <= self.layers:
                raise JobError(f"{key} = {getattr(self, key)} of {self.layers} layers", "give at most all")
        if self.dense_layers and self.experts == 1:
            raise JobError(f"{self.dense_layers} dense layers without experts", "set dense_layers to 0")
        if self.windowed and self.window < 1:
            raise JobError(f"window = {self.window}", "give 1 token or more, or no windowed layers")

    @property
    def queries(self) -> int:
        """The width of all heads together."""
        return self.heads * (self.head_dim or self.hidden // self.heads)

    @property
    def outputs(self) -> int:
        """The width of the attention output."""
        return self.heads * self.latent.value if self.latent else self.queries

    def keys_and_values(self, tensor: int = 1) -> float:
        """Return the key plus value width per tensor-parallel device. Heads are replicated if there are too few."""
        heads = self.kv_heads or self.heads
        return (self.queries + self.outputs) // self.heads * heads / min(tensor, heads)

    def projections(self, tensor: int = 1) -> list[tuple[float, float]]:
        """Return (inputs, outputs) of each attention matrix per device. Latent down-projections are replicated."""
        h = self.hidden
        q = self.queries / tensor
        out = self.outputs / tensor
        if self.latent is None:
            return [(h, q + self.keys_and_values(tensor)), (out, h)]
        keys, queries, rotary, value = (getattr(self.latent, key) for key in ("keys", "queries", "rotary", "value"))
        head = self.queries // self.heads - rotary + value
        return [
            (h, queries + keys + rotary), (queries or h, q), (keys, self.heads / tensor * head), (out, h),
        ]  # fmt: skip

    @property
    def matrices(self) -> int:
        """The number of matrices in an MLP."""
        return 3 if self.gated else 2

    @property
    def seen(self) -> float:
        """The mean fraction of token pairs attended to. A window w removes (s − w)²/2 of the s²/2 causal pairs."""
        return 1 - self.windowed / self.layers * max(0.0, 1 - self.window / self.sequence) ** 2

    def kept(self, tensor: int = 1) -> tuple[ActivationBytes, ActivationBytes]:
        """Return attention and MLP activations per token and device (Korthikanti et al. 2022, arXiv 2205.05198, section
        4). Experts also save copies of their inputs and outputs."""
        h = self.hidden
        mask = self.hidden if self.dropout else 0
        inside = 2 * (4 if self.gated else 2) / tensor
        latent = 4 * (self.latent.keys + self.latent.queries) if self.latent else 0
        heads = 2 * ((self.queries + self.outputs) / tensor + self.keys_and_values(tensor))
        attention = ActivationBytes(4.0 * h + mask + latent, heads)
        if self.experts == 1:
            return attention, ActivationBytes(4.0 * h + mask, inside * (self.inner + self.shared_ffn))
        routed = self.experts_per_token * (4.0 * h + inside * self.inner)
        return attention, ActivationBytes(4.0 * h + mask, inside * self.shared_ffn, routed)

    @property
    def dropout(self) -> bool:
        """Whether dropout is assumed, which it is for GPT-style models with biases."""
        return self.out_bias and self.mlp_bias and not self.gated

    @property
    def inner(self) -> int:
        """The MLP's intermediate width."""
        return self.ffn or 4 * self.hidden
