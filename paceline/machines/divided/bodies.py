"""Remember which kinds of calls are bodies, and revise that when an audit fails."""

import contextlib
import dataclasses
import functools
import time
from collections.abc import Hashable, Iterator, Sequence

from torch import nn

from paceline.errors import ModelError
from paceline.machines.divided import audits, rows, submodules
from paceline.machines.divided.audits import Audits
from paceline.machines.divided.division import FAILED_ON_PART, Division, find_division, trial_parts
from paceline.machines.divided.rehearsal import BodyRehearsal
from paceline.machines.divided.site import Site
from paceline.model import trees
from paceline.model.passes import micro_batches
from paceline.model.passes.micro_batches import Workload, sizes_of
from paceline.model.passes.model_state import is_plain
from paceline.model.tensor_hashes import digest_of
from paceline.protocol.findings import FAILED_AUDIT, Finding, Precaution
from paceline.split.audit.gradients import Unauditable, find_mismatch
from paceline.split.closing_audits import CallModes
from paceline.split.sharing.shared_model import SharedModel
from paceline.split.whole.scope import using_shards

CHEAP_BYTES = 1 << 20
"""A module's own loss is computed once on the whole batch, unless that would join a larger tensor."""

OWN_LOSS = "the model computes its own loss"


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
        return has_inputs and min(sizes_of(work.parts)) >= division.min_rows


class Bodies:
    """All ranks make each call together.

    Attributes:
        failures: The number of divisions that an audit has ended.
    """

    def __init__(self, shared: SharedModel) -> None:
        self.failures = 0
        self.large_modules = functools.cache(submodules.large_modules)
        self._shared = shared
        self._mesh = shared.link_mesh
        self._by_kind: dict[Hashable, Body] = {}
        self._drawn: dict[nn.Module, set[str]] = {}
        """The random tensors that a module has built in a pass which every machine has computed whole."""

    def find(self, site: Site) -> Body:
        """Return what is known about this kind of call, after a trial if it is new."""
        if site.kind not in self._by_kind:
            schedule = Audits(self._shared.audit_budget, audits.FIRST_PASSES if site.has_gradients else 1)
            body = self._by_kind[site.kind] = Body(None, schedule, self._drawn.setdefault(site.module, set()))
            try:
                if Precaution.WHOLE_BATCHES in self._mesh.circumstances.precautions:
                    raise ModelError(FAILED_AUDIT)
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
        self._mesh.closing_audits.drop(body)
        is_whole_audit = body.audits.covers_gradients or not is_scheduled or not site.has_gradients
        found = division
        try:  # Small parts expose a selection among examples, and the real ones a path that depends on the data.
            if not is_scheduled:
                found = self._try(site)
            if len(parts) > 1 and not (is_scheduled and is_repetition):
                found = self._try(site, parts, found)
            is_same = found.is_like(division)
            if problem and is_same:
                raise ModelError(problem)
            if is_same and len(parts) > 1 and is_whole_audit:
                self._audit_gradients(site, division, parts)
        except ModelError as error:
            # A new path has not affected the earlier passes, and nor has a problem for which each of them was checked.
            may_be_old = is_scheduled or problem not in ("", error.what)
            self._end_division(site, body, parts, error, may_be_old)
            return False
        body.audits.on_audit(time.monotonic() - began_s, is_scheduled)
        if is_whole_audit:
            body.audits.remember_settings(site.module, site.work.function)
        if is_same and body.drawn.issuperset(found.drawn):
            division.is_random |= found.is_random
            return True
        if not is_same and is_scheduled:
            self._report(site, body, division, parts, "its outputs combine in another way")
        self._adopt(body, found, site)
        return False

    def _end_division(
        self, site: Site, body: Body, parts: Sequence[slice], error: ModelError, may_be_old: bool
    ) -> None:
        """Stop dividing a body that has failed its audit. If the fault `may_be_old`, earlier passes are suspect."""
        division = body.division
        assert division is not None
        body.division = None
        body.reason = error.what
        self.failures += 1
        if isinstance(error, Unauditable):
            self._mesh.on_finding(Finding(f"{error.what}, so it is not divided", "", last_right_step=None))
        elif may_be_old and not error.what.startswith(FAILED_ON_PART):  # No earlier pass has raised.
            self._report(site, body, division, parts, error.what)

    def on_unaudited_pass(self, site: Site, parts: Sequence[slice]) -> None:
        """Keep a training pass's inputs, in case it is the last one before the weights are saved."""
        body = self.find(site)
        division = body.division
        assert division is not None
        kept = site.with_batch(rows.without_graph(site.work.batch))

        def find_late_mismatch() -> str:
            try:
                self._audit_gradients(kept, division, parts)
            except Unauditable:  # The script may have taken the model apart after training.
                return ""
            except ModelError as error:
                return error.what if self._have_same_weights(site.module) else ""
            return ""

        modes = CallModes.of(site.modules, site.training_flags, self._mesh.device)
        audit = functools.partial(body.audits.audit_latest_pass, type(site.module).__name__, find_late_mismatch)
        self._mesh.closing_audits.keep(body, modes, audit)

    def _have_same_weights(self, module: nn.Module) -> bool:
        """After its training, a script may change the weights on one machine, as when it saves an EMA under a guard."""
        with using_shards():
            digests = [digest_of(each.detach()) for each in module.parameters()]
        by_rank = self._mesh.all_gather("the audited weights", digests)
        return all(each == digests for each in by_rank)

    def _audit_gradients(self, site: Site, division: Division, parts: Sequence[slice]) -> None:
        """Raise ModelError if the machines' terms do not add up to the gradient of the whole batch."""
        is_trained = any(each.requires_grad for each in site.module.parameters())
        if not site.has_gradients or not (is_trained or trees.differentiable(site.work.batch)):
            return
        with self._outside_the_step():
            rehearsal = BodyRehearsal(self._shared, site, division, max(sizes_of(parts)))
            if mismatch := find_mismatch(rehearsal, self._shared):
                raise ModelError(mismatch)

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
            body.division = None
            body.reason = OWN_LOSS
        else:
            body.division = division

    def _report(self, site: Site, body: Body, division: Division, parts: Sequence[slice], reason: str) -> None:
        """Raise CheckFailed if the end of this division has come too late for earlier passes."""

        def passes_audit() -> bool:
            try:
                found = self._try(site, parts, division)
                self._audit_gradients(site, division, parts)
            except ModelError:
                return False
            return found.rules == division.rules

        schedule = body.audits
        if schedule.has_unaudited:
            last_right_step = schedule.last_right_step(schedule.is_explained_by_settings(passes_audit))
            schedule.report(f"{type(site.module).__name__} cannot be divided as before: {reason}", last_right_step)

    def _try(self, site: Site, parts: Sequence[slice] = (), known: Division | None = None) -> Division:
        work = dataclasses.replace(site.work, batch=None)
        with self._outside_the_step():
            work.batch = rows.for_trial(site.work.batch)
            self._mesh.barrier("a trial pass")  # Another machine may still need this one's gradients.
            with self._shared.gradients.paused(), self._shared.interceptor.computing():
                return find_division(site.module, work, self._mesh, parts, known, site.is_inner, site.has_micro_batches)

    @contextlib.contextmanager
    def _outside_the_step(self) -> Iterator[None]:
        deliveries = self._shared.deliveries
        joined = deliveries.joined
        try:
            with self._shared.audit_budget.outside_the_step():
                yield
        finally:
            deliveries.joined = joined
