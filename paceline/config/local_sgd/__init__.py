"""The settings of local SGD: the exchange interval, the outer optimizer and model fragments."""

from paceline.config.local_sgd.fragments import balanced
from paceline.config.local_sgd.interval import Every
from paceline.config.local_sgd.outer_optimizer import LONG, Outer, settings_after

__all__ = ["LONG", "Every", "Outer", "balanced", "settings_after"]
