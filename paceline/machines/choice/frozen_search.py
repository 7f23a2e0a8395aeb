"""Find the frozen modules that an unmodified program calls in its loop, although it has never prepared them.

Global forward hooks time the script's calls of modules in two early steps. The machines then compare what they have
seen. A module is found if all of them have called it at the same place in both steps, with equal weights.
"""

import contextlib
import os
import threading
from collections import defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import nn

from paceline.model import trees
from paceline.model.passes.model_state import is_plain
from paceline.model.passes.trials import read_clock
from paceline.split.meetings import place_of
from paceline.split.sharing.call_watch import fingerprint_weights, removes_padding
from paceline.split.sharing.shared_model import SharedModel
from paceline.split.whole.scope import using_shards
from paceline.utils.torch_private import global_forward_hooks_with_kwargs, has_compiled, is_in_backward

WATCHED_STEPS = 2
"""They follow the first step, which may compile kernels, and which shows whether the program uses `torch.compile`."""

MIN_SHARE = 0.05
MIN_STEP_S = 0.005
"""The calls at one place must take the leader this share of each watched step, and this long."""


class _Site(NamedTuple):
    module: nn.Module
    place: str


class _OpenCall(NamedTuple):
    site: _Site
    began_s: float


class FrozenSearch:
    """All machines call `after_step` together, and `close` at the end of the run.

    Args:
        on_found: Gets each module with the places of its calls, in the same order on all machines.

    Attributes:
        is_over: Whether nothing more will be found.
    """

    def __init__(self, shared: SharedModel, on_found: Callable[[nn.Module, set[str]], None]) -> None:
        self.is_over = False
        self._shared = shared
        self._mesh = shared.link_mesh
        self._on_found = on_found
        self._thread = os.getpid(), threading.get_ident()
        self._hooks = contextlib.ExitStack()
        self._steps = 0
        self._trained: set[int] = set()
        self._open: _OpenCall | None = None
        self._times_s = defaultdict[_Site, float](float)
        """The time at each site in this step."""
        self._step_began_s = 0.0
        self._is_costly: dict[_Site, bool] = {}
        """For the sites of all watched steps so far, whether they have taken their share of each."""
        self._unsuitable: set[_Site] = set()

    def after_step(self) -> None:
        """Start watching, note the step's calls, or compare them with the other machines'."""
        if self.is_over:
            return
        if self._mesh.size == 1:
            self.close()
            return
        self._steps += 1
        if self._steps == 1:
            self._watch()
        else:
            self._end_watched_step()
        self._step_began_s = self._read_clock()
        if self._steps > WATCHED_STEPS:
            with self._shared.gradients.overhead():
                self._hand_over()
            self.close()

    def close(self) -> None:
        self.is_over = True
        self._hooks.close()
        self._times_s.clear()
        self._is_costly.clear()
        self._unsuitable.clear()

    def _read_clock(self) -> float:
        return read_clock(self._mesh.device) - self._shared.audit_budget.total_s

    # Watching ---------------------------------------------------------------------------------------------------------

    def _watch(self) -> None:
        if has_compiled():  # A global hook would make it compile everything again.
            return
        model = self._shared.model
        self._trained.update(map(id, model.parameters()))  # the script's objects
        with using_shards():
            self._trained.update(map(id, model.parameters()))
        hooks = torch.nn.modules.module
        self._hooks.enter_context(hooks.register_module_forward_pre_hook(self._before_call))
        handle = hooks.register_module_forward_hook(self._after_call, with_kwargs=True, always_call=True)
        self._hooks.callback(global_forward_hooks_with_kwargs.pop, handle.id, None)  # PyTorch leaves this behind.
        self._hooks.enter_context(handle)

    def _before_call(self, module: nn.Module, _args: Any) -> None:
        if torch.compiler.is_compiling() or (os.getpid(), threading.get_ident()) != self._thread:
            return
        interceptor = self._shared.interceptor
        if interceptor.handler is not None or is_in_backward():  # The call is a part of a shared one.
            return
        if self._open is not None:
            if module in interceptor.modules:  # The open call needs the prepared model, and perhaps all machines.
                self._unsuitable.add(self._open.site)
        elif module not in interceptor.modules and self._is_frozen(module):
            self._open = _OpenCall(_Site(module, place_of(type(module).__name__)), self._read_clock())

    def _is_frozen(self, module: nn.Module) -> bool:
        """A module that contains the prepared model is not, but a teacher beside that model may be."""
        weights = list(module.parameters())
        if not weights or isinstance(module, torch.jit.ScriptModule) or not self._trained.isdisjoint(map(id, weights)):
            return False
        if removes_padding(module):
            return False
        has_gradients = torch.is_grad_enabled() and any(each.requires_grad for each in weights)
        return not has_gradients and all(map(is_plain, weights))

    def _after_call(self, module: nn.Module, *inputs_and_output: Any) -> None:
        if torch.compiler.is_compiling() or self._open is None or module is not self._open.site.module:
            return
        site, began_s = self._open
        self._open = None
        self._times_s[site] += self._read_clock() - began_s
        if trees.differentiable(inputs_and_output[-1]):  # A gradient passes through it, as in a perceptual loss.
            self._unsuitable.add(site)

    def _end_watched_step(self) -> None:
        needed_s = max(MIN_STEP_S, MIN_SHARE * (self._read_clock() - self._step_began_s))
        earlier = dict.fromkeys(self._times_s, True) if self._steps == 2 else self._is_costly
        self._is_costly = {
            site: was_costly and self._times_s[site] >= needed_s
            for site, was_costly in earlier.items()
            if site in self._times_s and site not in self._unsuitable
        }
        self._times_s.clear()

    # Comparing --------------------------------------------------------------------------------------------------------

    def _hand_over(self) -> None:
        """Pass on the sites that are costly on the leader, and that every machine has with the leader's weights."""
        sites = self._named_sites()
        costly = [name for name, site in sites.items() if self._is_costly[site]]
        wanted = self._mesh.broadcast(costly, name="the frozen modules of the loop")
        if not wanted:
            return
        own = {name: fingerprint_weights(sites[name].module) for name in wanted if name in sites}
        by_rank = self._mesh.all_gather("the weights of the frozen modules", own)
        places = defaultdict[nn.Module, set[str]](set)
        for name in wanted:
            if all(each.get(name) == by_rank[0][name] for each in by_rank):
                places[sites[name].module].add(sites[name].place)
        for module, own_places in places.items():
            self._on_found(module, own_places)

    def _named_sites(self) -> dict[str, _Site]:
        """Name the sites alike on all machines. One line may call several modules, such as two text encoders."""
        counts = defaultdict[str, int](int)
        named = {}
        for site in self._is_costly:
            counts[site.place] += 1
            named[f"{site.place} {counts[site.place]}"] = site
        return named
