"""Baselines. Each starts once and runs one timed repetition per request, interleaved with paceline. Each uses its plain
interface as efficiently as possible, and setup choices favour the baseline."""

from benchmarks.peers.actors import RayActors
from benchmarks.peers.bare import BareCopy, BareSocket
from benchmarks.peers.gloo import GlooDDP
from benchmarks.peers.rpc import Rpc

__all__ = ["BareCopy", "BareSocket", "GlooDDP", "RayActors", "Rpc"]
