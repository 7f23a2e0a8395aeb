"""Carry bytes between processes.

1. `transport/` has the event loop, frames, authentication and TLS. `endpoints.py` opens a run's listeners.
2. `collectives/` has the schedules of all-reduce and gossip, as pure functions.
3. `link_probe.py` measures a link, and `emulation/` slows one down.
"""
