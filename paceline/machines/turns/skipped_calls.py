"""Leave a call that trains nothing, such as a frozen encoder's or a teacher's, to the owner of its pass.

The other machines *skip* it. They keep a copy of its inputs, and go on with lazy tensors of the expected shapes.
Usually only the pass's owner ever needs their values. If the script reads one elsewhere, that machine gets it from the
owner's announcement, or makes the call after all (`named_results.py`).

Nothing here is collective. Each machine decides by itself what it skips, from what `call_sites.py` has learned, and
a wrong guess about the owner only costs time.
"""

import contextlib
import functools
import logging
import weakref
from collections.abc import Callable, Generator
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from paceline.machines.turns.black_box import LATE_EFFECTS, LATE_EFFECTS_FIX
from paceline.machines.turns.call_sites import CallSite, Form, KeyedCall
from paceline.machines.turns.guesses import with_later_batch
from paceline.machines.turns.named_results import Announcements, CallState, NamedResult, hash_of
from paceline.machines.turns.rotation import Rotation
from paceline.model import trees
from paceline.protocol.findings import Precaution
from paceline.split.meetings import place_of
from paceline.split.sharing import randomness
from paceline.split.sharing.call_watch import fingerprint_weights
from paceline.split.sharing.lazy_tensor import LazyTensor
from paceline.split.sharing.resumable import Resumable, Steps
from paceline.split.sharing.shared_model import Call, SharedModel
from paceline.split.whole.scope import using_shards
from paceline.utils.torch_private import (
    ForceDispatchKeyGuard,
    are_functorch_transforms_active,
    excluded_dispatch_keys,
    included_dispatch_keys,
    top_saved_tensors_hooks,
)

logger = logging.getLogger(__name__)

OUTDATED = "the script reads a frozen model's output after it has changed that model, and this machine has skipped it"
OUTDATED_FIX = "use that output before you write to the model's weights or move it"

Whole = Callable[[Call], Resumable]
"""Computes a call on this machine."""


class _EarlyCall(NamedTuple):
    """A call on the inputs that this machine expects for its next pass."""

    key: str
    output: Any


