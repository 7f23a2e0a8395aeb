"""Restore the weights that `torch.nn.utils.prune` derives, when a worker enters a run in progress."""

from collections.abc import Mapping

from torch import Tensor, nn
from torch.nn.utils.prune import BasePruningMethod

from paceline.model.dirty_tracking import BufferWrites
from paceline.utils.log import notice
from paceline.utils.torch_private import forward_pre_hooks, pruned_name

PRUNED_ON_ENTRY = (
    "{} changed in this worker's first step, and may differ from the other workers', because prune ranks "
    "the weights of the last forward pass. Pass importance_scores=layer.weight_orig"
)


class PrunedWeights:
    """A component of the worker state, with the masked `weight` that each pruned layer has cached.

    A layer computes that attribute in each forward pass, and further pruning ranks it. It is therefore one update
    behind the weights, and cannot be derived from them.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._is_loaded = False
        self._mask_writes: BufferWrites | None = None

    def _pruned(self) -> dict[str, tuple[nn.Module, BasePruningMethod]]:
        """Return each pruned attribute's module and hook, by its path."""
        return {
            f"{path}.{pruned_name(hook)}".removeprefix("."): (module, hook)
            for path, module in self._model.named_modules()
            for hook in forward_pre_hooks(module).values()
            if isinstance(hook, BasePruningMethod)
        }

    def state_dict(self) -> dict[str, Tensor]:
        cached = {path: vars(module).get(pruned_name(hook)) for path, (module, hook) in self._pruned().items()}
        # A layer that this rank has never computed may have a stand-in.
        return {path: each.detach() for path, each in cached.items() if type(each) is Tensor and not each.is_meta}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        for path, (module, hook) in self._pruned().items():
            if path in state:
                setattr(module, pruned_name(hook), state[path])
        self._is_loaded = True

    def derive_unless_loaded(self, refresh: bool) -> None:
        """Approximate the attributes if the worker has entered without a checkpoint of them. Call `check` after that.

        Without `refresh`, they keep the initial weights. A split model would have to gather every layer for it.
        """
        if self._is_loaded:
            return
        pruned = self._pruned()
        for module, hook in pruned.values() if refresh else ():
            hook(module, ())
        self._mask_writes = BufferWrites(self._model, [f"{path}_mask" for path in pruned])

    def check(self) -> None:
        """Warn if the script has pruned by approximated attributes. Call this at each step."""
        if self._mask_writes is None:
            return
        if changed := self._mask_writes.take():
            notice(PRUNED_ON_ENTRY.format(changed[0]))
        self._mask_writes = None
