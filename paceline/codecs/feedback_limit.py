"""Keep a residual in proportion to the gradient that it is added to.

A program may skip or clip a huge gradient, or lower its loss scale, in ways that paceline cannot see. The rounding
error of that gradient would then drown the following ones. Each residual therefore has a *source norm*, which is the
norm of the gradients that it was rounded off. It shrinks if the next gradient is much smaller than that.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.utils.torch_private import foreach_norm

TOLERATED_FALL = 4.0
"""A gradient that is at most this many times smaller than the source norm gets the whole residual. Ordinary batches
differ by less, and a lower value would cost noisy training much of its error feedback."""

PERSISTENCE = 0.8
"""The share of a source norm that counts in the next step. A rough codec takes several steps to send a residual, so
a spike that fades over a few steps must be remembered."""


def norms(gradients: Sequence[Tensor]) -> Tensor:
    """Return the L2 norms of gradients with one dtype and device, as a float32 vector on that device."""
    dtype = torch.float32 if gradients[0].dtype is torch.float16 else None  # A norm can exceed the range of float16.
    return torch.stack(foreach_norm(list(gradients), 2, dtype=dtype)).float()


def limit(source_norms: Tensor, gradient_norms: Tensor, applied_shares: Tensor | None = None) -> tuple[Tensor, Tensor]:
    """Decide how much of each residual its gradient may carry. The host does not wait for the device.

    Args:
        source_norms: The source norm of each residual. A residual with 0 never shrinks.
        gradient_norms: The norm of each new gradient.
        applied_shares: The share of each residual's source that is known to have been applied. The residual
            shrinks no more than for a gradient of that size.

    Returns:
        The factor for each residual, and the source norms of the next residuals.

    >>> limit(torch.tensor([0.0, 4.0, 8.0, 64.0, torch.inf]), torch.ones(5))[0].tolist()
    [1.0, 1.0, 0.25, 0.015625, 0.0]
    """
    ratios = gradient_norms / source_norms
    if applied_shares is not None:
        ratios = torch.maximum(ratios, applied_shares)
    # The factor falls quickly but without a jump, until the residual shrinks as much as the gradient has.
    factors = torch.maximum(ratios, (TOLERATED_FALL * ratios).square()).clamp(max=1.0).nan_to_num(0.0)
    factors = factors.masked_fill(source_norms == 0, 1.0)
    remembered = (PERSISTENCE * factors * source_norms).nan_to_num(0.0)
    return factors, torch.maximum(gradient_norms, remembered)
