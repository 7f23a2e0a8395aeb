"""Split a model over two forked ranks, in each way that joined machines or one host can."""

import contextlib
from collections.abc import Callable

import torch
from torch import nn

from paceline.job import Job
from paceline.machines.choice import measurement, timed_pass
from paceline.machines.choice.ways import Way
from paceline.machines.model import MachinesModel
from paceline.split.mesh import RankMesh
from paceline.split.split_model import SplitModel
from tests.machines import tour
from tests.support.ranks import run_ranks

ON_ONE_HOST = {"pipeline on one host": {"pipeline": 2}, "fsdp": {"fsdp": 2}, "tensor": {"tensor": 2}}
GIVEN = {"pipeline": {"pipeline": 2}, "shares": {"shares": [2, 1]}, "turns": {"turns": [1, 1]}}
CHOSEN = {
    "chosen pipeline": Way("pipeline", (0, 1), cuts=(1,), micro_batches=2),
    "alone": Way("alone"),
    "chosen shares": Way("divided", (0, 1), shares=(2, 1)),
}
"""The machines measure the model and try this way first. If it cannot keep the result, the leader computes alone."""


class _LeftOut(BaseException):
    """Ends the script on a machine that has become idle."""


def _leave() -> None:
    raise _LeftOut


def run_way[T](way: str, function: Callable[[Callable[[nn.Module], SplitModel]], T], timeout_s: float = 600) -> list[T]:
    """Call `function` on both ranks, with a function that splits a model. An idle machine returns None."""

    job = Job(parallel=ON_ONE_HOST[way]) if way in ON_ONE_HOST else Job(machines=2, parallel=GIVEN.get(way, {}))

    def split(model: nn.Module, mesh: RankMesh) -> SplitModel:
        optimizers = [torch.optim.SGD(model.parameters())]
        if way in ON_ONE_HOST:
            return SplitModel(model, optimizers, mesh, job, weight=lambda: 1.0)
        return MachinesModel(model, optimizers, mesh, job)

    def rank(mesh: RankMesh) -> T | None:
        measurement.MAX_REPEATS, measurement.measure_links = 1, tour.equal_links(0.0, 1e9)
        measurement.BUDGET_S = timed_pass.SKIP_AFTER_S = timeout_s  # A busy host makes the same passes as an idle one.
        mesh.parallel = job.parallel
        mesh.on_leaving = lambda machines: _leave() if mesh.rank in machines else None
        if way in CHOSEN:
            tour.follow([CHOSEN[way]], reviews=False)
        with contextlib.suppress(_LeftOut):
            return function(lambda model: split(model, mesh))

    return run_ranks(ON_ONE_HOST.get(way, {"pipeline": 2}), rank, timeout_s, links=way not in ON_ONE_HOST)
