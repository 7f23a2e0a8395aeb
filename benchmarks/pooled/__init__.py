"""Distant machines that form one worker, against one plain PyTorch process.

`workload` is the training script, and `runs` starts it as a plain process or with `paceline serve` and `paceline join`.
`speed` and `limits` yield the rows. Set POOLED_RUNS to a folder to keep the run folders and the logs in it.
"""
