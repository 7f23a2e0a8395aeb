"""Let one machine run a library's own forward and backward pass, while the other machines skip that batch.

This is the usual step under Trainer and Lightning. It relies on an earlier step in which `passes.py` has seen that
such a pass leaves nothing behind but its gradients. Both give the same bits, so any step may take either path.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Hashable, Iterator
from typing import Any

import numpy as np
import torch
from torch import nn

from paceline.log import notice
from paceline.model.random_states import numpy_state
from paceline.parallel.sharing import micro_batches, randomness
from paceline.parallel.sharing.shared_model import SharedModel
from paceline.parallel.sharing.snapshots import Effects, Snapshot
from paceline.parallel.turns.rotation import Rotation, size_of
from paceline.parallel.whole.scope import using_shards

LATE_EFFECTS = (
    "a {} pass has begun to change the model's attributes or buffers, after other machines had continued without that "
    "change, so this step may differ from one process. Use --workers 1 if it matters"
)


class CarefulBatch:
    """What the careful path has seen of one batch of a library's loop.

    Attributes:
        has_drawn: Whether its pass has drawn from PyTorch's generators.
        has_obstacle: Whether skipping such a batch might change the result, if only in its last bits.
    """

    def __init__(self, modules: list[nn.Module], size: int, device: torch.device) -> None:
        self.has_drawn = self.has_obstacle = False
        self._size = size
        self._device = device
        self._modules = modules
        self._modes = self._read_modes()
        self._passes = self._backward_passes = 0
        self.remember_generators()

    @property
    def is_plain(self) -> bool:
        """Whether the batch was one forward and one backward pass, and nothing else."""
        return self._passes == 1 and self._backward_passes == 1 and not self.has_obstacle

    def remember_generators(self) -> None:
        self._generators = self._read_generators()

    def on_forward(self, size: int) -> None:
        """Noise from outside the model must stay that of one process, and the rotation must see the same size."""
        self.has_obstacle |= size != self._size or self._read_generators() != self._generators
        # The library may undo a callback's eval() in every step, which two snapshots between steps would not show.
        self.has_obstacle |= self._read_modes() != self._modes

    def on_report(self, has_effects: bool, has_drawn: bool) -> None:
        self._passes += 1
        self.has_obstacle |= has_effects
        self.has_drawn = has_drawn

    def on_backward(self, has_common_gradients: bool) -> None:
        """Gradients from outside the pass would be added in another order."""
        self._backward_passes += 1
        self.has_obstacle |= has_common_gradients or self._read_generators() != self._generators

    def _read_modes(self) -> list[bool]:
        return [each.training for each in self._modules]

    def _read_generators(self) -> object:
        return randomness.fingerprint(self._device), python_random_states()


class BlackBox:
    """Decides for each step whether machines may skip each other's batches. Its methods are collective.

    They may if the model is as it was before the previous step. The script's callbacks may change it at any step, so
    each machine compares it with a snapshot before the step, and again after its own last pass.

    Attributes:
        watched: By signature, this step's batches that have taken the careful path.
        careful: The library's current batch, if it takes that path.
    """

    def __init__(self, shared: SharedModel, rotation: Rotation) -> None:
        self.shared = shared
        self.rotation = rotation
        self.watched: dict[Hashable, list[CarefulBatch]] = {}
        self.careful: CarefulBatch | None = None
        self._draws: dict[Hashable, bool] = {}
        """The signatures whose batches this step may skip, and whether their passes draw random numbers."""
        self._modules = list(shared.interceptor.modules)
        self._snapshot: Snapshot | None = None
        self._weight_stamps: list[Any] = []
        self._has_late_effects = False

    def take(self, batch: Any) -> LibraryPass | None:
        """Assign the pass over a batch to one machine. Return None if every machine must run the library's code."""
        if not self.rotation.taken:
            with self.shared.gradients.overhead(), using_shards():
                self._begin_step()
        signature = micro_batches.signature(batch)
        if signature not in self._draws:
            self.careful = CarefulBatch(self._modules, size_of(batch), self.shared.mesh.device)
            self.watched.setdefault(signature, []).append(self.careful)
            return None
        self.careful = None
        return LibraryPass(self, size_of(batch), self._draws[signature])

    def _begin_step(self) -> None:
        shared = self.shared
        shared.gradients.before_forward()
        if self._snapshot is None or self._snapshot.effects()[0] != Effects.NONE:
            self._snapshot = shared.snapshots.current(shared.model)
            is_unchanged = False
        else:
            is_unchanged = True
        for signature, batches in self.watched.items():
            if all(each.is_plain and each.has_drawn == batches[0].has_drawn for each in batches):
                self._draws[signature] = batches[0].has_drawn
        self.watched.clear()
        # The leader decides, so that no machine waits for an answer.
        is_unchanged = shared.mesh.broadcast(is_unchanged, name="the start of a step")
        if not is_unchanged or self._has_late_effects or not shared.gradients.can_wait:
            self._draws.clear()
        self._weight_stamps = self._snapshot.weight_stamps() if self._draws else []

    def has_changed(self) -> bool:
        """Return whether this machine's passes have changed the model since the step began."""
        assert self._snapshot is not None
        with self.shared.gradients.overhead(), using_shards():
            return not self._snapshot.is_current or self._snapshot.weight_stamps() != self._weight_stamps

    def on_late_effects(self) -> None:
        """Warn, and let all later steps take the careful path."""
        notice(LATE_EFFECTS.format("training"))
        self._has_late_effects = True


