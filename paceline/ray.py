"""Run a train function on a Ray cluster."""

from paceline.integrations.ray import launch

__all__ = ["launch"]
