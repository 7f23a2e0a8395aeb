"""Published GPU jobs, replayed at their own pace in one process, under DDP and under `paceline run`.

`jobs` has the published figures and the scenarios. `model` and `program` are the Trainer program, which never imports
paceline, and `ddp_hooks` compresses its gradients under DDP. `runs` starts it on emulated hosts, and `comparison` turns
the runs into the rows of the benchmarks `paced`, `paced_compressed`, `paced_ddp` and `paced_ssh`.
`python -m benchmarks.paced` runs one scenario, and prints the time of every step.
"""
