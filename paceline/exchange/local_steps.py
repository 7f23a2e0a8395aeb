"""Local steps: each worker's own optimizer steps, and every so many steps workers exchange how far they have come.

What lies behind, servers or an all-reduce, sees an **anchor** in place of the model: the values that all had at the
last exchange. How far the model has gone from there is the gradient that it gets, and the outer optimizers are those
that it runs. So policies, codecs, servers and cuts are the same as with gradients (McMahan et al. 2017, arXiv
1602.05629; Douillard et al. 2023, DiLoCo, arXiv 2311.08105; in parts: Douillard et al. 2025, Streaming DiLoCo, arXiv
2501.18512).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from paceline.cadence import LONG, Every, Outer, balanced, settings_after
from paceline.client.client import Client
from paceline.errors import JobError, OptimizerError
from paceline.exchange.core import Contribution, Exchange, check_finite
from paceline.exchange.own_model import OwnModel
from paceline.exchange.own_optimizer import Moments, clip_and_step, finite_norm
from paceline.job import Job
from paceline.nn.embedding import refuse_embeddings
from paceline.protocol import messages as m
from paceline.protocol.alike import ENOUGH
from paceline.state.describe import check_step, describe
from paceline.state.layout import lay_out
from paceline.state.replica import Replica
from paceline.state.saved import Saving
from paceline.state.spec import FROZEN, ModelSpec, TensorSpec
from paceline.watch.meter import Meter
from paceline.watch.records import NOTICE, notice

DEFAULT = "nesterov"
"""Its settings are those of `settings_after`."""

EDITED = (
    f"{NOTICE}the script changes the model between two exchanges: that goes to the others through the outer optimizer, "
    'as what steps change does. outer = "sgd:1.0" averages: what all workers do alike stays as it is'
)


@dataclass(slots=True)
class Fragment:
    """Parameters, by name, of the optimizer `of`, that are exchanged together, as a part of what lies behind: at
    `place` among the optimizer's `count`. `weight`: of the steps since the last time. Once `is_sent`, its new values
    are taken in at the worker's step `until`."""

    of: int
    part: int
    place: int
    count: int
    names: tuple[str, ...]
    outer: torch.optim.Optimizer
    steps: int = 0
    weight: float = 0.0
    is_sent: bool = False
    until: int | None = None


