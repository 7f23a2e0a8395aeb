"""Remember which kinds of calls are bodies, and revise that when an audit fails."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import time
from collections.abc import Hashable, Iterator, Sequence
from itertools import chain, compress
from operator import attrgetter

import torch
from torch import nn

from paceline.errors import ModelError
from paceline.log import notice
from paceline.model import batch_norm, trees
from paceline.model.tensor_hashes import digest_of
from paceline.parallel.blocks import all_modules
from paceline.parallel.divided import audits, rows, submodules
from paceline.parallel.divided.audits import Audits, Budget
from paceline.parallel.divided.division import Division, find_division, trial_parts
from paceline.parallel.link_mesh import LinkMesh
from paceline.parallel.model_state import is_plain
from paceline.parallel.sharing import huggingface, micro_batches
from paceline.parallel.sharing.micro_batches import Workload
from paceline.parallel.sharing.shared_model import SharedModel

CHEAP_BYTES = 1 << 20
"""A module's own loss is computed once on the whole batch, unless that would join a larger tensor."""

OWN_LOSS = "the model computes its own loss"

_hook_tables = attrgetter("_forward_hooks", "_forward_pre_hooks", "_backward_hooks")


class Site:
    """A call that may be a body.

    Args:
        caller: The module, or what identifies the loss function of `worker.backward`.
        is_inner: Whether the model makes the call, and not the script.

    Attributes:
        kind: Identifies the calls that take the same path through the module.
    """

    def __init__(
        self, module: nn.Module, caller: object, work: Workload, is_inner: bool = False, has_micro_batches: bool = False
    ) -> None:
        self.module = module
        self.work = work
        self.is_inner = is_inner
        self.has_micro_batches = has_micro_batches
        self.has_gradients = torch.is_grad_enabled()
        self._caller = caller

    @functools.cached_property
    def modules(self) -> list[nn.Module]:
        """The called module, and then all modules inside it."""
        return all_modules(self.module)

    @functools.cached_property
    def kind(self) -> Hashable:
        flags = self.is_inner, self.has_gradients, self.has_micro_batches
        return self._caller, flags, micro_batches.signature(self.work.batch), self._module_settings

    def reuse_walk(self, other: Site) -> None:
        """Take what `other` has found in the same modules. None of the script's code may have run since."""
        self.modules = other.modules
        self._module_settings = other._module_settings

    @functools.cached_property
    def _module_settings(self) -> Hashable:
        modes = bytes(map(attrgetter("training"), self.modules))
        tables = list(chain.from_iterable(map(_hook_tables, self.modules[1:])))
        # Some libraries add another copy of one hook in every step.
        hooks = frozenset(
            (index, getattr(hook, "__code__", type(hook)))
            for index in compress(range(len(tables)), tables)
            for hook in tables[index].values()
        )
        return modes, hooks, huggingface.configured_outputs(self.modules)

    def training_norms(self) -> list[nn.Module]:
        """Return the batch norm layers that use the batch's statistics. Most large models have none to search for."""
        has_norms = any(issubclass(each, nn.modules.batchnorm._BatchNorm) for each in set(map(type, self.modules)))
        return batch_norm.training_layers(self.module) if has_norms else []


@dataclasses.dataclass(eq=False)
class Body:
    """What is known about one kind of call. Without a `division`, there is a `reason`.

    Attributes:
        is_whole: Whether even the submodules of the latest call must be left alone.
        was_read: Whether the script has read large outputs of it.
        is_read_slowly: Whether that took longer than to compute them everywhere.
        tried_call: Identifies the call of the first trial, if that has covered the whole batch. An audit clears it.
    """

    division: Division | None
    audits: Audits
    drawn: set[str]
    reason: str = ""
    is_whole: bool = False
    was_read: bool = False
    is_read_slowly: bool = False
    tried_call: Hashable = None

    def admits(self, work: Workload, is_trial: bool) -> bool:
        """Return whether this call can be divided into `work.parts`."""
        self.is_whole = self.is_read_slowly
        if (division := self.division) is None or self.is_whole:
            return False
        if not is_trial and not self.drawn.issuperset(division.drawn):  # Each machine would build other tensors.
            self.drawn.update(division.drawn)
            self.is_whole = True
            return False
        has_inputs = set(micro_batches.batched_leaves(work.batch)).issuperset(division.batched)
        return has_inputs and min(each.stop - each.start for each in work.parts) >= division.min_rows


