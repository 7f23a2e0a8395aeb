"""Fully sharded data parallelism (Rajbhandari et al. 2020, ZeRO stage 3) on PyTorch's `fully_shard`."""
