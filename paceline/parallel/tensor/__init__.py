"""Tensor parallelism: split the weight matrices inside each block (Shoeybi et al. 2019, Megatron-LM)."""

from paceline.parallel.tensor.apply import apply_tensor_parallel
from paceline.parallel.tensor.layers import TensorSplit
from paceline.parallel.tensor.optimizers import allow_mixed_parameters

__all__ = ["TensorSplit", "allow_mixed_parameters", "apply_tensor_parallel"]
