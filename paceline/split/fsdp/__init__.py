"""Fully sharded data parallelism (Rajbhandari et al. 2020, ZeRO stage 3) on PyTorch's `fully_shard`.

Read `sharded_model.py`, then `block.py` and `outer.py` for the two kinds of parameters, then `collectives.py`.
"""
