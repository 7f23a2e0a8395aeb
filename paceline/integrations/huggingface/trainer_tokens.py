"""Handle the two cases in which a worker's number of tokens is the wrong weight for its gradient.

A *window* is the batches of one step. Trainer counts the window's tokens, passes the count to the loss as
`num_items_in_batch`, and the loss divides by it. If one worker has 30 tokens and another 10, averaging their gradients
with the weights 30 and 10 therefore gives the gradient of one process. `DistributedTrainer` in `trainer.py` does that,
and calls this module for each window:

- A custom loss may accept the count and ignore it. See `watch_count`.
- A step may consist of two windows. See `needs_equal_weights`.
"""

from typing import Any, NamedTuple

from torch import Tensor

from paceline.integrations.huggingface.trainer_losses import ObservedCount
from paceline.train.lockstep import Lockstep
from paceline.utils.libraries import TRANSFORMERS


def watch_count(tokens: Any, may_be_ignored: bool) -> Any:
    """Return the count to give to a new window's losses. `is_count_used` then says whether one has computed with it."""
    if may_be_ignored and isinstance(tokens, Tensor):
        ObservedCount.was_used = False  # Any operation on a tensor of this class sets the flag.
        return tokens.as_subclass(ObservedCount)
    ObservedCount.was_used = True  # A count that is not watched is taken as used.
    return tokens


def is_count_used() -> bool:
    return ObservedCount.was_used


def needs_equal_weights(lockstep: Lockstep, is_short: bool, follows_window: bool) -> bool:
    """Return whether this window may be one of two in its step, so that `equalize` must be applied to it.

    Older versions of Transformers add the gradient of a stream's short last window to the next epoch's first step.
    Each of the two windows is a mean over its own tokens, so one weight for each worker cannot describe both.

    Args:
        lockstep: The connection to the other workers.
        is_short: Whether the window has fewer batches than Trainer has asked for.
        follows_window: Whether an earlier window's gradient still waits for the optimizer's step.
    """
    may_be_first_of_two = is_short and TRANSFORMERS.release < (5, 27)
    averages_gradients = lockstep.world > 1 and not lockstep.worker.steps_locally
    return (may_be_first_of_two or follows_window) and averages_gradients


class EqualWeight(NamedTuple):
    """The `tokens` that every worker states as its weight, and the factor for this worker's losses."""

    tokens: float
    loss_scale: float


def equalize(lockstep: Lockstep, own_tokens: float) -> EqualWeight:
    """Move the difference between the workers from their weights into their losses. All workers call this together.

    Workers with 30 and 10 tokens both get the weight 20, and multiply their losses by 1.5 and 0.5.
    """
    counts = lockstep.gather("the tokens of a step", own_tokens).values()
    mean_tokens = sum(counts) / len(counts)
    if not mean_tokens:
        return EqualWeight(tokens=own_tokens, loss_scale=1.0)
    return EqualWeight(tokens=mean_tokens, loss_scale=own_tokens / mean_tokens)
