"""GPU jobs, replayed at their own pace in one process, under DDP and under `paceline run`.

`jobs` has the jobs' figures and the scenarios. `loops` has one training program for each kind of loop. They share
`workload` and `model`, and `ddp_hooks` compresses their gradients under DDP. `runs` starts a program on emulated hosts,
whose CPU time `cpu_time` samples. `comparison` turns the runs into the rows of the benchmarks `paced`, `paced_loops`,
`paced_compressed`, `paced_ddp` and `paced_ssh`.
`python -m benchmarks.paced` runs one scenario, and prints the time of every step.
"""
