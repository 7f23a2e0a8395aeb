"""Settings for a sparse table's initialization, row optimizer and eviction. This module does not import PyTorch."""

from msgspec import Struct, field


class SGD(Struct, frozen=True, tag="SGD"):
    """Plain SGD on the rows that received gradients.

    Args:
        lr: The learning rate.
    """

    lr: float = 0.1


class Adagrad(Struct, frozen=True, tag="Adagrad"):
    """Adagrad, like `torch.optim.Adagrad` with sparse gradients (Duchi et al. 2011).

    Args:
        lr: The learning rate.
        eps: Added to the denominator.
        initial: The initial value of the accumulators.
    """

    lr: float = 0.1
    eps: float = 1e-10
    initial: float = 0.0


class RowAdagrad(Struct, frozen=True, tag="RowAdagrad"):
    """Row-wise Adagrad, with one accumulator per row instead of per element (Naumov et al. 2019, arXiv 1906.00091).

    The update is `s += mean(g^2)`, `w -= lr * g / (sqrt(s) + eps)`.

    Args:
        lr: The learning rate.
        eps: Added to the denominator.
        initial: The initial value of the accumulators.
    """

    lr: float = 0.1
    eps: float = 1e-10
    initial: float = 0.0


class Adam(Struct, frozen=True, tag="Adam"):
    """Lazy Adam, like `torch.optim.SparseAdam` but with a step count per row (Kingma and Ba 2015, arXiv 1412.6980).

    Args:
        lr: The learning rate.
        beta1: The decay of the first moment.
        beta2: The decay of the second moment.
        eps: Added to the denominator.
    """

    lr: float = 0.001
    beta1: float = 0.9
    beta2: float = 0.999
    eps: float = 1e-8


class FTRL(Struct, frozen=True, tag="FTRL"):
    """FTRL-Proximal (McMahan et al. 2013, "Ad click prediction", algorithm 1).

    Args:
        lr: The learning rate. Changing it affects later steps, but not the current weights.
        beta: Smooths the per-element learning rate.
        l1: The L1 regularization strength.
        l2: The L2 regularization strength.
    """

    lr: float = 0.1
    beta: float = 1.0
    l1: float = 0.0
    l2: float = 0.0


RowRule = SGD | Adagrad | RowAdagrad | Adam | FTRL


class Evict(Struct, frozen=True):
    """When to drop rows from a table. An evicted row returns to its initial values.

    Args:
        after: Drop rows that have not changed for more than this many updates. 0 disables this.
        most: Keep at most this many rows per shard, dropping the least recently updated. 0 disables this.
    """

    after: int = 0
    most: int = 0


class TableSpec(Struct, frozen=True):
    """The settings of an `Embedding`, and its optimizer group. `rows = 0` accepts any 64-bit id."""

    name: str
    rows: int
    dim: int
    dtype: str = "float32"
    init: str = "normal"
    scale: float = 1.0
    seed: int = 0
    rule: RowRule = SGD()
    evict: Evict = Evict()
    optimizer_index: int = field(default=0, name="part")
