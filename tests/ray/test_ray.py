"""Runs on a Ray cluster of several nodes, which are processes of this host. Only `make ray` collects these."""

import contextlib
import os
import secrets
import shutil
import signal
import socket
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.errors import AddressError, TimedOut
from paceline.federated.simulation import simulate
from paceline.run.api.serve import Serving
from paceline.store.checkpoints import checkpoint_folder
from tests.scripts import multi_rank, simulated_clients
from tests.support.models import mse, regression, small_model, wait_for
from tests.support.raw_events import read_all, stream

FOLDER = tempfile.mkdtemp(prefix="ray-")  # of a short name: there will be sockets in it
Path(FOLDER, "ray_bootstrap_config.yaml").write_text("{}")  # Without it in HOME, Ray queries cloud metadata services.
os.environ |= {
    "HOME": FOLDER,
    "RAY_TMPDIR": FOLDER,
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # which has all on the loopback interface
    "RAY_AUTH_MODE": "token",  # Ray listens on every interface
    "RAY_AUTH_TOKEN": secrets.token_hex(32),
}
ray = pytest.importorskip("ray")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """A head without work of its own, and two nodes for one worker each."""
    from ray.cluster_utils import Cluster

    common = {"object_store_memory": 80_000_000, "include_dashboard": False}
    cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 0, **common})
    try:
        for _ in range(2):
            cluster.add_node(num_cpus=1, **common)
        ray.init(address=cluster.address, log_to_driver=False)
        cluster.common = common
        yield cluster
    finally:
        ray.shutdown()
        cluster.shutdown()
        shutil.rmtree(FOLDER, ignore_errors=True)


def train(worker: paceline.Worker) -> None:
    """Until a file is there that says stop, or for so many epochs."""
    if ray.is_initialized():
        assert os.environ["CUDA_VISIBLE_DEVICES"] == "", "the task has reserved no GPU"
    x, y = regression()
    model = small_model()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    loader = DataLoader(TensorDataset(x, y), batch_size=8, shuffle=True)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for _ in range(worker.args["epochs"]):
        for features, targets in loader:
            mse(model, features, targets).backward()
            clip_grad_norm_(model.parameters(), 0.1)  # imported by name, it must still clip the averaged gradient
            optimizer.step()
            optimizer.zero_grad()
        if os.path.exists(worker.args.get("until", "")):
            worker.stop()


def test_a_worker_spans_two_nodes_and_restarts_after_losing_a_rank(cluster: Any, tmp_path: Path) -> None:
    args = {"marks": str(tmp_path), "fault": "SIGKILL"}
    run = paceline.ray.launch(multi_rank.train, workers="1:2", fsdp=2, runs=str(tmp_path), progress=False, args=args)
    multi_rank.check_weights(run.folder, data_ranks=2)
    assert len(list(tmp_path.glob("*.pid"))) == 4
    wait_for(lambda: not multi_rank.running(tmp_path) and ray.available_resources().get("CPU") == 2)


def test_ray_matches_a_local_launch(cluster: Any, tmp_path: Path) -> None:
    settings: dict[str, Any] = {"workers": 2, "runs": str(tmp_path), "progress": False, "args": {"epochs": 3}}
    here = paceline.launch(train, **settings).weights()
    there = paceline.ray.launch(train, **settings).weights()
    assert here.keys() == there.keys()
    assert all(torch.equal(here[name], there[name]) for name in here)


def test_a_run_resumes_with_more_epochs(cluster: Any, tmp_path: Path) -> None:
    settings: dict[str, Any] = {"workers": 2, "runs": str(tmp_path), "progress": False, "save_every": 4}
    whole = paceline.launch(train, args={"epochs": 3}, **settings).weights()
    first = paceline.ray.launch(train, args={"epochs": 1}, **settings)
    resumed = paceline.ray.launch(train, args={"epochs": 3}, resume=first.folder, progress=False)
    assert resumed.folder == first.folder
    torch.testing.assert_close(dict(resumed.weights()), dict(whole), rtol=0, atol=0)


