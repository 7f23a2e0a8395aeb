"""Run a federation's real server and site logic on virtual time, without a process for each client."""

from paceline import posix as posix  # It raises on Windows, before any other import can fail.
from paceline.federated.simulation.api import SimulatedRun, simulate
from paceline.federated.simulation.options import Options

__all__ = ["Options", "SimulatedRun", "simulate"]
