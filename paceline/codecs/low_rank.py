"""The PowerSGD codec: low-rank approximation of gradient matrices."""

from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from paceline.codecs.core import Codec, Form, register
from paceline.codecs.quantization import add_error
from paceline.config.backends import WHOLE_TENSORS
from paceline.errors import JobError

NOISE = 1e-4
"""The size of the random part of a warm start, relative to the largest element of each column."""


@register
@dataclass(frozen=True)
class PowerSGD(Codec):
    """Approximate each matrix by two factors with `rank` columns, using one warm-started power iteration (Vogels et al.
    2019, arXiv 1905.13727, algorithm 1). Each worker sends its own factors, and servers sum the products. Trailing
    dimensions are flattened into columns."""

    rank: int = 4
    kind: ClassVar[str] = "powersgd"
    exact: ClassVar[bool] = False
    can_sum: ClassVar[bool] = False
    block: ClassVar[int] = WHOLE_TENSORS

    def __post_init__(self) -> None:
        if self.rank < 1:
            raise JobError(f"codec powersgd with rank = {self.rank}", "give 1 or more")

    def nbytes(self, form: Form) -> int:
        return 4 * self._columns(form) * (form.rows + form.numel // form.rows)

    def _columns(self, form: Form) -> int:
        return min(self.rank, form.rows, form.numel // form.rows)

    def encode(
        self, values: Tensor, error: Tensor | None, left: Tensor, form: Form, own: Any
    ) -> tuple[list[Tensor], Any]:
        residual = add_error(values, error, left).view(form.rows, -1)
        matrix = residual.float()
        p = torch.linalg.qr(matrix @ _warm_start(own, matrix.shape[1], self._columns(form))).Q
        q = matrix.T @ p
        residual -= p @ q.T
        return [p, q], q

    def decode(self, payload: Tensor, form: Form) -> Tensor:
        factors = payload.view(torch.float32).view(-1, self._columns(form))
        return (factors[: form.rows] @ factors[form.rows :].T).view(-1)


def _warm_start(previous: Tensor | None, rows: int, rank: int) -> Tensor:
    """Return the starting point of the power iteration: the previous right factor, rescaled and slightly perturbed.

    Power iteration never finds a direction that is exactly orthogonal to its start, as all are after a zero gradient.
    Rescaling keeps the product with a very small or very large gradient within the range of float32.
    """
    noise = torch.randn(rows, rank, generator=torch.Generator().manual_seed(0), device="cpu")
    if previous is None or not previous.numel():
        return noise
    return (previous / previous.abs().amax(dim=0)).nan_to_num_(0.0).add_(noise, alpha=NOISE)
