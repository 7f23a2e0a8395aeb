"""Compute a body on a few rows for an audit of its gradients: divided as a real pass is, and whole on one machine."""

import dataclasses
import functools
import itertools
from typing import Any

import torch
from torch import Tensor

from paceline.errors import ModelError
from paceline.machines.divided import passes, rows
from paceline.machines.divided.audits import Audits
from paceline.machines.divided.cost import Tally
from paceline.machines.divided.division import Division
from paceline.machines.divided.site import Site
from paceline.model import trees
from paceline.model.passes.micro_batches import Workload, sizes_of, take_rows
from paceline.split.audit.gradients import Mismatch, Recorder, Rehearsal
from paceline.split.sharing import huggingface
from paceline.split.sharing.delays import nodes_of
from paceline.split.sharing.shared_model import SharedModel


class BodyRehearsal(Rehearsal):
    """Takes only as many rows as the largest real part has, so that the plain pass needs no more memory than that.

    Args:
        site: The real call, whose `work.parts` are known.
        largest: The rows of its largest part or micro-batch.
    """

    def __init__(self, shared: SharedModel, site: Site, division: Division, largest: int) -> None:
        self.module = site.module
        self.function = site.work.function
        self._shared = shared
        self._mesh = shared.link_mesh
        self._site = site
        self._division = division
        sizes = sizes_of(site.work.parts)
        self._auditor = sizes.index(max(sizes))
        self._micro_batches = 2 if len(sizes) == 1 else 1  # A single machine divides only into micro-batches.
        fewest = division.min_rows * self._micro_batches
        ends = itertools.accumulate(min(size, max(fewest, size * largest // sum(sizes))) for size in sizes)
        self._parts = [slice(*pair) for pair in itertools.pairwise([0, *ends])]
        values = take_rows(rows.for_trial(site.work.batch), division.batched, slice(0, self._parts[-1].stop))
        needs = (each.requires_grad for each in trees.tensors(site.work.batch))
        self._batch = trees.map_tensors(lambda each: each.detach().requires_grad_(next(needs)), values)

    def run_shared(self, recorder: Recorder) -> None:
        batch = trees.detach(self._batch)
        if self._site.work.is_loss or self._mesh.rank == self._auditor:  # Otherwise, each machine gets their sum.
            recorder.watch_inputs(batch)
        function = functools.partial(self._call, recorder)
        work = dataclasses.replace(self._site.work, function=function, batch=batch, parts=self._parts)
        started = self._start(work)
        if isinstance(started, passes.LossPass):
            started.finish(lambda _: started.sharing_errors(), lambda loss: loss * recorder.scale)
        else:
            self._differentiate(started.finish(lambda _: started.sharing_errors()), recorder)

    def _start(self, work: Workload) -> passes.LossPass | passes.ForwardPass:
        site = Site(self.module, self.module, work, self._site.is_inner, self._site.has_micro_batches)
        arguments = site, self._division, self._shared.deliveries, Tally(self._mesh)
        started = passes.LossPass(self._micro_batches, *arguments) if work.is_loss else passes.ForwardPass(*arguments)
        started.start(Audits(self._shared.audit_budget))
        if started.problem.startswith(passes.FAILED_PART):
            raise ModelError(started.problem)
        if started.problem:
            raise Mismatch(started.problem)
        return started

    def run_plainly(self, recorder: Recorder) -> None:
        if self._mesh.rank == self._auditor:
            batch = trees.detach(self._batch)
            recorder.watch_inputs(batch)
            output = self._call(recorder, trees.map_tensors(Tensor.clone, batch))  # The call may change it in place.
            if self._site.work.is_loss:
                self._backward([output], [torch.full_like(output, recorder.scale)])
            else:
                self._differentiate(huggingface.without_caches(output), recorder)

    def _call(self, recorder: Recorder, batch: Any) -> Any:
        inputs = nodes_of(trees.differentiable(batch))
        output = self.function(batch)
        recorder.shield(trees.differentiable(output), inputs)
        return output

    def _differentiate(self, output: Any, recorder: Recorder) -> None:
        leaves = dict(enumerate(trees.leaves(output)))
        roots = {index: each for index, each in leaves.items() if isinstance(each, Tensor) and each.requires_grad}
        gradients = [recorder.output_gradient(index, each) for index, each in roots.items()]
        self._backward(list(roots.values()), gradients)

    def _backward(self, roots: list[Tensor], gradients: list[Tensor]) -> None:
        with torch.autocast(self._mesh.device.type, enabled=False):
            torch.autograd.backward(roots, gradients)
