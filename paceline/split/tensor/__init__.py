"""Tensor parallelism: split the weight matrices inside each block (Shoeybi et al. 2019, Megatron-LM).

Read `apply.py`, then `plan.py`, `splitting.py` and `verification.py`, which choose, apply and test the split.
"""

from paceline.split.tensor.apply import apply_tensor_parallel
from paceline.split.tensor.layers import TensorSplit

__all__ = ["TensorSplit", "apply_tensor_parallel"]
