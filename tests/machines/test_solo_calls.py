"""One machine uses the shared model while the others go on, as under a library's main-process guard."""

import copy

import pytest
import torch
from torch import nn

from paceline.errors import ScriptError
from paceline.job import Job
from paceline.machines.model import MachinesModel
from tests.support.ranks import run_ranks

ROWS = torch.linspace(-1, 1, 48).view(12, 4)


def in_stages(mesh):
    """Return a pipeline whose weights have changed since it was split, and the same model in one piece."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)) for _ in range(3))).eval()
    plain = copy.deepcopy(model)
    MachinesModel(model, [torch.optim.SGD(model.parameters())], mesh, Job())
    mesh.meetings.enable()
    scale(model, plain)
    return model, plain


def scale(*models):
    for model in models:
        for parameter in model.parameters():
            parameter.data.mul_(1.5)


@pytest.mark.parametrize(("machines", "caller"), [(2, 0), (3, 0), (3, 2)])
def test_a_solo_call_sees_the_weights_of_its_own_moment(machines, caller):
    @torch.no_grad()
    def script(mesh):
        model, plain = in_stages(mesh)
        for _ in range(2):
            if mesh.rank == caller:
                torch.testing.assert_close(model(ROWS), plain(ROWS))
                torch.testing.assert_close(model[2][0].weight.norm(), plain[2][0].weight.norm())
                torch.testing.assert_close(copy.deepcopy(model.state_dict()), plain.state_dict())
            if caller:  # Only the leader holds back the others' writes.
                mesh.barrier()
            scale(model, plain)
        solo_calls = mesh.meetings.solo_calls
        torch.testing.assert_close(model(ROWS).clone(), plain(ROWS))
        assert mesh.meetings.solo_calls == solo_calls
        mesh.barrier()

    run_ranks({"pipeline": machines}, script, links=True)


@pytest.mark.parametrize(
    "change",
    [
        scale,
        lambda model: model.load_state_dict({key: value + 1 for key, value in model.state_dict().items()}),
        lambda model: (model.train()(ROWS), model.eval()),
    ],
    ids=["in place", "loading", "batch norm"],
)
def test_a_solo_change_reaches_the_other_stage(change):
    @torch.no_grad()
    def script(mesh):
        model, plain = in_stages(mesh)
        change(plain)
        if mesh.is_leader:
            change(model)
        torch.testing.assert_close(model(ROWS).clone(), plain(ROWS))
        mesh.barrier()

    run_ranks({"pipeline": 2}, script, links=True)


def test_a_solo_backward_pass_is_refused():
    def script(mesh):
        model, _ = in_stages(mesh)
        if mesh.is_leader:
            with pytest.raises(ScriptError, match="a backward pass needs all machines"):
                model(ROWS).sum().backward()
        mesh.barrier()

    run_ranks({"pipeline": 2}, script, links=True)
