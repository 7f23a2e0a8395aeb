"""Simulate a run: the real coordinator and shard logic on virtual time, without a model, sockets or files."""

from paceline.simulate.faults import Event, Faults, Join, Kill, Pause
from paceline.simulate.simulation import Action, Simulation, from_folder, simulate

__all__ = ["Action", "Event", "Faults", "Join", "Kill", "Pause", "Simulation", "from_folder", "simulate"]
