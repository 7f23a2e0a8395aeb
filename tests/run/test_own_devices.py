"""Each worker process gets its own GPU within its host, without starting one that the script does not use."""

import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist

import paceline
from paceline.client.interrupts import Interrupts
from paceline.errors import AddressError, JobError, TrainError
from paceline.launching.cluster import launcher_environment
from paceline.links import transport
from paceline.protocol import messages as m
from paceline.protocol.actions import LogEvent
from paceline.protocol.membership.local_ranks import LocalRanks
from paceline.run.launcher.joined_worker import JoinedRank, acquire_slot
from paceline.split.ranks.group import explain_start_error, has_collectives
from paceline.train import rng_state
from paceline.train.device import assign_device, describe_devices, select_device
from tests.protocol.test_joining_checks import Served
from tests.support import cuda_host
from tests.support.deployment import WAIT_S, in_background
from tests.support.protocol_world import SPEC


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    return cuda_host.install(monkeypatch)


def test_the_gpu_is_selected_when_the_script_first_uses_one(driver: SimpleNamespace) -> None:
    assign_device(3)
    rng_state.restore(rng_state.states())
    assert describe_devices([torch.device("cpu")]) is None
    assert not driver.started
    assert torch.cuda.current_device() == 1
    assert describe_devices([torch.device("cuda", 1)]) == m.Devices("cuda", ("GPU-1",), ("GPU-0", "GPU-1"))


def test_a_script_keeps_the_gpu_that_it_has_chosen_or_filled(driver: SimpleNamespace) -> None:
    assign_device(1)
    torch.cuda.set_device(0)
    assert torch.cuda.current_device() == 0
    driver.allocated = 512
    assign_device(1)
    assert torch.cuda.current_device() == 0
    driver.allocated = 0
    assign_device(1)
    assert torch.cuda.current_device() == 1
    assign_device(2)
    assert torch.cuda.current_device() == 1


def test_a_variable_keeps_a_worker_on_the_cpu(driver: SimpleNamespace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PACELINE_DEVICE", "cpu")
    assert select_device(1) == torch.device("cpu")
    assert not driver.started
    monkeypatch.setenv("PACELINE_DEVICE", "cuda:1")
    with pytest.raises(JobError, match=r"PACELINE_DEVICE = 'cuda:1'.*CUDA_VISIBLE_DEVICES"):
        assign_device(1)


def test_workers_of_two_hosts_that_join_in_turn(
    driver: SimpleNamespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found, own_host, host = {}, transport.host, threading.local()
    monkeypatch.setattr(transport, "host", lambda: getattr(host, "name", None) or own_host())

    def train(worker: Any) -> None:
        found[worker.rank] = worker.local_rank, torch.cuda.current_device()
        model = torch.nn.Linear(1, 1)
        worker.prepare(model, torch.optim.SGD(model.parameters()))

    torch.cuda.init()  # Otherwise all four threads would share one queue of lazy calls.
    with paceline.serve(workers=4, runs=str(tmp_path), threads=1, lease_s=1000, progress=False) as served:
        slots = []
        for host.name in "abab":
            slots.append(acquire_slot(served.invitation))
        for each in [in_background(JoinedRank(slot).run, lambda: train, Interrupts()) for slot in slots]:
            each.result(WAIT_S)
        served.wait()
    assert found == {0: (0, 0), 1: (0, 0), 2: (1, 1), 3: (1, 1)}


def test_split_workers_take_consecutive_devices_and_replacements_take_free_ones() -> None:
    ranks = LocalRanks("a", launched=2)
    assert [ranks.assign(rank, "a", size, range(rank)) for rank, size in enumerate([2, 1, 2], 1)] == [2, 4, 5]
    assert ranks.assign(2, "a", 1, connected=[1, 2, 3]) == 4
    assert ranks.assign(4, "a", 2, connected=[1, 3]) == 7
    assert ranks.assign(5, "a", 1, connected=[1, 3, 4]) == 4
    assert ranks.assign(6, "b", 2, connected=range(6)) == 0


def test_the_server_numbers_processes_whose_environment_does_not() -> None:
    by_hand = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
    places = [launcher_environment.find(each) for each in (by_hand, by_hand | {"LOCAL_RANK": "0"})]
    assert [place and place.has_local_rank for place in places] == [False, True]


@pytest.mark.parametrize(
    ("used", "visible", "expected"),
    [
        ("aa", "ab", "workers 0 and 1 both have their model on cuda:0, while no worker uses cuda:1"),
        ("abb", "abc", "workers 1 and 2 both have their model on cuda:1, while no worker uses cuda:2"),
        ("ab", "abc", ""),
        ("aa", "a", ""),
        ("aab", "ab", ""),
    ],
)
def test_two_workers_on_one_gpu_are_warned_only_if_another_is_free(used: str, visible: str, expected: str) -> None:
    served, actions = Served(len(used)), []
    for rank, name in enumerate(used):
        actions += served.send(rank, m.Register(SPEC, m.DataSpec(100), devices=m.Devices("cuda", (name,), (*visible,))))
    texts = [each.fields["text"] for each in actions if isinstance(each, LogEvent) and each.kind == "mismatch"]
    assert [text.partition(";")[0] for text in texts] == [expected] * bool(expected)


def test_ranks_avoid_mps_and_blame_the_network_only_for_its_own_errors() -> None:
    assert [has_collectives(torch.device(kind)) for kind in ("cpu", "cuda", "mps")] == [True, True, False]
    network = [ConnectionRefusedError(), dist.DistStoreError("timed out"), RuntimeError("Gloo connectFullMesh failed")]
    assert {type(explain_start_error(0, error)) for error in network} == {AddressError}
    others = [AttributeError("is_initialized"), torch.OutOfMemoryError("CUDA out of memory")]
    assert {type(explain_start_error(0, error)) for error in others} == {TrainError}
