"""Consistency policies (`when`): when gradients become an update. `core.py` explains how to add one."""

from paceline.policies.asp import ASP
from paceline.policies.bsp import BSP
from paceline.policies.core import REGISTRY, Policy, find, settings
from paceline.policies.quorum import Quorum
from paceline.policies.ssp import SSP

__all__ = ["ASP", "BSP", "REGISTRY", "SSP", "Policy", "Quorum", "find", "settings"]
