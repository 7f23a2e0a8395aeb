"""Differential privacy: accounting, clipping, secret noise, and DP-SGD with Opacus."""

from paceline.federated.privacy.accounting import epsilon

__all__ = ["epsilon"]
