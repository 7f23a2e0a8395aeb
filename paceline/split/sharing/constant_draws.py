"""Replace random draws by constants, so that trial passes over different rows can be compared."""

from collections.abc import Sequence
from typing import Any, Self

import torch
from torch.overrides import TorchFunctionMode

from paceline.model.passes import kernels
from paceline.utils.torch_private import schema_of

CONTINUOUS_DRAWS = frozenset({"rand", "rand_like", "randn", "randn_like", "uniform", "normal", "exponential"})

RECURRENT_LAYERS = frozenset({torch.lstm, torch.gru, torch.rnn_tanh, torch.rnn_relu})

DRAW = 0.75
"""The value of a continuous random number."""


class ConstantDraws(kernels.OperatorMode):
    """The base of a dispatch mode that runs each operator through `call`. Dropout then keeps every element.

    Attributes:
        is_random: Whether the pass would have drawn random numbers.
        is_repeatable: False after a random draw that no constant can replace, such as a permutation.
    """

    def __init__(self) -> None:
        super().__init__()
        self.is_random = False
        self.is_repeatable = True
        self._recurrent = _WithoutRecurrentDropout()

    def __enter__(self) -> Self:
        self._recurrent.__enter__()
        super().__enter__()
        return self

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)
        self._recurrent.__exit__(*error)
        self.is_random |= self._recurrent.has_dropout

    def call(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any], scalar: float = DRAW) -> tuple[Any, bool]:
        """Return a repeatable result of an operator, and whether it is random. A single draw becomes `scalar`."""
        if kernels.is_higher_order(func):
            return func(*args, **kwargs), False
        name = kernels.operator_name(func)
        is_seeded = torch.Tag.nondeterministic_seeded in func.tags
        if not (is_seeded or "attention" in name):  # The backward pass of attention repeats its dropout.
            return func(*args, **kwargs), False
        result, is_random = self._without_randomness(name, func, list(args), kwargs, is_seeded, scalar)
        self.is_random |= is_random
        return result, is_random

    def _without_randomness(
        self, name: str, func: Any, args: list[Any], kwargs: dict[str, Any], is_seeded: bool, scalar: float
    ) -> tuple[Any, bool]:
        if name == "_cudnn_init_dropout_state":  # It rejects a dropout of 0. Only TorchScript's RNNs get here.
            return func(*args, **kwargs), True
        for index, argument in enumerate(schema_of(func).arguments):
            if argument.name in ("dropout_p", "dropout") or (name, argument.name) == ("native_dropout", "p"):
                is_random = index < len(args) and args[index] > 0
                if is_random:
                    args[index] = 0.0
                return func(*args, **kwargs), is_random
        result = func(*args, **kwargs)
        if not is_seeded:
            return result, False
        if name == "bernoulli":
            result.fill_(1)
        elif name in CONTINUOUS_DRAWS:
            result.fill_(scalar if result.ndim == 0 else DRAW)
        else:
            self.is_repeatable = False
        return result, True


class _WithoutRecurrentDropout(TorchFunctionMode):
    """Turns off an RNN's dropout before cuDNN seeds its own generator, which is too early for a dispatch mode."""

    has_dropout = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in RECURRENT_LAYERS and not kwargs:
            index = 5 if isinstance(args[3], bool) else 6  # A packed sequence has one more argument.
            layers, dropout, is_training = args[index - 1 : index + 2]
            self.has_dropout |= layers > 1 and dropout > 0 and is_training
            args = (*args[:index], 0.0, *args[index + 1 :])
        return func(*args, **(kwargs or {}))
