"""Learn whether the calls of a module at one place in the script may be skipped, for `skipped_calls.py`.

They may once they have had no effects, their outputs have had the expected shapes, and another machine has announced
the same calls. Until then, every machine computes them.
"""

from collections.abc import Generator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from paceline.machines.turns.named_results import Announcement, Announcements, hash_of, key_of
from paceline.model import trees
from paceline.model.passes.script_code import is_script_class
from paceline.model.passes.trials import read_clock
from paceline.split.sharing.call_watch import CallWatch, fingerprint_weights, removes_padding
from paceline.split.sharing.calls import Call
from paceline.split.sharing.deliveries import EAGER_BYTES
from paceline.split.sharing.outputs import MAX_SHAPES, MIN_AGREEMENTS, ValueReads
from paceline.split.sharing.snapshots import Snapshot

LEARNING_STEPS = 3
"""Machines usually begin to skip a site's calls after so many steps."""

MAX_CALLS_PER_PASS = 4
"""A site with more calls between two training passes belongs to an evaluation or a generation."""

MIN_CALL_S = 0.005
MIN_GAIN = 5.0
"""A call must take so long, and so many times as long as finding its key."""

MAX_NEEDED_CALLS = 8
"""A machine stops skipping once it has had to make so many skipped calls in a row after all."""

MAX_WRONG_GUESSES = 4


class KeyedCall(NamedTuple):
    """A call's `key`, which covers all that its output depends on, and two of the hashes that it is made of.

    Attributes:
        shapes: Covers the arguments apart from the values of their tensors.
    """

    key: str
    shapes: str
    weights: str


class Form:
    """An output without its values.

    Attributes:
        layouts: For each of its distinct tensors, a meta tensor and the device.
        description: Is equal for equal forms.
    """

    def __init__(self, output: Any) -> None:
        tensors = self.distinct_tensors(output)
        indices = {id(each): index for index, each in enumerate(tensors)}
        with torch.inference_mode(False):
            self.layouts = [(torch.empty_like(each, device="meta"), each.device) for each in tensors]
        self._skeleton = trees.map_tensors(lambda each: indices[id(each)], output)
        self.description = repr((self._skeleton, [(each.shape, each.dtype, each.device) for each in tensors]))

    @staticmethod
    def distinct_tensors(output: Any) -> list[Tensor]:
        """An output may have one tensor in two places, such as the last hidden state."""
        return list({id(each): each for each in trees.tensors(output)}.values())

    @property
    def is_small(self) -> bool:
        """Whether all of its tensors are sent."""
        return all(like.nbytes <= EAGER_BYTES for like, _ in self.layouts)

    def filled(self, tensors: Sequence[Tensor]) -> Any:
        return trees.map_leaves(lambda index: None if index is None else tensors[index], self._skeleton)


