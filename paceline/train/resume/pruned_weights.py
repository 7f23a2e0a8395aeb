"""Update the weights that `torch.nn.utils.prune` derives, when a worker enters a run in progress."""

from __future__ import annotations

from torch import nn
from torch.nn.utils.prune import BasePruningMethod

from paceline.log import notice
from paceline.model.dirty_tracking import BufferWrites
from paceline.torch_private import forward_pre_hooks, pruned_name

PRUNED_ON_ENTRY = (
    "{} changed in the first step after resuming, and may differ from an uninterrupted run's, because prune ranks "
    "the weights of the last forward pass. Pass importance_scores=layer.weight_orig"
)


class PrunedWeights:
    """Create this once the model holds the run's weights, and call `check` at the next step.

    A pruned layer computes its `weight` in each forward pass, and further pruning ranks that attribute. Without
    `refresh`, it has the initial weights until then. A split model would have to gather every layer for that.
    """

    def __init__(self, model: nn.Module, refresh: bool) -> None:
        masks = []
        for path, module in model.named_modules():
            for hook in forward_pre_hooks(module).values():
                if isinstance(hook, BasePruningMethod):
                    masks.append(f"{path}.{pruned_name(hook)}_mask".removeprefix("."))
                    if refresh:
                        hook(module, ())
        self._writes = BufferWrites(model, masks)

    def check(self) -> None:
        """Warn if the script has pruned since."""
        if changed := self._writes.take():
            notice(PRUNED_ON_ENTRY.format(changed[0]))