class SkippedCalls:
    """Call `on_forward` and `on_backward` for each training pass, and `end_step` after the last.

    Args:
        waits_for_owner: Returns whether the script waits for each pass's owner before it gets to the next batch.
    """

    def __init__(self, shared: SharedModel, rotation: Rotation, waits_for_owner: Callable[[], bool]) -> None:
        self._shared = shared
        self._mesh = shared.link_mesh
        self._rotation = rotation
        self._waits_for_owner = waits_for_owner
        self._announcements = Announcements(self._mesh)
        self._is_allowed = Precaution.NO_SHORTCUTS not in self._mesh.circumstances.precautions
        self._sites: dict[tuple[nn.Module, str], CallSite] = {}
        self._early: dict[CallSite, _EarlyCall] = {}
        self._open_owner: int | None = None
        """The owner of a forward pass whose backward pass has yet to come."""
        self._calls = weakref.WeakSet[CallState]()
        self._previous_calls = weakref.WeakSet[CallState]()
        """The calls of this step and of the previous one, as long as the script has lazy results of them."""
        self._dispatch_keys = included_dispatch_keys(), excluded_dispatch_keys()
        """Those of ordinary code. A skipped call may be needed inside a tensor's operation."""

    def on_forward(self, owner: int) -> None:
        self._open_owner = owner
        for site in self._sites.values():
            site.on_pass()

    def on_backward(self) -> None:
        self._open_owner = None

    def end_step(self) -> None:
        """Learn from the step. A result that the script keeps for another step is computed, to free its inputs."""
        self._open_owner = None
        self._early.clear()
        self._announcements.end_step()
        with self._shared.gradients.overhead(), using_shards():
            for site in self._sites.values():
                site.end_step()
        for call in self._previous_calls:
            call.is_settled = call.can_compute()
            if call.is_settled and isinstance(call, _SkippedCall):
                call.compute()
        self._previous_calls = self._calls
        self._calls = weakref.WeakSet()

    def forget(self) -> None:
        """Start afresh, because another way takes over."""
        self._open_owner = None
        self._early.clear()
        self._sites.clear()

    def run(self, call: Call, whole: Whole) -> Any:
        """Return a `Resumable` that computes the call, or its lazy output if this machine skips it."""
        if not self._is_allowed or not _is_plain(call):
            return whole(call)
        name = call.module, place_of(type(call.module).__name__)
        site = self._sites.get(name) or self._sites.setdefault(name, CallSite(*name, self._announcements))
        with self._shared.gradients.overhead():
            keyed = site.begin(call)
        if keyed is None:
            return whole(call)
        owner = self._rotation.coming(1)[0] if self._open_owner is None else self._open_owner
        is_owner = owner == self._mesh.rank
        site.expect(keyed.key, owner)
        form = site.skippable_form(keyed)
        if is_owner or form is None or not site.is_worth_skipping:
            computed = whole(call)
            steps = self._compute(site, keyed, form, is_owner, computed.steps)
            return computed._replace(steps=steps)

        skipped = _SkippedCall(self._shared, site, keyed, call, self._dispatch_keys)
        output = self._lazy_output(keyed.key, form, skipped, skipped.tensor)
        site.on_skipped()
        self._shared.skipped_s += site.call_s
        guess = self._guess(site, call)
        if guess is None:
            return output
        return Resumable(self._compute_early(site, guess, output), call.forward)

    def _lazy_output(self, key: str, form: Form, state: CallState, tensor: Callable[[int], Tensor]) -> Any:
        self._calls.add(state)
        tensors = []
        for index, (like, device) in enumerate(form.layouts):
            result = NamedResult(self._announcements, hash_of(key, index), like, [state])
            tensors.append(LazyTensor(result.values(functools.partial(tensor, index), device), like, device))
        return form.filled(tensors)

    # Computing --------------------------------------------------------------------------------------------------------

    def _compute(self, site: CallSite, keyed: KeyedCall, form: Form | None, is_owner: bool, whole: Steps) -> Steps:
        """Make the call inside the steps of `whole`. If it has a `form`, other machines may have skipped it."""
        early = self._early.pop(site, None) if is_owner else None
        if early is not None:
            site.on_guess(was_right=early.key == keyed.key)
        if early is not None and early.key == keyed.key:
            output = early.output
        else:
            is_shared = site.is_learning or (is_owner and form is not None)
            with self._shared.gradients.around_shared_work() if is_shared else contextlib.nullcontext():
                output = yield from _around(whole, functools.partial(self._observe, site, keyed, form))
        known = form or site.known_form(keyed)
        if known is None or not site.is_costly:
            return output
        # This announces an owner's tensors, also to a machine that has begun to skip a step earlier than expected.
        self._announcements.send(keyed.key)
        lazy = self._lazy_output(keyed.key, known, CallState(is_owner), Form.distinct_tensors(output).__getitem__)
        # The script's arithmetic must find lazy tensors here too, so that all machines give its results the same keys.
        return output if form is None else lazy

    def _observe(self, site: CallSite, keyed: KeyedCall, form: Form | None, arguments: Any) -> Steps:
        mesh = self._mesh
        if form is None:
            arguments = _replacing_lazy(arguments, LazyTensor.local)
            output, _ = yield from site.observe(keyed, arguments)
            return output
        # `local` would take the keys from the script's tensors. The call is known not to write to them.
        arguments = _replacing_lazy(arguments, lambda each: each.held_here().clone())
        with mesh.sharing_exceptions("a call of a frozen model", is_own_work=True):
            output, is_as_before = yield from site.observe(keyed, arguments)
        if not is_as_before:
            mesh.on_wrong_step(LATE_EFFECTS.format("frozen model's"), LATE_EFFECTS_FIX, Precaution.NO_SHORTCUTS)
        return output

    # Computing early --------------------------------------------------------------------------------------------------

    def _guess(self, site: CallSite, call: Call) -> Call | None:
        """Return this site's call for this machine's next pass, if the script would otherwise wait before that.

        If the script reads each loss, or the machines meet to compare large batches, this machine gets to its own
        batch only after the owner's call and forward pass.
        """
        shared = self._shared
        if site in self._early or not (site.is_worth_guessing and self._waits_for_owner()):
            return None
        is_in_pass = self._open_owner is not None
        coming = self._rotation.coming(shared.gradients.passes_left - is_in_pass)
        if self._mesh.rank not in coming:
            return None
        with shared.gradients.overhead():
            arguments = with_later_batch(call.arguments, shared.preview, coming.index(self._mesh.rank) + is_in_pass)
        return None if arguments is None else Call(call.module, call.forward, *arguments)

    def _compute_early(self, site: CallSite, guess: Call, lazy_output: Any) -> Steps:
        """Nothing rests on the guess, because only a call with the same key gets its output."""
        shared = self._shared
        with using_shards(), shared.gradients.around_shared_work():
            keyed = site.identify(guess)
            if keyed is None or site.skippable_form(keyed) is None:
                return lazy_output
            try:
                with shared.interceptor.computing(), randomness.preserved(self._mesh.device):
                    output, is_as_before = yield from site.observe(keyed, guess.arguments)
            except Exception:  # If the guess was right, the real call raises it again.
                logger.debug("an early call of a frozen model has raised", exc_info=True)
                is_as_before = site.is_unchanged
            else:
                self._early[site] = _EarlyCall(keyed.key, output)
        if not is_as_before:
            self._mesh.on_wrong_step(LATE_EFFECTS.format("frozen model's"), LATE_EFFECTS_FIX, Precaution.NO_SHORTCUTS)
        return lazy_output