class LocalSteps(Exchange):
    """The `Exchange` of a worker that steps alone, over an `inner` one."""

    steps_locally = True

    def __init__(self, job: Job, client: Client, meter: Meter, inner: Exchange) -> None:
        self.steps: list[int] = []
        self._job = job
        self._client = client
        self._meter = meter
        self._inner = inner
        self._every: Every = job.cadence
        self._now = 1
        """How many steps lie between two exchanges at present."""
        self._before = 0
        """How many long exchanges there have been."""
        self._met: list[int] = []
        """The steps of each optimizer when all workers last exchanged everything: they count anew from there, so that
        they exchange the same fragments in the same order, though some have made more."""
        self._since: list[int] = []
        """How many steps the run had made then, which is the same for all too."""
        self._grants: tuple[int, ...] = ()
        self._fingerprint = ""
        """The last hash of model inputs, by which the coordinator detects duplicate data in the first exchanges."""
        self._fragments: list[Fragment] = []
        outer = job.outer or (DEFAULT if self._every.most >= LONG else "sgd:1.0")
        self._is_scaled = Outer.parse(outer) != Outer.parse("sgd:1.0")
        """Whether what the script changes between two exchanges is scaled on its way, and nobody was told."""

    @property
    def version(self) -> int:
        return self._inner.version

    # Taking part ------------------------------------------------------------------------------------------------------

    def join(
        self,
        model: nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        data: m.DataSpec,
        foresee: Callable[[], float],
    ) -> m.Go:
        fix = "its rows are updated at each step: use torch.nn.Embedding there, or every = 1"
        refuse_embeddings(model, f"every = {self._job.every!r}", fix)
        for optimizer in optimizers:
            check_step(optimizer)
        outers = self._set_up(model, optimizers, describe(model, optimizers, here=True))
        go = self._inner.join(self._model.anchor, outers, data, lambda: 0.0)
        self._take_all()
        return go

    def _set_up(
        self, model: nn.Module, optimizers: Sequence[torch.optim.Optimizer], spec: ModelSpec, widen: bool = True
    ) -> list[torch.optim.Optimizer]:
        """Build the anchor and the fragments, and return the outer optimizers. `widen`: see `anchor_of`."""
        self.spec = spec
        self._replica = Replica(model, lay_out(spec, 1, self._job.piece_bytes), spec)
        self._optimizers = optimizers
        self.steps, self._met, self._since = ([0] * len(optimizers) for _ in range(3))
        self._model = OwnModel(model, self._replica, widen)
        return self._divide(dict(self._model.anchor.named_parameters()))

    def _divide(self, anchors: dict[str, nn.Parameter]) -> list[torch.optim.Optimizer]:
        """The layers of each optimizer in fragments, and the outer optimizers over them."""
        outers: list[torch.optim.Optimizer] = []
        for part in range(len(self._optimizers)):
            modules: dict[str, list[TensorSpec]] = {}
            for tensor in self.spec.tensors:
                if tensor.part == part and tensor.group != FROZEN:
                    modules.setdefault(tensor.name.rpartition(".")[0], []).append(tensor)
            layers = list(modules.values())
            found = balanced([sum(t.numel for t in layer) for layer in layers], self._job.parts)
            for place, those in enumerate(found):
                names = tuple(tensor.name for layer in those for tensor in layers[layer])
                outer = outer_of(self._job.outer or DEFAULT, [anchors[name] for name in names])
                self._fragments.append(Fragment(part, len(outers), place, len(found), names, outer))
                outers.append(outer)
        return outers

    def come_back(self) -> m.Go | None:
        self._grants = ()
        for fragment in self._fragments:
            fragment.steps, fragment.weight, fragment.is_sent, fragment.until = 0, 0.0, False, None
        if self._fragments:
            self._model.find_edits()
        go = self._inner.come_back()
        if go is not None:
            self._take_all()
        return go

    def _take_all(self) -> None:
        """The model holds what all have in common."""
        self._inner.wait()
        self._model.take_all()

    # A step -----------------------------------------------------------------------------------------------------------

    def contribute(self, contribution: Contribution) -> m.Go:
        part, replica = contribution.part, self._replica
        if sum(self.steps) < ENOUGH:
            self._fingerprint = contribution.given
        mine = [fragment for fragment in self._fragments if fragment.of == part]
        replica.check_identity()
        self._hand_over()
        norm = finite_norm(replica, contribution)
        bad = replica.finite(contribution.gradients, part) if contribution.weight > 0 and norm is None else None
        check_finite(self._job, self._client.rank, self.steps[part], bad)
        if contribution.weight > 0 and bad is None:
            clip_and_step(self._optimizers[part], replica, contribution, norm)
            self._meter.computed()
            replica.note()
            self._grants += contribution.grants
            for fragment in mine:
                fragment.weight += contribution.weight
                self._model.step(fragment.names)
        elif contribution.grants:
            self._client.tell(m.GiveBack(contribution.grants, skip=True))
        go = m.Go(self.steps[part], self.version, discarded="" if bad is None else "not finite")
        return self._synchronise(contribution, mine) or go

    def _synchronise(self, contribution: Contribution, fragments: Sequence[Fragment]) -> m.Go | None:
        """After a step, merge and send those of the optimizer's fragments that are due."""
        go, step = None, self.steps[contribution.part] + 1
        self._look_up(contribution)
        for fragment in fragments:
            fragment.steps += 1
            is_next = self._steps_to(fragment, step) == 0
            if fragment.until is not None and (is_next or step >= fragment.until):
                go = self._take_in(fragment) or go
            if is_next:
                delay = self._job.delay if self._job.delay < self._now // fragment.count else 0
                go = self._exchange(fragment, delay) or go
        return go

    def _steps_to(self, fragment: Fragment, step: int) -> int:
        """How many steps after this one a fragment is to be exchanged."""
        return (self._now * fragment.place // fragment.count - step + self._met[fragment.of]) % self._now

    def _look_up(self, contribution: Contribution) -> None:
        """How many steps are to lie between two exchanges now. Raises JobError where that depends on how long the run
        is, and nobody knows."""
        if self._every.shares and not contribution.of:
            raise JobError(
                f"every = {self._job.every!r}, and how many steps the script makes is not known",
                "loop with `for epoch in worker.epochs(10)` over a loader that prepare() has given back, call "
                'worker.expect_steps(1000), or say from which steps on, as in "1, 8 from 500"',
            )
        part = contribution.part
        if self.steps[part] == self._met[part]:
            self._since[part] = contribution.at
        made = self._since[part] + self.steps[part] - self._met[part]
        self._now = self._every.at(made, contribution.of)
        self._before = self._every.exchanges(made, contribution.of, LONG) if self._now >= LONG else 0

    def _hand_over(self, frozen: bool = False) -> None:
        """What the script has changed goes to the others; say it once where it is scaled on its way."""
        if self._model.hand_over(frozen) and self._is_scaled:
            self._is_scaled = False
            if self._client.rank == 0:
                notice(EDITED)

    def _exchange(self, fragment: Fragment, delay: int = 0) -> m.Go | None:
        """Send how far a fragment has come since the last time, and, without `delay`, wait for what follows."""
        self._land_all()  # one at a time is on its way, also where `every` has just changed
        fragment.outer.param_groups[0].update(self._outer_settings())
        gradients = self._model.give(fragment.names, goes_on=delay > 0)
        grants, self._grants = self._grants, ()
        given = self._fingerprint if self._inner.steps[fragment.part] < ENOUGH else ""
        self._inner.offer(Contribution(fragment.part, fragment.weight, grants, gradients, given=given))
        fragment.steps, fragment.weight, fragment.is_sent = 0, 0.0, True
        if not delay:
            return self._take_in(fragment)
        fragment.until = self.steps[fragment.of] + 1 + delay
        return None

    def _outer_settings(self) -> dict[str, Any]:
        """The outer optimizer's hyperparameters for the next exchange, unless the job has fixed them."""
        return {} if self._job.outer else settings_after(self._before)

    def _land_all(self) -> None:
        for fragment in self._fragments:
            self._land(fragment)

    def _land(self, fragment: Fragment) -> m.Go | None:
        """Wait until the anchor has the new values of a fragment that was sent."""
        if not fragment.is_sent:
            return None
        if fragment.until is not None:
            self._inner.stand(fragment.part)
        with self._model.on_top(but=fragment.names):
            go = self._inner.collect(fragment.part)
            self._inner.wait()
        self._inner.steps[fragment.part] += 1
        fragment.is_sent = False
        return go

    def _take_in(self, fragment: Fragment) -> m.Go | None:
        go = self._land(fragment)
        self._model.take(fragment.names, self._job.mix)
        if fragment.until is None:  # or else forward passes have gone on with the buffers
            self._model.take_buffers()
        fragment.until = None
        return go

    def give_rest(self) -> bool:
        """Exchange what has not been, with all that is on its way. Whether training ends."""
        self._hand_over()
        gos = [self._take_in(fragment) for fragment in self._fragments if fragment.until is not None]
        order = sorted(self._fragments, key=lambda f: self._steps_to(f, self.steps[f.of]) or self._now)
        gos += [self._exchange(fragment) for fragment in order if fragment.steps]
        self._met = list(self.steps)
        return any(go is not None and go.stop for go in gos)

    def close(self) -> None:
        self._inner.close()

    # Between the steps ------------------------------------------------------------------------------------------------

    def wait(self) -> None:
        """The model holds this worker's own values."""

    def settle(self) -> None:
        self._hand_over(frozen=True)
        self._model.hand_over_buffers()
        self._inner.settle()

    def drop(self, part: int) -> None:
        """Nothing leaves before a step is made."""

    def refresh(self, now: m.Now | None = None) -> None:
        self._inner.refresh(now)
        self._take_all()

    @contextmanager
    def newest(self) -> Iterator[None]:
        """The model is lent to what all have in common: this worker goes on from its own."""
        self._hand_over()
        self._model.hand_over_buffers()
        self._land_all()
        with self._model.on_top():
            self._inner.refresh()
        with self._model.lent():
            yield

    def take_last(self, versions: Sequence[int]) -> None:
        self._inner.take_last(versions)
        self._take_all()

    def state(self, part: int) -> defaultdict[Tensor, Any]:
        return self._optimizers[part].state

    # Cuts -------------------------------------------------------------------------------------------------------------

    @property
    def can_save(self) -> bool:
        """No examples are behind steps that others have not heard of."""
        return not self._grants

    def go_on_from(self, model: Sequence[Path]) -> None:
        self._inner.go_on_from(model)

    def catch_up(self) -> None:
        self._model.find_edits()
        self._inner.catch_up()
        self._take_all()

    def save(self) -> tuple[Saving | None, float]:
        return self._inner.save()

    def own(self) -> dict[str, Any]:
        moments = {f"moments {part}": Moments(optimizer) for part, optimizer in enumerate(self._optimizers)}
        return self._inner.own() | moments | {"local steps": self}

    def state_dict(self) -> dict[str, Any]:
        """Where the fragments are; and what of the model is this worker's own."""
        self._hand_over()
        self._land_all()
        return {
            "rounds": list(self._inner.steps),
            "met": [self._met, self._since],
            "fragments": [[fragment.steps, fragment.weight, fragment.until] for fragment in self._fragments],
            "ahead": sorted(self._model.ahead),
            "values": self._model.differing(),
            "left": self._model.left,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._inner.steps[:], (self._met, self._since) = state["rounds"], state["met"]
        for fragment, (steps, weight, until) in zip(self._fragments, state["fragments"], strict=True):
            fragment.steps, fragment.weight, fragment.until = steps, weight, until
        self._model.differ(state["values"], state["left"], state["ahead"])


def outer_of(text: str, parameters: Sequence[nn.Parameter]) -> torch.optim.Optimizer:
    """The outer optimizer that the setting means. Raises OptimizerError for what torch.optim does not have."""
    outer = Outer.parse(text)
    cls = getattr(torch.optim, outer.name, None)
    if not (isinstance(cls, type) and issubclass(cls, torch.optim.Optimizer)):
        raise OptimizerError(
            f"outer = {text!r}: torch.optim has no {outer.name}", "write it as there, as in Adagrad:lr=0.1"
        )
    try:
        return cls(list(parameters), **outer.settings)
    except (TypeError, ValueError) as error:
        raise OptimizerError(f"outer = {text!r}: {error}", f"give settings of torch.optim.{outer.name}") from None
