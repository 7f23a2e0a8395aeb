"""A model's parameters, FLOPs and saved activations by layer. All figures are per example."""

from dataclasses import dataclass, field, replace
from functools import cached_property

from paceline.costs.units import Bytes, Count, Flops
from paceline.plan.models.transformer import Transformer


@dataclass(frozen=True)
class Layer:
    """One layer, which occurs `repeated` times in the model.

    Attributes:
        flops: Matmul FLOPs of the forward pass.
        kept_bytes: Activations saved for backward.
        active: Parameters used per token, if fewer than `parameters` (mixture of experts).
        sent_bytes: Live tensors that a pipeline split after this layer would send; set only by tracing.
        frozen: Parameters that are not trained.
    """

    name: str
    kind: str
    parameters: int
    flops: float
    kept_bytes: float
    repeated: int = 1
    active: int | None = None
    sent_bytes: float = 0.0
    frozen: int = 0

    @property
    def active_parameters(self) -> int:
        return self.parameters if self.active is None else self.active


@dataclass(frozen=True)
class Description:
    """A model as a sequence of layers.

    Attributes:
        tokens: Tokens per example, or 1 for models without tokens.
        shape: The dimensions, if the model is a known transformer.
        tables: (rows, dim) of each sparse table; 0 rows means unbounded.
        width: Bytes per saved activation element.
    """

    name: str
    layers: tuple[Layer, ...]
    tokens: int = 1
    shape: Transformer | None = None
    tables: dict[str, tuple[int, int]] = field(default_factory=dict)
    width: int = 2

    @cached_property
    def parameters(self) -> Count:
        """The total parameter count."""
        return Count(sum(layer.parameters * layer.repeated for layer in self.layers))

    @cached_property
    def frozen(self) -> int:
        """How many of the parameters are not trained."""
        return sum(layer.frozen * layer.repeated for layer in self.layers)

    @cached_property
    def chain(self) -> tuple[Layer, ...]:
        """The layers with repeats expanded."""
        return tuple(layer for layer in self.layers for _ in range(layer.repeated))

    def part(self, start: float, end: float) -> tuple[Layer, ...]:
        """The chain's layers from `start` up to `end`."""
        return self.chain[int(start) : int(end)]

    @property
    def depth(self) -> int:
        """The number of layers that a pipeline can divide; for a transformer, its blocks."""
        return self.shape.layers if self.shape else len(self.chain)

    @cached_property
    def by_kind(self) -> dict[str, Layer]:
        """A transformer's layers by their `kind`."""
        return {layer.kind: layer for layer in self.layers}

    @cached_property
    def block_parameters(self) -> int:
        """The parameter count of a transformer's largest block."""
        kinds = self.by_kind
        return kinds["attention"].parameters + max(kinds[key].parameters for key in ("mlp", "experts") if key in kinds)

    @property
    def active_parameters(self) -> Count:
        """The number of parameters used per token."""
        return Count(sum(layer.active_parameters * layer.repeated for layer in self.layers))

    @property
    def forward_flops(self) -> Flops:
        """Matmul FLOPs of one example's forward pass."""
        return Flops(sum(layer.flops * layer.repeated for layer in self.layers))

    @property
    def step_flops(self) -> Flops:
        """Forward and backward FLOPs; an overestimate if parameters are frozen."""
        return Flops(3 * self.forward_flops)

    @property
    def kept(self) -> Bytes:
        """Activations saved for backward, per example."""
        return Bytes(sum(layer.kept_bytes * layer.repeated for layer in self.layers))

    def in_width(self, width: int) -> Description:
        """Return a copy with `width` bytes per activation element."""
        layers = (replace(layer, kept_bytes=layer.kept_bytes * width / self.width) for layer in self.layers)
        return replace(self, layers=tuple(layers), width=width)


def transformer(shape: Transformer, name: str = "transformer", fused: bool = True) -> Description:
    """Describe a 16-bit transformer from its dimensions.

    FLOPs count matmuls and ignore the causal mask (Narayanan et al. 2021, arXiv 2104.04473). Activations follow
    Korthikanti et al. 2022 (arXiv 2205.05198), extended to grouped-query attention and gated MLPs.

    Args:
        shape: The dimensions.
        name: The name shown in reports.
        fused: Whether attention is fused, and so saves no scores.

    Returns:
        The model's layers and totals.

    >>> gpt = transformer(Transformer(96, 12288, 96, 2048, 51200, positions=2048))
    >>> gpt.parameters, gpt.step_flops
    (Count('1.746e+11'), Flops('2.205 PFLOP'))
    """
    s = shape.sequence
    h = shape.hidden
    queries = shape.queries
    keys = int(shape.keys_and_values())
    norm = h * (2 if shape.norm_bias else 1)
    norms = shape.norms_per_layer * norm // 2
    products = int(sum(inputs * outputs for inputs, outputs in shape.projections()))
    attention = products + norms + (queries + keys if shape.qkv_bias else 0) + (h if shape.out_bias else 0)
    attention += {"": 0, "head": 2 * queries // shape.heads, "whole": queries + keys // 2}[shape.qk_norm]
    attention += shape.latent.keys + shape.latent.queries if shape.latent else 0
    scores = 0 if fused else 5 * shape.heads * s
    embedding = (shape.vocabulary + shape.positions) * h + (norm if shape.embedding_norm else 0)
    dense_width = h if shape.head_dense else 0

    def mlp(count: int, active: int, inner: int, kept: float, repeated: int, others: int = 0) -> Layer:
        """Build a layer of `count` MLPs, `active` of them per token, plus `others` always-active parameters."""
        kind = "experts" if count > 1 else "mlp"
        one = shape.matrices * h * inner
        biases = (shape.matrices - 1) * inner + h if shape.mlp_bias else 0
        held, works = (n * (one + biases) + others + norms for n in (count, active))
        return Layer(kind, kind, held, 2.0 * s * (active * one + others), kept, repeated, works)

    layers = [
        Layer("embedding", "embedding", embedding, 0.0, s * h * (1 if shape.dropout else 0)),
        Layer(
            "attention",
            "attention",
            attention,
            2.0 * s * products + 2.0 * s * s * (queries + shape.outputs) * shape.seen,
            s * (sum(shape.kept()[0]) + scores),
            shape.layers,
        ),
        Layer("norm", "norm", norm if shape.final_norm else 0, 0.0, 2.0 * s * h),
        Layer(
            "head",
            "head",
            shape.vocabulary * ((0 if shape.tied else h) + (1 if shape.head_bias else 0)) + dense_width * (h + 1),
            2.0 * s * h * (shape.vocabulary + dense_width),
            s * (2 * h + 4 * (shape.vocabulary + dense_width)),
        ),
    ]
    others = shape.matrices * h * shape.shared_ffn + h * (1 if shape.shared_ffn and shape.shared_gate else 0)
    others += h * shape.experts if shape.experts > 1 else 0  # the router
    experts = shape.layers - shape.dense_layers
    mlps = [mlp(shape.experts, shape.experts_per_token, shape.inner, s * sum(shape.kept()[1]), experts, others)]
    if shape.dense_layers:
        dense = replace(shape, experts=1, experts_per_token=1, ffn=shape.dense_ffn, shared_ffn=0, dense_layers=0)
        mlps.insert(0, mlp(1, 1, dense.inner, s * sum(dense.kept()[1]), shape.dense_layers))
    layers[2:2] = mlps
    return Description(name, tuple(layers), s, shape)
