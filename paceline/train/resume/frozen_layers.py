"""Record which layers are frozen, because an entering worker skips the epochs that froze or unfroze them."""

from collections.abc import Mapping

from torch import nn


class FrozenLayers:
    """One digit for each parameter's `requires_grad`, and one for each module's mode, which freezes batch norm."""

    def __init__(self, model: nn.Module) -> None:
        self._owners: dict[str, list[object]] = {"requires_grad": [*model.parameters()], "training": [*model.modules()]}

    def state_dict(self) -> dict[str, str]:
        return {
            flag: "".join(["1" if getattr(owner, flag) else "0" for owner in owners])
            for flag, owners in self._owners.items()
        }

    def load_state_dict(self, state: Mapping[str, str]) -> None:
        for flag, owners in self._owners.items():
            if len(owners) == len(state[flag]):  # a resumed script may add a module without weights
                for owner, digit in zip(owners, state[flag], strict=True):
                    setattr(owner, flag, digit == "1")
