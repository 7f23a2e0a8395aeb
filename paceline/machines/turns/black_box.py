"""Let one machine run a library's own forward and backward pass, while the other machines skip that batch.

This is the usual step under Trainer and Lightning when machines take turns. Every machine holds the whole model, and
reads every batch. The library's integration offers each batch to `BlackBox.take`, which picks one of two paths:

- On the *careful path*, every machine runs the library's code. `passes.py` computes the model's call on one machine,
  gives the others its output and its *effects*, such as changed buffers, and records what it sees in a `CarefulBatch`.
- On the *black-box path*, only one machine, the *owner*, runs the library's code, inside a `LibraryPass`. That is
  faster, but it is right only for a pass that leaves nothing behind but its gradients.

A batch's *signature* is its keys, flags and types. The first step is careful. If all its batches of one signature leave
only gradients behind, later steps skip such batches. Both paths give the same bits, so any step may take either one.

The `SharedModel` holds what the machines share: `mesh` connects them, `gradients` sums their gradients at the end of
the step, and `deliveries` carries small messages. Outside `using_shards()`, modules show stand-ins for their weights.
"""

import contextlib
from collections.abc import Callable, Hashable, Iterator
from typing import Any

import torch
from torch import nn

from paceline.machines.turns.rotation import Rotation, size_of
from paceline.model.passes import micro_batches
from paceline.model.random_states import python_random_states
from paceline.protocol.findings import Precaution
from paceline.split.sharing import randomness
from paceline.split.sharing.shared_model import SharedModel
from paceline.split.sharing.snapshots import Effects, Snapshot
from paceline.split.whole.scope import using_shards

LATE_EFFECTS = "a {} pass has begun to have side effects, after other machines had continued without it"
LATE_EFFECTS_FIX = "change the model's attributes and buffers, or draw random numbers, in every pass or in the loop"


class CarefulBatch:
    """What the careful path has seen of one batch of a library's loop.

    It is created before the library's code runs. `passes.py` then calls `on_forward` before the model's call,
    `remember_generators` after it, `on_report` with what the computing machine has found, and `on_backward`.

    Attributes:
        has_drawn: Whether its pass has drawn from PyTorch's random generators, as dropout does.
        has_obstacle: Whether skipping such a batch might change the result, if only in its last bits.
    """

    def __init__(self, modules: list[nn.Module], size: int, device: torch.device) -> None:
        self.has_drawn = False
        self.has_obstacle = False
        self._size = size
        self._device = device
        self._modules = modules
        self._training_modes = self._read_training_modes()
        self._forward_passes = 0
        self._backward_passes = 0
        self.remember_generators()

    @property
    def is_plain(self) -> bool:
        """Whether the batch was one forward and one backward pass, and nothing else."""
        return self._forward_passes == 1 and self._backward_passes == 1 and not self.has_obstacle

    def remember_generators(self) -> None:
        """Note the random states. If the next check finds others, code outside the model has drawn numbers."""
        self._generators = self._read_generators()

    def on_forward(self, size: int) -> None:
        """Check what the library's code has done before a forward pass over inputs of this `size`."""
        # The owner of a pass depends on its size. The careful path measures the model's inputs and the black-box path
        # the batch, and both must name the same owner.
        if size != self._size:
            self.has_obstacle = True
        # Noise from outside the model must stay that of one process, so every machine must draw it.
        if self._have_generators_changed():
            self.has_obstacle = True
        # A callback may call eval() on a module in every step, and the library's code train(). A machine that skips
        # that code would stay in eval mode.
        if self._read_training_modes() != self._training_modes:
            self.has_obstacle = True

    def on_report(self, has_effects: bool, has_drawn: bool) -> None:
        """Record the report of the machine that has computed a forward pass."""
        self._forward_passes += 1
        self.has_obstacle |= has_effects
        self.has_drawn = has_drawn

    def on_backward(self, has_common_gradients: bool) -> None:
        """Record a backward pass.

        Args:
            has_common_gradients: Whether every machine has computed gradients outside the pass, as for a penalty on
                the weights. The black-box path would add those in another order.
        """
        self._backward_passes += 1
        if has_common_gradients or self._have_generators_changed():
            self.has_obstacle = True

    def _read_training_modes(self) -> list[bool]:
        return [each.training for each in self._modules]

    def _read_generators(self) -> object:
        return randomness.fingerprint(self._device), python_random_states()

    def _have_generators_changed(self) -> bool:
        return self._read_generators() != self._generators


