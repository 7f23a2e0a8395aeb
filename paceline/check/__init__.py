"""`paceline check`: compare a few steps of a program with plain PyTorch, and with a resumed run.

A train function becomes the command that calls it, so every check runs a command several times.

1. `runner.py` orders the runs of each mode, and `runs.py` starts one. `joining.py` keeps a joined machine in them all.
   `local_torchrun.py` starts the plain runs of `ddp`.
2. `comparison.py` judges their `records.py`, and `report.py` writes the result.
3. `sandbox.py` protects the user's files inside the program, and `kept_files.py` from outside.
4. `program_side.py` prepares each process of the program. It starts a subclass of `recorder.py`:
   `plain_recorder.py` without paceline or with `ddp`, `shared_recorder.py` on machines, and `worker_recorder.py` on
   workers or a split model. All of them use `dropout.py` and `outside_effects.py`.
5. Workers also write a `trace.py` of their `batches.py` and gradients, which `reference.py` repeats in one process.
   Both read the model through `probe.py`. A process that trains alone gets the worker of `plain_worker.py`.
"""