class _SkippedCall(CallState):
    """All that this machine needs to make a call later, as long as the module keeps its weights."""

    is_computed = False

    def __init__(self, shared: SharedModel, site: CallSite, keyed: KeyedCall, call: Call, dispatch_keys: Any) -> None:
        super().__init__(is_owned=False)
        device_type = shared.mesh.device.type
        self._shared = shared
        self._site = site
        self._module = call.module
        self._weights = keyed.weights
        self._snapshot = site.snapshot
        self._stamps = site.snapshot.other_stamps()
        self._function = call.forward
        self._arguments = trees.map_tensors(_Kept, call.arguments)
        self._autocast = device_type, torch.get_autocast_dtype(device_type), torch.is_autocast_enabled(device_type)
        self._dispatch_keys = dispatch_keys
        self._tensors: list[Tensor] | None = None

    def can_compute(self) -> bool:
        if self._tensors is not None:
            return True
        with self._as_ordinary_code():
            return fingerprint_weights(self._module) == self._weights and self._snapshot.other_stamps() == self._stamps

    def tensor(self, index: int) -> Tensor:
        return self.compute()[index]

    def compute(self) -> list[Tensor]:
        """Return the output's tensors. If they cannot be had, the run repeats its steps without shortcuts."""
        if self._tensors is not None:
            return self._tensors
        shared = self._shared
        if not self.can_compute():
            shared.mesh.on_wrong_step(OUTDATED, OUTDATED_FIX, Precaution.NO_SHORTCUTS)
        self._site.on_needed()
        shared.skipped_s -= self._site.call_s
        with self._as_ordinary_code():
            args, kwargs = trees.map_leaves(lambda each: each.read() if type(each) is _Kept else each, self._arguments)
            with (
                self._snapshot.replayed(),
                shared.interceptor.computing(),
                randomness.preserved(shared.mesh.device),
                torch.autocast(*self._autocast),
            ):
                self._tensors = Form.distinct_tensors(self._function(*args, **kwargs))
        self._arguments = None
        return self._tensors

    @contextlib.contextmanager
    def _as_ordinary_code(self) -> Generator[None]:
        with torch.inference_mode(False), ForceDispatchKeyGuard(*self._dispatch_keys), torch.no_grad(), using_shards():
            yield


class _Kept:
    """An input as it was at the call. The script may overwrite its tensor."""

    def __init__(self, tensor: Tensor) -> None:
        self.read: Callable[[], Tensor]
        if isinstance(tensor, LazyTensor):
            self.read = tensor.reader()
        else:
            copied = tensor.detach().clone()
            self.read = lambda: copied


def _is_plain(call: Call) -> bool:
    """Return whether a call builds no graph, and whether its output depends on nothing that a key would miss."""
    if call.is_in_backward or call.is_recomputation or call.fills_cache or are_functorch_transforms_active():
        return False
    is_checkpointed = top_saved_tensors_hooks(False) is not None
    return not (is_checkpointed or (call.is_training and trees.differentiable(call.arguments)))


def _replacing_lazy(arguments: Any, values_of: Callable[[LazyTensor], Tensor]) -> Any:
    """Without lazy tensors, the call gets the script's own containers."""
    if not any(isinstance(each, LazyTensor) for each in trees.tensors(arguments)):
        return arguments
    return trees.map_tensors(lambda each: values_of(each) if isinstance(each, LazyTensor) else each, arguments)


def _around(outer: Steps, inner: Callable[[Any], Steps]) -> Steps:
    """Run the `inner` steps in place of the one call that the `outer` steps make."""
    arguments = next(outer)
    try:
        output = yield from inner(arguments)
    except BaseException as error:
        outer.throw(error)
        raise
    with contextlib.suppress(StopIteration):
        outer.send(output)
    return output
