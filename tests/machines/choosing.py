"""Run a script on two forked machines that choose their way, and compare it with one process."""

import contextlib
import logging

import torch

from paceline.job import Job
from paceline.machines.choice import measurement, whole_step
from paceline.machines.model import MachinesModel
from paceline.split.split_model import equalize_frozen
from tests.machines import tour
from tests.support.ranks import run_ranks


class LeftOut(BaseException):
    """Ends the script on a machine that has become idle."""


class Machine(logging.Handler):
    """What a worker does for a script on one machine. Without a `mesh`, it is one plain process."""

    def __init__(self, mesh=None):
        super().__init__()
        self.mesh, self.split, self.ways, self.lines = mesh, None, [], []

    def emit(self, record):
        self.lines.append(record.getMessage())

    def prepare(self, model):
        self.model = model
        if self.mesh is not None:
            self.split = MachinesModel(model, [torch.optim.SGD(model.parameters())], self.mesh, Job(machines=2))
        return model

    def prepare_frozen(self, model):
        if self.mesh is not None:
            self.split.adaptive.frozen.add(model)
            equalize_frozen(model, self.mesh)
        return model

    def step(self):
        if self.split is not None:
            self.split.finish_gradients()
            self.ways.append(self.split.adaptive.way)
        with torch.no_grad():
            for each in self.model.parameters():
                if each.grad is not None:
                    each -= 0.1 * each.grad
        self.model.zero_grad()
        if self.split is not None and (times := self.split.adaptive.take_times()) is not None:
            self.split.adaptive.after_step(self.mesh.all_gather("a step", times))


def on_machines(script, ways=(), memory=(None, None), watches=False, bits_per_s=1e12):
    """Run the script on two machines that prefer these ways. Compare the leader with one process, and return it."""

    def run(machine):
        torch.manual_seed(0)
        result = script(machine)
        return result, {name: each.clone() for name, each in machine.model.state_dict().items()}

    def rank(mesh):
        def on_leaving(machines):
            if mesh.rank in machines:
                raise LeftOut

        measurement.MAX_REPEATS, measurement.measure_links = 1, tour.equal_links(0.0, bits_per_s)
        mesh.parallel, mesh.on_leaving, mesh.memory_bytes = Job(machines=2).parallel, on_leaving, memory[mesh.rank]
        cannot_be_repeated, whole_step.MAX_WATCHED_SLOWDOWN = whole_step.cannot_be_repeated, float("inf")
        if ways:
            tour.follow(ways, reviews=False)
        if watches:
            whole_step.cannot_be_repeated = cannot_be_repeated
        logging.getLogger("paceline").addHandler(machine := Machine(mesh))
        logging.getLogger("paceline").setLevel(logging.DEBUG)
        with contextlib.suppress(LeftOut):
            return run(machine), machine.ways, machine.lines

    found, used, lines = run_ranks({"pipeline": 2}, rank, links=True)[0]
    torch.testing.assert_close(found, run(Machine()), rtol=0, atol=1e-10)
    return used, "\n".join(lines)
