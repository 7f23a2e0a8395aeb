"""Run a federation's real server and site logic on virtual time, without a process for each client."""

from paceline.federated.simulation.api import SimulatedRun, simulate
from paceline.federated.simulation.options import Options
from paceline.utils import posix as posix  # It raises on Windows, before any other import can fail.

__all__ = ["Options", "SimulatedRun", "simulate"]
