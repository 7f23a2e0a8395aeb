"""The `Codec` base class, the codec registry, and the parser for settings such as "topk:1%"."""

import dataclasses
import functools
from dataclasses import dataclass
from math import prod
from typing import Any, ClassVar, NamedTuple, get_type_hints

import msgspec
from torch import Tensor

from paceline.costs.units import Share
from paceline.errors import JobError, nearest

BLOCK = 65_536
"""Codecs compress blocks of this many elements independently, and tensors are split only between blocks. The result
therefore does not depend on the sharding. An index within a block takes 16 bits."""

FLOATS = {"float64": 8, "float32": 4, "float16": 2, "bfloat16": 2}


class Form(NamedTuple):
    """The element count and row count of a tensor, or of a range of its blocks."""

    numel: int
    rows: int = 1


@dataclass(frozen=True)
class Codec:
    """Base class for lossy tensor compression.

    To add a codec:

    1. Write a frozen dataclass that inherits from `Codec`, sets `kind`, and is decorated with `register`. Its fields
       are its settings, in the order of the short form `kind:first,second`.
    2. Implement `nbytes`, `encode` and `decode`. Compress each `block` of elements independently of the others.
    3. Save it in `paceline/codecs/`, whose modules every process imports. All modes then accept it.

    One instance serves all tensors, so keep per-tensor state in the `own` value of `encode`. A tensor is sent
    uncompressed if the codec would not shrink it. So are vectors shorter than a block, such as biases and norm weights,
    which are small and sensitive to error.
    """

    kind: ClassVar[str]
    feedback: ClassVar[bool] = True
    """Use error feedback: add the compression error to the next gradient (Seide et al. 2014; Karimireddy et al. 2019,
    arXiv 1901.09847)."""
    vectors: ClassVar[bool] = False
    """Compress short vectors too."""
    rough: ClassVar[bool] = False
    """The error of a single message is large. Gossip rejects such codecs."""
    exact: ClassVar[bool] = True
    """Decoding is bitwise identical on all machines, which `codec_down` and gossip require."""
    can_sum: ClassVar[bool] = True
    """It can compress the gradient sum of `paceline.sums`, which gives it a bucket of tensors on their own device, and
    keeps no `own` state. That needs `exact`. Sparse and low-rank terms would grow when they are added."""
    block: ClassVar[int] = BLOCK
    """Tensors may be split at multiples of this many elements."""

    def nbytes(self, form: Form) -> int:
        """Return the exact size of the payload that `encode` produces for `form`."""
        raise NotImplementedError

    def encode(
        self, values: Tensor, error: Tensor | None, left: Tensor, form: Form, own: Any
    ) -> tuple[list[Tensor], Any]:
        """Compress `values + error`.

        Args:
            values: The flat tensor to send. It must not be modified, except as `left`, which may be the same tensor.
            error: The residual of the previous call, or None. It must not be modified.
            left: Receives the new residual: the input minus its decoded value. Without `feedback`, do not write to it.
            form: The size of `values`.
            own: The state that the previous call returned for this tensor. None at first, and without `feedback`.

        Returns:
            The tensors whose concatenated bytes are the payload, and the state for the next call.
        """
        raise NotImplementedError

    def decode(self, payload: Tensor, form: Form) -> Tensor:
        """Decompress a payload.

        Args:
            payload: The `nbytes(form)` bytes from `encode`, as a uint8 tensor.
            form: The size of the original values.

        Returns:
            A flat tensor of `form.numel` elements.

        Raises:
            FrameError: The payload is invalid.
        """
        raise NotImplementedError

    def form(self, shape: tuple[int, ...], dtype: str, numel: int) -> Form | None:
        """Return the form in which to compress `numel` elements of a tensor, or None to send them uncompressed."""
        whole = Form(prod(shape), shape[0] if shape else 1)
        if dtype not in FLOATS or not whole.numel or not (self.vectors or len(shape) > 1 or whole.numel >= BLOCK):
            return None
        if self.nbytes(whole) >= whole.numel * FLOATS[dtype]:
            return None
        return whole if numel == whole.numel else Form(numel)


@dataclass(frozen=True)
class Plain(Codec):
    """No compression."""

    kind: ClassVar[str] = "none"
    block: ClassVar[int] = 1

    def form(self, shape: tuple[int, ...], dtype: str, numel: int) -> Form | None:
        return None


REGISTRY: dict[str, type[Codec]] = {Plain.kind: Plain}

AUTO = "int8"
"""Stands for the choices of "auto" where only their properties matter, such as the size of a block."""

USUAL_NAMES = ("auto", "16bit", "8bit", "4bit", "2bit", "1bit")
"""The values of a job's `codec` that an error suggests first."""


def register(cls: type[Codec]) -> type[Codec]:
    """Class decorator that makes a codec available under its `kind`."""
    REGISTRY[cls.kind] = cls
    return cls


def parse(text: str) -> Codec:
    """Build a codec from its short form.

    Args:
        text: "auto", a kind, or a kind followed by a colon and comma-separated settings.

    Returns:
        The configured codec.

    Raises:
        JobError: The kind is unknown or a setting is invalid.

    >>> parse("topk:1%")
    TopK(share=0.01, values='fp32')
    """
    kind, _, rest = (AUTO if text == "auto" else text).partition(":")
    if kind not in REGISTRY:
        meant = "auto" if kind == "adaptive" else kind  # They mean the same, but are not spelt alike.
        known = list(dict.fromkeys([*USUAL_NAMES, *REGISTRY]))
        raise JobError(f"codec = {text!r} is not known", nearest(meant, known))
    cls = REGISTRY[kind]
    names = [field.name for field in dataclasses.fields(cls)]
    words = [word.strip() for word in rest.split(",")] if rest else []
    if len(words) > len(names):
        raise JobError(f"codec = {text!r}", f"{kind} has these settings: {', '.join(names) or 'none'}")
    types = get_type_hints(cls)
    try:
        given = {
            name: float(Share(word)) if name == "share" else msgspec.convert(word, types[name], strict=False)
            for name, word in zip(names, words, strict=False)
        }
    except msgspec.ValidationError as error:
        hints = (f"{name}: {getattr(types[name], '__args__', None) or types[name].__name__}" for name in names)
        raise JobError(f"codec = {text!r}: {error}", f"{kind} has these settings: {', '.join(hints)}") from None
    return cls(**given)


@functools.cache
def share(text: str) -> float:
    """Return the compressed size of a 1,024 by 1,024 float32 matrix relative to its full size (1.0 for "auto").

    >>> share("half")
    0.5
    """
    codec = parse("none" if text == "auto" else text)
    form = codec.form((1 << 10, 1 << 10), "float32", 1 << 20)
    return 1.0 if form is None else codec.nbytes(form) / (4 * form.numel)


def label(codec: Codec) -> str:
    """Return the codec's short form, which `parse` accepts.

    >>> label(parse("topk:1%"))
    'topk:0.01,fp32'
    """
    return ":".join([codec.kind, ",".join(str(value) for value in dataclasses.astuple(codec))]).rstrip(":")
