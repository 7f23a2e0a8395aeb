"""A pipeline whose stages do not follow the ranks is predicted, trained and resumed like any other."""

import math
import os
import signal

import pytest
import torch
from torch import nn

from paceline.job import Job
from paceline.machines.choice import measurement, prediction
from paceline.machines.choice.ways import Way
from paceline.machines.model import MachinesModel
from tests.machines import script, tour
from tests.machines.choosing import Machine
from tests.machines.pool import Pool, assert_weights
from tests.machines.test_automatic import arrangements
from tests.machines.test_choice import GB, profile
from tests.machines.test_links import between
from tests.support.deployment import wait_for
from tests.support.ranks import run_ranks


def at_sites(sites, memory_bytes):
    return measurement.with_links(profile(480, [4] * 4, memory=[memory_bytes] * 4), between(sites))


def test_the_best_pipeline_crosses_the_slow_link_once():
    mixed, grouped = (prediction.candidates(at_sites(sites, GB))[0] for sites in ("abab", "aabb"))
    assert (mixed.way.ranks, grouped.way.ranks) == ((0, 2, 1, 3), (0, 1, 2, 3))
    assert mixed.step_s == pytest.approx(grouped.step_s)
    assert prediction.predict(at_sites("abab", GB), grouped.way).step_s > mixed.step_s + 4 * 0.02
    assert at_sites("abab", GB).of_ranks([0, 2, 3]).links == between("aab")


def test_trained_stages_are_swapped_only_if_both_fit():
    old, new = (Way("pipeline", ranks, cuts=(3, 6, 9)) for ranks in ((0, 1, 2, 3), (0, 2, 1, 3)))
    assert [math.isinf(prediction.moving_s(at_sites("abab", each * GB), old, new)) for each in (1, 8)] == [True, False]


@pytest.mark.parametrize(("ranks", "is_tied"), [((0, 2, 1), True), ((2, 1, 0), False)])
def test_any_order_equals_one_process(ranks, is_tied):
    way, job = Way("pipeline", ranks, cuts=(1, 3), micro_batches=2), Job(machines=3)

    def train(mesh=None):
        torch.manual_seed(0)
        machine = Machine(mesh)
        model = machine.model = script.Model().double()
        if not is_tied:
            model.head.weight = nn.Parameter(model.head.weight.detach().clone())
        if mesh is not None:
            mesh.parallel, measurement.MAX_REPEATS, measurement.measure_links = (
                job.parallel,
                1,
                tour.equal_links(0, 1e9),
            )
            tour.follow([way], reviews=False)
            machine.split = MachinesModel(model, [torch.optim.SGD(model.parameters())], mesh, job)
        for step in torch.randint(1, script.VOCABULARY, (3, 2, 4, script.LENGTH)):
            for ids in step:
                model(ids).loss.backward()
            machine.step()
        assert mesh is None or machine.ways[-1] == way
        return {name: each.clone() for name, each in model.state_dict().items()}

    assert_weights(run_ranks({"pipeline": 3}, train, links=True)[0], train(), 1e-10)


def test_a_model_that_starts_in_stages_is_reordered_and_resumes_from_its_stage_files(tmp_path):
    flags = "--memory", "20MB"  # The weights, gradients and optimizer state take 26 MB.
    with Pool(tmp_path, holds=[4, 7]) as pool:
        pool.serve({"tour": "PERMUTED", "ballast": 200_000}, machines=3, automatic=True, save_every=3)
        processes = {disk: pool.join(disk, *flags) for disk in "abc"}
        pool.release_when_saved(4)
        pid = pool.wait_at(7, machines=3)[2]
        wait_for(lambda: pool.saved_steps(is_complete=False) == 6)
        os.kill(pid, signal.SIGKILL)
        pool.release(7)
        pool.join(next(disk for disk, process in processes.items() if process.pid == pid), *flags)
        assert_weights(pool.serving.wait().weights(), script.train(ballast=200_000).state_dict(), 1e-10)
    assert all("a pipeline of machines 2, 0 and 1" in event["way"] for event in arrangements(pool.folder))
    assert any("continuing as the checkpoint did" in pool.output(disk) for disk in processes)
