"""Simulate a run: the real coordinator and shard logic on virtual time, without a model, sockets or files."""

from paceline.simulate.faults import Event, Faults, Join, Kill, Pause
from paceline.simulate.simulation import Simulation, simulate

__all__ = ["Event", "Faults", "Join", "Kill", "Pause", "Simulation", "simulate"]
