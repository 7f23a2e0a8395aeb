"""A Lightning strategy that trains on paceline's workers. See docs/guides/libraries.md."""

import dataclasses
from importlib.util import find_spec

from paceline.integrations.workers import lightning_package
from paceline.utils import libraries

_library = dataclasses.replace(
    libraries.LIGHTNING,
    name=lightning_package.partition(".")[0],
    required={
        owner.replace("lightning.pytorch", lightning_package): names
        for owner, names in libraries.LIGHTNING.required.items()
    },
)

if not find_spec(_library.name):
    raise ModuleNotFoundError("Lightning is needed: pip install '.[lightning]' in paceline's clone")

with libraries.checked(_library):
    from paceline.integrations.lightning.strategy import LockstepCallback, PacelineStrategy

__all__ = ["LockstepCallback", "PacelineStrategy"]