@pytest.mark.parametrize("secure", [False, True])
def test_a_federated_simulation_matches_one_process(cluster: Any, tmp_path: Path, secure: bool) -> None:
    def dying_once(worker: Any) -> None:
        with contextlib.suppress(FileExistsError):
            if worker.round == 3:
                (tmp_path / "died").mkdir()
                os._exit(1)
        simulated_clients.train(worker)

    settings = {"rounds": 4, "local_layers": "2", "runs": tmp_path, **simulated_clients.UNRELIABLE}
    settings |= {"secure_aggregation": True} if secure else {"algorithm": "scaffold"}
    there = simulate(simulated_clients.__file__ if secure else dying_once, ray=True, processes=2, **settings)
    assert simulated_clients.outcome(there) == simulated_clients.outcome(simulate(simulated_clients.train, **settings))
    assert (tmp_path / "died").exists() != secure


def test_the_run_goes_on_when_a_node_is_killed(cluster: Any, tmp_path: Path) -> None:
    until = tmp_path / "until"

    def events(kind: str) -> int:
        return sum(path.read_text().count(f'"kind":"{kind}"') for path in tmp_path.glob("runs/*/events/server-0.jsonl"))

    settings = {"runs": str(tmp_path / "runs"), "progress": False, "args": {"epochs": 10**9, "until": str(until)}}
    with ThreadPoolExecutor() as pool:  # Ray adds nodes from the main thread only
        run = pool.submit(paceline.ray.launch, train, workers=2, **settings)
        try:
            wait_for(lambda: run.done() or events("epoch") > 2)
            cluster.remove_node(next(iter(cluster.worker_nodes)), allow_graceful=False)
            wait_for(lambda: run.done() or events("leave") == 1)
            epochs = events("epoch")
            wait_for(lambda: run.done() or events("epoch") > epochs + 2)  # the other trains on
            cluster.add_node(num_cpus=1, **cluster.common)
            wait_for(lambda: run.done() or events("join") == 3)  # Ray has started the lost one again
        finally:
            until.touch()
    epochs_used = [e["used"] for e in read_all(run.result().folder)["server-0"] if e["kind"] == "epoch"]
    assert events("join") == 3
    assert set(epochs_used[:-1]) == {96}


def test_workers_restart_after_a_server_failure(cluster: Any, tmp_path: Path) -> None:
    until, folder = tmp_path / "until", tmp_path / "run"
    settings = {"runs": str(tmp_path), "name": "run", "progress": False, "args": {"epochs": 10**9, "until": str(until)}}

    def launcher_events(kind: str) -> list[dict[str, Any]]:
        return list(stream(folder / "events" / "launcher.jsonl", kind))

    with ThreadPoolExecutor() as pool:
        run = pool.submit(paceline.ray.launch, train, workers=1, save_every=5, start_s=120, **settings)
        try:
            wait_for(lambda: run.done() or checkpoint_folder.committed(folder))
            os.kill(launcher_events("spawn")[0]["pid"], signal.SIGKILL)
            wait_for(lambda: run.done() or launcher_events("again"))
            newest = set(checkpoint_folder.committed(folder))
            wait_for(lambda: run.done() or set(checkpoint_folder.committed(folder)) - newest)
        finally:
            until.touch()
    assert run.result().metrics["status"] == "ok"
    assert len(launcher_events("again")) == 1


def test_an_unreachable_server_is_reported(cluster: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setattr(Serving, "invitation", f"tcp:127.0.0.1:{closed.getsockname()[1]}/c2VjcmV0")
        monkeypatch.setattr("paceline.integrations.ray.JOIN_S", 0.5)
        with pytest.raises(AddressError, match=r"ECONNREFUSED.*all Ray nodes"):
            paceline.ray.launch(train, workers=1, runs=str(tmp_path), progress=False)


def test_missing_resources_are_named(cluster: Any, tmp_path: Path) -> None:
    with pytest.raises(TimedOut, match=r"ray status.*'GPU': 1"):
        paceline.ray.launch(print, resources={"GPU": 1}, start_s=3, runs=str(tmp_path), progress=False)