class BlackBox:
    """Decides which batches the machines may skip. Every machine must call `take` for every batch.

    What the careful path has seen holds only while the model stays as it is, apart from the optimizer's updates. The
    script's callbacks may change it at any step, so each machine compares it with a snapshot twice:

    - A change that `_begin_step` finds is harmless. The step takes the careful path.
    - A change that `has_changed` finds after a machine's last pass is a *late effect*. The other machines have already
      skipped that pass, so the run repeats the step, and skips no pass from then on.

    Attributes:
        rotation: Names the owner of each pass, and counts the passes of this step in `taken`.
        watched: By signature, this step's batches that have taken the careful path.
        careful: The library's current batch, if it takes that path.
    """

    def __init__(self, shared: SharedModel, rotation: Rotation) -> None:
        self.shared = shared
        self.rotation = rotation
        self.watched: dict[Hashable, list[CarefulBatch]] = {}
        self.careful: CarefulBatch | None = None
        self._skippable: dict[Hashable, bool] = {}
        """Maps each signature whose batches this step may skip to whether their passes draw random numbers."""
        self._modules = list(shared.interceptor.modules)
        self._snapshot: Snapshot | None = None
        """The model's attributes and buffers at the start of the step."""
        self._weight_stamps: list[Any] = []
        """The weights' version counters and similar marks at the start of the step. Every write changes them."""

    def take(self, batch: Any) -> LibraryPass | None:
        """Assign the pass over a batch to one machine. Return None if every machine must run the library's code."""
        is_first_of_step = self.rotation.taken == 0
        if is_first_of_step:
            with self.shared.gradients.overhead(), using_shards():
                self._begin_step()
        signature = micro_batches.signature(batch)
        if signature in self._skippable:
            self.careful = None
            return LibraryPass(self, size_of(batch), draws=self._skippable[signature])
        self.careful = CarefulBatch(self._modules, size_of(batch), self.shared.mesh.device)
        self.watched.setdefault(signature, []).append(self.careful)
        return None

    def _begin_step(self) -> None:
        """Decide which signatures this step may skip."""
        shared = self.shared
        shared.gradients.before_forward()  # It lists the parameters, whose hooks `can_wait` looks at below.
        is_unchanged_here = self._is_as_in_snapshot()
        if not is_unchanged_here:
            self._snapshot = shared.snapshots.current(shared.model)
        self._learn_from_watched_batches()
        # Rank 0's finding counts for all machines, so that it need not wait for their answers.
        is_unchanged = shared.mesh.broadcast(is_unchanged_here, name="the start of a step")
        # A black-box step sums the machines' gradients only at its end. They cannot wait for that if, for example, the
        # script has gradient hooks, which must see each pass's gradient on every machine.
        is_allowed = Precaution.NO_SHORTCUTS not in shared.mesh.circumstances.precautions
        may_skip = is_unchanged and is_allowed and shared.gradients.can_wait
        if shared.pass_check.is_due() or not may_skip:
            self._skippable.clear()  # That includes what has just been learned.
        # The optimizer has written the weights since the snapshot, so their stamps are read anew in each step.
        assert self._snapshot is not None
        self._weight_stamps = self._snapshot.weight_stamps() if self._skippable else []

    def _is_as_in_snapshot(self) -> bool:
        """Return whether the model is as it was before the previous step, and has no hook that could hide a change."""
        if self._snapshot is None:
            return False
        effects, _ = self._snapshot.effects()
        return effects == Effects.NONE

    def _learn_from_watched_batches(self) -> None:
        """Make a signature skippable if all of its batches in the previous step were plain."""
        for signature, batches in self.watched.items():
            # A machine that skips a pass must know in advance whether to move its random state on.
            has_drawn = batches[0].has_drawn
            if all(each.is_plain and each.has_drawn == has_drawn for each in batches):
                self._skippable[signature] = has_drawn
        self.watched.clear()

    def has_changed(self) -> bool:
        """Return whether this machine's passes have changed the model since the step began."""
        assert self._snapshot is not None
        with self.shared.gradients.overhead(), using_shards():
            return not self._snapshot.is_current or self._snapshot.weight_stamps() != self._weight_stamps

    def on_late_effects(self) -> None:
        """Raise CheckFailed, because a pass had effects after other machines had skipped it."""
        self.shared.mesh.on_wrong_step(LATE_EFFECTS.format("training"), LATE_EFFECTS_FIX, Precaution.NO_SHORTCUTS)


