"""Read the objects given to `prepare` in the same way on the workers and in the reference process."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from paceline.model.optimizers.introspection import is_optimizer
from paceline.model.sparse.embedding import find_embeddings
from paceline.utils.torch_private import BatchNormBase, non_persistent_buffers


class Probe:
    """The prepared `model`, its `optimizers`, their `parameters` by name, and its sparse `tables`."""

    def __init__(self, things: Sequence[Any]) -> None:
        models = [each for each in things if isinstance(each, nn.Module)]
        self.model = models[0] if len(models) == 1 else nn.ModuleList(models)
        self.optimizers = [each for each in things if is_optimizer(each)]
        stepped = {id(p) for each in self.optimizers for group in each.param_groups for p in group["params"]}
        self.parameters = {name: p for name, p in self.model.named_parameters() if id(p) in stepped}
        self.tables = find_embeddings(self.model)
        self.batch_norms = {name: each for name, each in self.model.named_modules() if isinstance(each, BatchNormBase)}
        self._nodes: list[Any] = []

    def weights(self) -> dict[str, Tensor]:
        """Return the trained parameters and the persistent buffers."""
        found: dict[str, Tensor] = {name: p for name, p in self.parameters.items() if p.requires_grad}
        for prefix, module in self.model.named_modules():
            for name, buffer in module.named_buffers(prefix, recurse=False):
                if name.rpartition(".")[2] not in non_persistent_buffers(module):
                    found[name] = buffer
        return found

    def settings(self, optimizer: int) -> dict[str, float]:
        """Return an optimizer's numeric hyperparameters."""
        return {
            f"param_groups[{index}][{key!r}]": float(value)
            for index, group in enumerate(self.optimizers[optimizer].param_groups)
            for key, value in group.items()
            if isinstance(value, float) or (key == "lr" and value is not None)
        }

    def on_gradient(self, hook: Callable[[str, Tensor], Tensor], after: Callable[[str], None] = lambda _: None) -> None:
        """Pass each gradient through `hook` before it is added to `.grad`, and then call `after`."""

        def before(name: str, gradients: tuple[Tensor | None]) -> tuple[Tensor] | None:
            return None if gradients[0] is None else (hook(name, gradients[0]),)

        for name, parameter in self.parameters.items():
            if not nn.parameter.is_lazy(parameter) and (parameter.is_floating_point() or parameter.is_complex()):
                is_trained = parameter.requires_grad
                node = torch.autograd.graph.get_gradient_edge(parameter.requires_grad_()).node
                parameter.requires_grad_(is_trained)
                node.register_prehook(functools.partial(before, name))
                node.register_hook(lambda *_, name=name: after(name))
                self._nodes.append(node)  # A parameter holds its node only weakly.

    def neutralize(self) -> None:
        """Switch off batch statistics, so that an example's output does not depend on its batch."""
        for norm in self.batch_norms.values():
            norm.register_forward_pre_hook(lambda module, _: setattr(module, "training", False))
