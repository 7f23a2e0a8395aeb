"""Run a federation's real server and site logic on virtual time, without a process for each client."""

from paceline.federated.simulation.api import SimulatedRun, simulate
from paceline.federated.simulation.options import Options

__all__ = ["Options", "SimulatedRun", "simulate"]
