"""A Lightning strategy that trains on paceline's workers. See docs/guides/lightning.md."""

from importlib.util import find_spec

if not find_spec("lightning"):
    raise ModuleNotFoundError("Lightning is needed: pip install '.[lightning]' in paceline's clone")

from paceline.integrations.lightning.strategy import LockstepCallback, PacelineStrategy

__all__ = ["LockstepCallback", "PacelineStrategy"]
