"""Compute a forward pass again on every machine, because `torch.autograd.grad` needs its graph where the script is."""

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from paceline.errors import ModelError
from paceline.model import trees
from paceline.model.passes.micro_batches import versions_of
from paceline.split.sharing import randomness, script_graph
from paceline.split.sharing.delays import count_hooks
from paceline.split.sharing.shared_model import SharedModel
from paceline.split.sharing.snapshots import Snapshot
from paceline.split.whole.scope import using_shards


class Replay:
    """Create it just before the pass. It keeps the arguments without copying them, until `release`.

    The machine that has computed the pass replays it too, because `backward()` will need its own graph later.
    """

    def __init__(self, shared: SharedModel, function: Callable[..., Any], arguments: Any, snapshot: Snapshot) -> None:
        device = shared.mesh.device
        self._shared = shared
        self._snapshot = snapshot
        self._call: tuple[Callable[..., Any], Any, Any] | None = function, arguments, randomness.current_state(device)
        self._versions = versions_of(arguments)
        self._autocast = torch.get_autocast_dtype(device.type), torch.is_autocast_enabled(device.type)
        self._tensors: list[Tensor] | None = None
        self._has_hooks = False
        self._obstacle = ""

    def release(self, obstacle: str) -> None:
        """Drop the arguments. `obstacle` says why the pass cannot be replayed any more."""
        self._call = None
        self._tensors = None
        self._obstacle = obstacle

    def __call__(self, creates_graph: bool) -> list[Tensor]:
        """Return the tensors of the output. Raises ModelError if they would not be the same as before."""
        if self._tensors is None:
            hooks = count_hooks()
            tensors, is_same_everywhere = self._compute(lambda arguments: arguments)
            if not is_same_everywhere:
                raise _error("the machines' devices draw different random numbers in it")
            self._tensors = tensors
            self._has_hooks = count_hooks() != hooks
        if creates_graph:
            script_graph.check_two_graphs(self._tensors, (), self._shared.mesh, self._has_hooks)
        return self._tensors

    @property
    def has_autocast(self) -> bool:
        return self._autocast[1]

    def compute_here(self) -> list[Tensor]:
        """Repeat this machine's own pass on copies of its inputs. Raises ModelError if those have been overwritten."""
        return self._compute(functools.partial(trees.map_tensors, Tensor.clone))[0]

    def _compute(self, prepare: Callable[[Any], Any]) -> tuple[list[Tensor], bool]:
        """Return the tensors of the output, and whether every machine has drawn the same random numbers for them."""
        if self._call is None:
            raise _error(self._obstacle)
        shared = self._shared
        device = shared.mesh.device
        function, arguments, state = self._call
        if versions_of(arguments) != self._versions:
            raise _error("its input has been overwritten")
        args, kwargs = prepare(arguments)
        shared.gradients.drain()
        with (
            using_shards(),
            self._snapshot.replayed(),
            shared.interceptor.computing(),
            randomness.from_state(state, device) as is_same_everywhere,
            torch.enable_grad(),
            torch.autocast(device.type, *self._autocast),
        ):
            tensors = trees.tensors(function(*args, **kwargs))
        return tensors, is_same_everywhere()


def _error(reason: str) -> ModelError:
    what = f"torch.autograd.grad() needs a forward pass that another machine may have computed, and {reason}"
    return ModelError(what, "call backward() and read .grad, or use --workers 1")
