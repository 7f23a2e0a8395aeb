"""Checkpoints, restarts, and the initial and final weights."""

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import tensor

from paceline.errors import JobError, SaveError
from paceline.federated import checkpoint
from paceline.federated.messages import Initial
from paceline.federated.run_folder import EVENTS, WEIGHTS, RunFolder
from paceline.federated.server import Server, State
from paceline.federated.settings import Settings
from tests.federated.server.driver import Driver
from tests.federated.server.test_algorithms import mixed_layers, sites
from tests.support import raw_events


@pytest.mark.parametrize("algorithm", ["fedadam", "scaffold"])
def test_a_restart_within_a_round_gives_the_same_bits(tmp_path, algorithm):
    settings = Settings(clients=3, clients_per_round=2, rounds=5, algorithm=algorithm, runs=tmp_path)
    expected = Driver("abc", None, server=Server(settings)).run(sites("abc", mixed_layers)).server.state.weights
    clients = sites("abc", mixed_layers)
    with RunFolder.create(settings.replace(rounds=4, args={"data": object(), "lr": 0.1})) as folder:
        run = Driver("abc", None, server=folder.server())
        run.run(clients, until=lambda: [task.round for task in run.tasks.values()] == [3])
    with RunFolder.reopen(folder.path, rounds=5) as folder:
        Driver("cba", None, server=folder.server()).run(clients)
    torch.testing.assert_close(load_file(folder.path / WEIGHTS), expected, rtol=0, atol=0)
    assert [event["round"] for event in raw_events.stream(folder.path / EVENTS, "round")] == [1, 2, 3, 4, 5]
    with (
        pytest.raises(JobError, match="cannot resume with 'fedavg'"),
        RunFolder.reopen(folder.path, algorithm="fedavg"),
    ):
        pass


def test_a_restarted_server_waits_a_while_for_missing_clients():
    before = Driver("abc").server
    run = Driver("ab", None, server=Server(before.settings, state=before.state))
    assert (run.tasks, run.server.deadline) == ({}, 60)
    assert [name for name, _ in run.server.tick(60)] == ["a", "b"]


def test_a_checkpoint_round_trips_and_detects_damage_and_newer_formats(tmp_path):
    weights = {"a/b": tensor(1j, dtype=torch.complex128), "n": tensor(3)}
    state = State("id", 2, 1, weights, ("n",), clients={"z": 0, "é": 1}, revoked={"é"}, privacy={"rounds": [2]})
    checkpoint.save(state, path := tmp_path / "checkpoint")
    assert checkpoint.load(path) == state
    data = path.read_bytes()
    newer = data.replace(b'format_version": "2"', b'format_version": "3"')
    for damaged, error in ((data[:-1] + b"x", "checksum"), (data[:-1], "cannot read"), (newer, "format version 3")):
        path.write_bytes(damaged)
        with pytest.raises(SaveError, match=error):
            checkpoint.load(path)


def test_initial_weights_come_from_a_file_and_tied_names_are_exported(tmp_path):
    save_file({"w": tensor([5.0]), "frozen": tensor(1.0)}, tmp_path / WEIGHTS)
    settings = Settings(rounds=1, evaluate_every=0, runs=tmp_path, initial_weights=tmp_path, check=False)
    with RunFolder.create(settings) as folder:
        run = Driver(w=(0.0, 0.0), server=folder.server())
        with pytest.warns(UserWarning, match="ignored: frozen"):
            run.send("b", Initial({"w": tensor([0.0])}, aliases={"tied": "w"}))
        run.update("a", 1.0)
        run.update("b", 1.0)
    assert load_file(folder.path / WEIGHTS) == {"w": tensor([6.0]), "tied": tensor([6.0])}
    (rejected,) = raw_events.stream(folder.path / EVENTS, "rejected")
    assert rejected["reason"] == "initial_weights has no tensor 'w' of shape [2]"
    with pytest.raises(JobError, match="cannot read"), RunFolder.create(settings.replace(initial_weights="absent")):
        pass
