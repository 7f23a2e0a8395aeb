"""Distant machines that form one worker, against one plain PyTorch process.

`workload` is the training script, and `tasks` has its arguments, models and data. `runs` starts it in plain processes,
under torchrun, or under `paceline run` or `paceline serve`. `whole_jobs`, `recipes` and `unmodified` yield the rows,
and `try_recipe` runs a changed recipe, or one side of it.

Set POOLED_RUNS to a folder to keep the run folders and the logs in it.
"""