class LibraryPass:
    """One batch of a library's loop. Its owner computes it inside `computing`, and then all machines call `finish`.

    Attributes:
        is_mine: Whether this machine is the owner.
        scope: Is closed when the pass ends.
    """

    def __init__(self, box: BlackBox, size: int, draws: bool) -> None:
        self.scope = contextlib.ExitStack()
        self._box = box
        self._shared = box.shared
        self._size = size
        self._draws = draws
        self._owner = box.rotation.take(size)
        self._has_effects = False
        self.is_mine = self._owner == box.shared.mesh.rank
        self._passes_left = box.shared.gradients.passes_left - 1
        self._is_owners_last = not box.rotation.has_more(self._owner, self._passes_left)

    @contextlib.contextmanager
    def computing(self, has_backward: bool = True, spared_s: float = 0.0) -> Iterator[None]:
        """Surround the library's code. The model shows its real parameters, and its calls are not intercepted.

        Args:
            has_backward: False if the backward pass follows in a block of its own.
            spared_s: Work that one process would do in this block. It counts in the estimate of that one's speed.
        """
        shared = self._shared
        gradients = shared.gradients
        gradients.drain()
        sends_early = self._is_owners_last and self._passes_left >= 0
        before = python_random_states()
        with (
            shared.mesh.sharing_exceptions("a training pass", is_own_work=True),
            gradients.computing(sends_early) if has_backward else gradients.timed(),
            using_shards(),
            shared.interceptor.computing(),
            randomness.undone_draws(shared.mesh.device) as has_drawn,
            gradients.undisturbed(self._size if has_backward else 0),
        ):
            yield
        gradients.undisturbed_s += spared_s
        self._has_effects |= (has_drawn() and not self._draws) or python_random_states() != before

    def finish(self, result: Any = None) -> Callable[[], Any]:
        """Count the pass, and send the owner's small `result`, such as its loss, behind its gradients.

        Returns:
            A function that returns that result on every machine. It does not wait once the gradients are summed.
        """
        shared = self._shared
        self.scope.close()
        shared.gradients.count_pass()
        if self._draws:
            randomness.skip_ahead(shared.mesh.device, shared.steps(), self._box.rotation.taken)
        if not self.is_mine:
            return shared.deliveries.expect(self._owner, self._accept).result
        message = result, self._has_effects or (self._is_owners_last and self._box.has_changed())
        shared.deliveries.send(message)
        self._accept(message)
        return lambda: result

    def _accept(self, message: tuple[Any, bool]) -> Any:
        result, has_effects = message
        if has_effects:
            self._box.on_late_effects()
        return result


def python_random_states() -> object:
    """Return a value that changes with every draw from `random` or from NumPy's global generator."""
    return random.getstate(), numpy_state(np.random.get_state())