class Bodies:
    """All ranks make each call together.

    Attributes:
        failures: The number of divisions that an audit has ended.
        trial_s: The time of the trials and audits. It counts as waiting in the mesh.
    """

    def __init__(self, shared: SharedModel) -> None:
        assert isinstance(shared.mesh, LinkMesh)
        self.failures, self.trial_s = 0, 0.0
        self.large_modules = functools.cache(submodules.large_modules)
        self._shared, self._mesh, self._budget = shared, shared.mesh, Budget()
        self._by_kind: dict[Hashable, Body] = {}
        self._drawn: dict[nn.Module, set[str]] = {}
        """The random tensors that a module has built in a pass which every machine has computed whole."""

    def find(self, site: Site) -> Body:
        """Return what is known about this kind of call, after a trial if it is new."""
        if site.kind not in self._by_kind:
            schedule = Audits(self._budget, audits.FIRST_PASSES if site.has_gradients else 1)
            body = self._by_kind[site.kind] = Body(None, schedule, self._drawn.setdefault(site.module, set()))
            try:
                self._adopt(body, self._try(site), site)
                body.tried_call = self._identify(site, trial_parts(micro_batches.count_rows(site.work.batch)))
            except ModelError as error:
                body.reason = error.what
        return self._by_kind[site.kind]

    def audit(self, site: Site, parts: Sequence[slice], is_scheduled: bool = False, problem: str = "") -> bool:
        """Compare these parts with the whole, and return whether the division still holds. Otherwise, replace it.

        Args:
            is_scheduled: Whether the pass has given no cause for the audit.
            problem: Why the real parts could not be combined.
        """
        body = self.find(site)
        began_s = time.monotonic()
        division = body.division
        assert division is not None
        # The trial of a small batch has just made this very comparison.
        is_repetition = body.tried_call is not None and body.tried_call == self._identify(site, parts)
        body.tried_call = None
        if is_scheduled and is_repetition:
            body.audits.on_audit(0.0, is_scheduled)
            return True
        try:  # Small parts expose a selection among examples, and the real ones a path that depends on the data.
            found = division if is_scheduled else self._try(site)
            found = self._try(site, parts, found) if len(parts) > 1 else found
            is_same = (found.batched, found.rules) == (division.batched, division.rules)
            if problem and is_same:
                raise ModelError(problem)
        except ModelError as error:
            body.division, body.reason, self.failures = None, error.what, self.failures + 1
            self._report(site, body, is_scheduled or (bool(problem) and error.what != problem))
            return False
        body.audits.on_audit(time.monotonic() - began_s, is_scheduled)
        if is_same and body.drawn.issuperset(found.drawn):
            division.is_random |= found.is_random
            return True
        if not is_same and is_scheduled:
            self._report(site, dataclasses.replace(body, reason="its outputs combine in another way"), True)
        self._adopt(body, found, site)
        return False

    def _identify(self, site: Site, parts: Sequence[slice]) -> Hashable:
        """Return what a comparison of the script's training pass depends on, or None if `parts` leave rows out."""
        batch = site.work.batch
        if site.is_inner or not site.has_gradients or parts[-1].stop != micro_batches.count_rows(batch):
            return None
        if not all(map(is_plain, tensors := trees.tensors(batch))):
            return None
        return self._shared.steps(), *(each.stop for each in parts), *(digest_of(each.detach()) for each in tensors)

    def _adopt(self, body: Body, division: Division, site: Site) -> None:
        """A loss that is computed once needs no inference, so prefer that where it costs little."""
        is_cheap = division.join_bytes * micro_batches.count_rows(site.work.batch) <= CHEAP_BYTES
        if is_cheap and division.has_large_children and {"mean", "sum"}.intersection(division.rules):
            body.division, body.reason = None, OWN_LOSS
        else:
            body.division = division

    def _report(self, site: Site, body: Body, may_be_older: bool) -> None:
        """A new path has not affected the earlier passes, and nor has a problem for which each of them was checked."""
        if may_be_older and (updates := body.audits.unaudited) is not None:
            first, last = updates
            which = f"updates {first} to {last}" if first < last else f"update {first}"
            notice(
                f"an audit found that {type(site.module).__name__} cannot be divided as before: {body.reason}. "
                f"Later passes are right, but {which} may differ from one process"
            )

    def _try(self, site: Site, parts: Sequence[slice] = (), known: Division | None = None) -> Division:
        work = dataclasses.replace(site.work, batch=None)
        with self._outside_the_step():
            work.batch = rows.for_trial(site.work.batch)
            self._mesh.barrier("a trial pass")  # Another machine may still need this one's gradients.
            with self._shared.gradients.paused(), self._shared.interceptor.computing():
                return find_division(site.module, work, self._mesh, parts, known, site.is_inner, site.has_micro_batches)

    @contextlib.contextmanager
    def _outside_the_step(self) -> Iterator[None]:
        mesh, deliveries = self._mesh, self._shared.deliveries
        began_s, waited_s, joined = time.perf_counter(), mesh.waited_s, deliveries.joined
        try:
            yield
        finally:
            self.trial_s += (seconds := time.perf_counter() - began_s)
            mesh.waited_s, deliveries.joined = waited_s + seconds, joined
