"""Seeded schedules of whole runs that save, stop, fail and resume. The real protocols decide, on virtual time.

- `scenario`: the job and the faults that a seed stands for.
- `world`: starts the run, injects the faults, and resumes it until it has finished.
- `invariants`: what must hold at each checkpoint and at each exit.
- `launcher`, `server`, `worker`, `mirror`: the drivers of each role's state machines.
- `hub`, `machines`, `leader`, `machine_links`: the same for joined machines that form the only worker.
- `script`: the training loop, on top of the simulator's worker.
- `processes`, `folder`: the clock, the links and the disk.

`python -m tests.schedules --help` plays many seeds, or traces one.
"""
