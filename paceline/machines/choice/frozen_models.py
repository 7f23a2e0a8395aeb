"""Share the calls of frozen models, of which every machine holds all weights.

Such a model comes from `worker.prepare_frozen`, or `frozen_search.py` has found it. The script has promised nothing
about a found one, so the machines check each of its calls before they divide it.
"""

import copy
import functools
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from paceline.errors import ModelError
from paceline.machines.choice.side_calls import SideCalls
from paceline.machines.divided.divided_batch import DividedBatch
from paceline.machines.turns.passes import PassesInTurn
from paceline.model import trees
from paceline.model.passes.blocks import has_forward
from paceline.model.passes.forward_wrapper import ForwardWrapper
from paceline.split.meetings import place_of
from paceline.split.sharing import randomness
from paceline.split.sharing.call_watch import CallWatch, fingerprint_weights
from paceline.split.sharing.lazy_tensor import with_values
from paceline.split.sharing.resumable import Resumable, Steps, run
from paceline.split.sharing.shared_model import Call, SharedModel, WayRunner
from paceline.split.whole.scope import using_shards

MIN_SHARE = 0.05
"""A method such as `encode` calls submodules. Those with this share of the weights are intercepted, at any depth."""


class FrozenModels:
    """All ranks add the same models, and make the same calls of those from `add`.

    Attributes:
        runner: That of the active way. With passes in turn, one machine computes each call whole.
        shares: By a module's name, the proportions of the machines' rows. Without any, every machine computes all.
        default_shares: Those of a module that has not been timed yet.
        divides_gradients: Whether a call may be divided although an input needs its gradient.
    """

    def __init__(self, shared: SharedModel, side_calls: SideCalls, seed: int) -> None:
        self.runner: WayRunner | None = None
        self.shares: Mapping[str, Sequence[float]] = {}
        self.default_shares: Sequence[float] = ()
        self.divides_gradients = False
        self._shared = shared
        self._side_calls = side_calls
        self._divided = DividedBatch(shared, seed, is_required=False)
        self._names: dict[nn.Module, str] = {}
        self._watches: dict[nn.Module, dict[str, CallWatch | None]] = {}
        """For each found module, the places at which all machines call it. A watch begins with its first use."""
        self._thread = os.getpid(), threading.get_ident()

    def __bool__(self) -> bool:
        return bool(self._names)

    def add(self, model: nn.Module) -> None:
        """Intercept the script's calls into a model. Raises ModelError if it has weights of the prepared one."""
        trained = set(self._shared.model.parameters())  # the script's objects
        with using_shards():
            trained.update(self._shared.model.parameters())
            if name := next((name for name, each in model.named_parameters() if each in trained), None):
                what = f"prepare_frozen() got a model whose parameter {name} is also in the prepared model"
                raise ModelError(what, "pass this model to only one of the two calls")
        prefix = self._new_name(model)
        children = set(model.children())
        total = _size(model)
        for path, module in model.named_modules():
            is_large = module in children or _size(module) >= MIN_SHARE * total
            is_patchable = has_forward(module) and not isinstance(module, torch.jit.ScriptModule)
            if is_large and is_patchable and module not in self._names:
                self._names[module] = f"{prefix}.{path}".removesuffix(".")
                _FrozenEntry(module, self)
            self._watches.pop(module, None)

    def add_found(self, module: nn.Module, places: set[str]) -> None:
        """Intercept the calls of a module that the script makes at these places."""
        if module not in self._names:
            self._names[module] = self._new_name(module)
            self._watches[module] = dict.fromkeys(places)
            _FrozenEntry(module, self)

    def _new_name(self, model: nn.Module) -> str:
        name = type(model).__name__
        is_taken = any(each.startswith(name) for each in self._names.values())
        return f"{name} {len(self._names)}" if is_taken else name

    def close(self) -> None:
        """Let the models run as they are, because they may outlive the run."""
        self._names.clear()
        self._watches.clear()

    def is_intercepting(self, module: nn.Module) -> bool:
        """A call inside a pass belongs to that pass, and one in a loader's thread or process to no step."""
        interceptor = self._shared.interceptor
        is_free = interceptor.handler is None and not interceptor.is_bypassed
        return is_free and module in self._names and (os.getpid(), threading.get_ident()) == self._thread

    @torch.compiler.disable
    @using_shards()
    def enter(self, module: nn.Module, forward: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
        """Return the output of a call, or a `Resumable` that leads to it."""
        call = Call(module, forward, args, kwargs)
        if module in self._watches:
            return self._start_found(call)
        return self._shared.start_call(self._start, call)

    def _start_found(self, call: Call) -> Any:
        """Compute the call on this machine, unless all machines turn out to make it alike."""
        module = call.module
        name = self._names[module]
        watches = self._watches[module]
        meetings = self._shared.link_mesh.meetings
        place = place_of(type(module).__name__)
        watch = watches.get(place)
        is_ruled_out = place not in watches or (watch is not None and watch.has_given_up)
        if is_ruled_out or call.is_in_backward or _needs_gradients(call):
            return Resumable(_as_it_is(call), call.forward)
        if not (self.shares.get(name, self.default_shares) and meetings.is_active):
            return self._side_calls.run(name, call, self._undivided, 1.0, is_frozen=True)
        if watch is None:
            watch = watches[place] = CallWatch(module, self._shared.mesh.device)
        return meetings.run_asking(f"a call of {name}", functools.partial(self._divide_if_alike, call, watch))

    def _divide_if_alike(self, call: Call, watch: CallWatch) -> Any:
        """The script may have changed the module on one machine only. `DividedBatch` compares the inputs."""
        mesh = self._shared.link_mesh
        if mesh.meetings.is_solo:
            return self._whole(call)
        watch.before_call()
        own = [watch.is_quiet, watch.changes, fingerprint_weights(call.module)]
        by_rank = mesh.all_gather("the state of a frozen module", own)
        if watch.is_quiet and all(each == own for each in by_rank):
            return self._shared.start_call(self._start, call)
        whole = functools.partial(self._whole, watch=watch)
        return self._side_calls.run(self._names[call.module], call, whole, 1.0, is_frozen=True)

    def _start(self, call: Call) -> Any:
        module = call.module
        name = self._names[module]
        shares = self.shares.get(name, self.default_shares)
        if call.is_recomputation or (call.is_training and any(each.requires_grad for each in module.parameters())):
            return self._whole(call)  # Nothing would add up the machines' terms of its weights' gradients.
        if not shares or (call.is_training and trees.differentiable(call.arguments) and not self.divides_gradients):
            return self._side_calls.run(name, call, self._undivided, 1.0, is_frozen=True)
        share = shares[self._shared.mesh.rank] / sum(shares)
        divide = functools.partial(self._divide, shares)
        return self._side_calls.run(name, call, divide, share, is_frozen=True)

    def _undivided(self, call: Call) -> Any:
        if isinstance(self.runner, PassesInTurn):
            return self.runner.skipped_calls.run(call, self._whole)
        return self._whole(call)

    def _whole(self, call: Call, watch: CallWatch | None = None) -> Resumable:
        """Queued backward passes can wait, because they do not use this model's weights."""

        def steps() -> Steps:
            with self._shared.interceptor.computing(), randomness.kept_in_step(self._shared.mesh.device):
                if watch is None:
                    return (yield call.arguments)
                output, _ = yield from watch.observe(call.arguments)
                return output

        return Resumable(steps(), call.forward)

    def _divide(self, shares: Sequence[float], call: Call) -> Any:
        """Fetch the whole output at once, as the prediction assumes."""
        self._shared.gradients.drain()
        self._divided.shares = shares
        result = self._divided.forward(call)
        with self._shared.deliveries.unreported():
            return result if isinstance(result, Resumable) else trees.map_tensors(with_values, result)


def _needs_gradients(call: Call) -> bool:
    return call.is_training and bool(trees.differentiable([call.arguments, list(call.module.parameters())]))


def _as_it_is(call: Call) -> Steps:
    return (yield call.arguments)


def _size(module: nn.Module) -> int:
    return sum(each.numel() for each in module.parameters())


class _FrozenEntry(ForwardWrapper):
    def __init__(self, module: nn.Module, models: FrozenModels) -> None:
        super().__init__(module)
        self._models = models

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if not self._models.is_intercepting(self.module):
            return self.__wrapped__(*args, **kwargs)
        return run(self._models.enter(self.module, self.__wrapped__, args, kwargs))

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return copy.deepcopy(self.__wrapped__, memo)