class LibraryPass:
    """One batch on the black-box path. Its owner computes it inside `computing`, and then all machines call `finish`.

    Args:
        box: The `BlackBox` that has accepted the batch.
        size: The batch's `size_of`.
        draws: Whether such a pass is known to draw from PyTorch's random generators.

    Attributes:
        is_mine: Whether this machine is the owner.
        scope: Holds the caller's context managers that must last as long as the pass. `finish` closes it.
    """

    def __init__(self, box: BlackBox, size: int, draws: bool) -> None:
        self.scope = contextlib.ExitStack()
        self._box = box
        self._shared = box.shared
        self._size = size
        self._draws = draws
        self._owner = box.rotation.take(size)
        self._has_unexpected_draws = False
        """Whether the owner has drawn random numbers that the machines cannot make up for in `finish`."""
        self.is_mine = self._owner == box.shared.mesh.rank
        self._passes_left = box.shared.gradients.passes_left - 1  # Only `finish` counts this pass there.
        """The passes that the step should have after this one. It is negative if the step is longer than expected."""
        self._is_owners_last = not box.rotation.has_more(self._owner, self._passes_left)
        """Whether the owner is not expected to compute another pass in this step."""

    @contextlib.contextmanager
    def computing(self, has_backward: bool = True, spared_s: float = 0.0) -> Iterator[None]:
        """Surround the library's code on the owner, so that the model runs as it does in one process.

        Args:
            has_backward: False if the backward pass follows in a second block, as under Lightning.
            spared_s: The time of work that the caller leaves out, and that one process would do in this block. It
                counts in the estimate of that one's speed.
        """
        shared = self._shared
        gradients = shared.gradients
        gradients.drain()  # The careful path may have queued earlier backward passes, whose gradients come first.
        # The owner's last backward pass sends each gradient as it arises, which hides the transfer behind the pass.
        is_step_as_expected = self._passes_left >= 0
        sends_early = self._is_owners_last and is_step_as_expected
        python_states = python_random_states()
        with (
            # The other machines are not in this block, so they must be told of an exception.
            shared.mesh.sharing_exceptions("a training pass", is_own_work=True),
            # This machine's gradients are collected apart from `.grad`, for the sum. A forward pass is only timed.
            gradients.computing(sends_early) if has_backward else gradients.timed(),
            # The modules show their real parameters instead of the stand-ins that the script sees.
            using_shards(),
            # The model's calls are not intercepted and shared a second time.
            shared.interceptor.computing(),
            # PyTorch's random state is rewound afterwards, so that it stays equal on all machines.
            randomness.undone_draws(shared.mesh.device) as has_drawn,
            # The time shows this machine's speed. A pass in two blocks counts its size only once.
            gradients.undisturbed(self._size if has_backward else 0),
        ):
            yield
        gradients.undisturbed_s += spared_s
        has_new_torch_draws = has_drawn() and not self._draws
        if has_new_torch_draws or python_random_states() != python_states:
            self._has_unexpected_draws = True

    def finish(self, result: Any = None) -> Callable[[], Any]:
        """Count the pass, and send the owner's small `result`, such as its loss, behind its gradients.

        The other machines pass no `result`.

        Returns:
            A function that returns that result on every machine. It does not wait once the gradients are summed.
        """
        shared = self._shared
        self.scope.close()
        shared.gradients.count_pass()
        if self._draws:
            # The owner's draws were rewound. All machines move on alike, so that the next pass gets other numbers.
            randomness.skip_ahead(shared.mesh.device, shared.steps(), self._box.rotation.taken)
        if not self.is_mine:
            delivery = shared.deliveries.expect(self._owner, self._accept)
            return delivery.result
        # Comparing the model with its snapshot waits for the device, so a machine does that once in a step.
        has_effects = self._has_unexpected_draws or (self._is_owners_last and self._box.has_changed())
        message = (result, has_effects)
        shared.deliveries.send(message)
        self._accept(message)
        return lambda: result

    def _accept(self, message: tuple[Any, bool]) -> Any:
        """Return the result in the owner's message. Every machine calls this, so all learn of the pass's effects."""
        result, has_effects = message
        if has_effects:
            self._box.on_late_effects()
        return result