class CallSite:
    """Call `begin` for each call, `observe` for those that this machine computes, `on_pass` and `end_step`.

    Attributes:
        is_costly: Whether skipping a call would save time. It is None until a warm call has been timed.
    """

    def __init__(self, module: nn.Module, place: str, announcements: Announcements) -> None:
        self.is_costly: bool | None = None
        self._module = module
        self._place = place
        self._announcements = announcements
        self._device = announcements.mesh.device
        self._is_ruled_out = False
        self._watch: CallWatch | None = None
        self._latest_step: int | None = None
        self._watched_steps = 0
        self._calls_since_pass = 0
        self._computed_calls = 0
        self._key_s = 0.0

        self._weights = ""
        self._layout: object = None
        self._has_changing_weights = False
        self._forms: dict[str, Form] = {}
        self._agreements = 0

        self._expected: list[tuple[Announcement, int | None]] = []
        """For each call of this step, its announcement, and its owner's machine number unless that is our own."""
        self._is_common = False
        """Whether another machine has ever announced one of these calls."""
        self._was_step_alike = False
        """Whether the previous step's calls were all announced by their owners, apart from this machine's own."""
        self._skipped_calls = 0
        self._needed_calls = 0
        self._needed_in_a_row = 0
        self._wrong_guesses = 0

    @property
    def snapshot(self) -> Snapshot:
        assert self._watch is not None
        return self._watch.snapshot

    @property
    def call_s(self) -> float:
        """The time of the latest call that this machine has computed."""
        assert self._watch is not None
        return self._watch.call_s

    @property
    def is_unchanged(self) -> bool:
        """Whether the module is as it was at the latest call."""
        return self.snapshot.is_current and fingerprint_weights(self._module) == self._weights

    @property
    def is_learning(self) -> bool:
        return self._watched_steps < LEARNING_STEPS

    @property
    def is_worth_skipping(self) -> bool:
        return self._was_step_alike and self._needed_in_a_row < MAX_NEEDED_CALLS

    @property
    def is_worth_guessing(self) -> bool:
        return self._wrong_guesses < MAX_WRONG_GUESSES

    # Before a call ----------------------------------------------------------------------------------------------------

    def begin(self, call: Call) -> KeyedCall | None:
        """Return the call's key, or None if no machine will skip it."""
        step = self._announcements.steps
        self._calls_since_pass += 1
        self._is_ruled_out |= self._calls_since_pass > MAX_CALLS_PER_PASS and not self._is_common
        if self._watch is None and not self._is_ruled_out and self._latest_step == step - 1:
            self._watch = CallWatch(self._module, self._device)  # Only the calls of consecutive steps are worth it.
        self._latest_step = step
        watch = self._watch
        if watch is None or self._is_ruled_out or self._calls_since_pass > MAX_CALLS_PER_PASS:
            return None
        began_s = read_clock(self._device)
        changes = watch.changes
        watch.before_call()
        if watch.changes != changes:
            self._forms.clear()
        if watch.has_given_up or not watch.snapshot.shows_all_inputs:
            self._is_ruled_out = True
            return None
        self._read_weights()
        keyed = self.identify(call)
        self._key_s = read_clock(self._device) - began_s
        return keyed

    def identify(self, call: Call) -> KeyedCall | None:
        """Return the key of a call in the state that `begin` has found, or None if an argument has none."""
        assert self._watch is not None
        inputs = key_of(call.arguments)
        if inputs is None:
            return None
        kind = self._device.type
        modes = torch.is_autocast_enabled(kind) and torch.get_autocast_dtype(kind), call.is_training
        shapes = hash_of(trees.map_tensors(lambda each: repr((each.shape, each.dtype)), call.arguments), modes)
        key = hash_of(self._place, self._watch.changes, self._weights, modes, inputs)
        return KeyedCall(key, shapes, self._weights)

    def _read_weights(self) -> None:
        weights = fingerprint_weights(self._module)
        layout = [(each.shape, each.dtype, each.device, each.requires_grad) for each in self._module.parameters()]
        if layout != self._layout:
            self._forms.clear()
        self._has_changing_weights |= self._weights not in ("", weights)
        self._weights = weights
        self._layout = layout

    def expect(self, key: str, owner: int) -> None:
        """Note a call, which the rank `owner` should announce before the step ends."""
        mesh = self._announcements.mesh
        self._expected.append((self._announcements.of(key), None if owner == mesh.rank else mesh.machines[owner]))

    def known_form(self, keyed: KeyedCall) -> Form | None:
        """Return the form of an earlier output for inputs of the same shapes."""
        return None if self._is_ruled_out else self._forms.get(keyed.shapes)

    def skippable_form(self, keyed: KeyedCall) -> Form | None:
        """Return the form of the call's output if machines may skip the call."""
        assert self._watch is not None
        form = self.known_form(keyed)
        if form is None or not (self._is_common and self._watch.is_quiet and self._agreements >= MIN_AGREEMENTS):
            return None
        # Once the weights have changed, a machine can get a skipped call's output only if that has been sent.
        return form if form.is_small or not self._has_changing_weights else None

    # Calls ------------------------------------------------------------------------------------------------------------

    def observe(self, keyed: KeyedCall, arguments: Any) -> Generator[Any, Any, tuple[Any, bool]]:
        """Make the call as the steps of a `Resumable`. Return its output, and whether it was like the earlier ones."""
        assert self._watch is not None
        reads = ValueReads() if not self._forms and self._may_branch_on_values() else None
        try:
            output, has_effects = yield from self._watch.observe(arguments, reads)
        except Exception:  # All machines must raise it, as when the script leaves out a bad batch.
            self._is_ruled_out = True
            raise
        self._computed_calls += 1
        if self._computed_calls == 2:
            self.is_costly = self._watch.call_s >= max(MIN_CALL_S, MIN_GAIN * self._key_s)

        is_usable = _can_stand_in_for(output, arguments, self._module) and not (reads is not None and reads.has_read)
        form = Form(output) if is_usable else None
        known = self._forms.get(keyed.shapes)
        is_as_expected = form is not None and (known is None or known.description == form.description)
        self._is_ruled_out |= not is_as_expected or self.is_costly is False
        self._is_ruled_out |= self._has_changing_weights and form is not None and not form.is_small
        self._agreements += known is not None
        if form is not None and len(self._forms) < MAX_SHAPES:
            self._forms[keyed.shapes] = form
        return output, is_as_expected and not has_effects

    def _may_branch_on_values(self) -> bool:
        """A library's model returns what its arguments and its configuration ask for, as in `Forecast`."""
        has_own_code = any(is_script_class(type(each)) for each in self._module.modules())
        return has_own_code and not removes_padding(self._module)

    def on_skipped(self) -> None:
        self._skipped_calls += 1

    def on_needed(self) -> None:
        """Note that this machine has had to make a skipped call."""
        self._needed_calls += 1

    def on_guess(self, was_right: bool) -> None:
        self._wrong_guesses = 0 if was_right else self._wrong_guesses + 1

    def on_pass(self) -> None:
        self._calls_since_pass = 0

    def end_step(self) -> None:
        """The others' announcements have left before their gradients, so they have arrived by now."""
        expected = self._expected
        self._expected = []
        self._watched_steps += bool(expected)
        if expected and not self._is_common and not self._is_ruled_out:
            self._read_weights()  # The script may move the module to the CPU after each call.
        self._is_common |= any(announcement.senders for announcement, _ in expected)
        self._was_step_alike = bool(expected) and all(owner in (None, *each.senders) for each, owner in expected)
        if self._skipped_calls:
            has_saved_work = self._needed_calls < self._skipped_calls
            self._needed_in_a_row = 0 if has_saved_work else self._needed_in_a_row + self._skipped_calls
        self._skipped_calls = 0
        self._needed_calls = 0


def _can_stand_in_for(output: Any, arguments: Any, module: nn.Module) -> bool:
    """Return whether new lazy tensors would behave like this output. They would not share memory with anything."""
    leaves = [each for each in trees.leaves(output) if each is not None]
    if not leaves or not all(type(each) is Tensor for each in leaves):
        return False
    tensors = Form.distinct_tensors(output)
    if any(each.layout is not torch.strided or each.is_nested or each.is_quantized for each in tensors):
        return False
    others = trees.dense_tensors([arguments, list(module.parameters()), list(module.buffers())])
    addresses = {each.untyped_storage().data_ptr() for each in tensors}
    is_own_memory = addresses.isdisjoint(each.untyped_storage().data_ptr() for each in others)
    return is_own_memory and len(addresses) == len(tensors) and not trees.differentiable(tensors)
