"""A Lightning strategy that trains on paceline's workers. See docs/guides/lightning.md."""

from importlib.util import find_spec

from paceline import libraries

if not find_spec("lightning"):
    raise ModuleNotFoundError("Lightning is needed: pip install '.[lightning]' in paceline's clone")

with libraries.checked(libraries.LIGHTNING):
    from paceline.integrations.lightning.strategy import LockstepCallback, PacelineStrategy

__all__ = ["LockstepCallback", "PacelineStrategy"]
