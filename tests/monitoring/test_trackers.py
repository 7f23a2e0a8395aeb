"""`log_with` with the real clients, which write local files and send nothing."""

import json
import math
import os
import socket
import struct
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest
import torch

import paceline
from paceline.errors import JobError, TrainError
from paceline.monitor.trackers import forwarder, process
from paceline.monitor.trackers.points import PointReader
from paceline.run.launcher.threads import launch_threads
from paceline.store.events import resumed_runs
from paceline.store.events.event_log import EventLog
from paceline.train.resume.muted_output import muted

Series = dict[str, list[tuple[int, float]]]


@pytest.fixture(autouse=True)
def offline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith(("WANDB_", "MLFLOW_"))]:
        monkeypatch.delenv(name)
    local = {f"WANDB_{kind}_DIR": str(tmp_path / "wandb") for kind in ("CACHE", "CONFIG", "DATA")}
    local |= {"WANDB_MODE": "offline", "MLFLOW_TRACKING_URI": f"sqlite:///{tmp_path}/mlflow.db"}
    for name, value in (local | process.QUIET).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(process, "FINISH_S", 120.0)
    monkeypatch.chdir(tmp_path)


def train(worker: Any) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model, optimizer, loader = worker.prepare(model, optimizer, [torch.ones(1, 1)] * 2, shard=False)
    for epoch in worker.epochs(worker.args.get("epochs", 2)):
        for x in loader:
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        worker.log(loss=10 * worker.rank + epoch + worker.args.get("offset", 0), **{"acc@1": math.nan})
    if worker.args.get("fail"):
        raise ValueError("a bug in the script")


def read_tensorboard(folder: Path) -> Series:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(folder / "tensorboard")).Reload()
    return {tag: [(each.step, each.value) for each in events.Scalars(tag)] for tag in events.Tags()["scalars"]}


def mlflow_run() -> Any:
    import mlflow

    client = mlflow.MlflowClient()
    (run,) = client.search_runs([client.get_experiment_by_name("paceline").experiment_id])
    return client, run


def read_mlflow(folder: Path) -> Series:
    client, run = mlflow_run()
    assert (run.info.run_name, run.info.status, run.data.params["workers"]) == (folder.name, "FINISHED", "2")
    histories = {key: client.get_metric_history(run.info.run_id, key) for key in run.data.metrics}
    return {key: [(each.step, each.value) for each in history] for key, history in histories.items()}


def read_wandb(folder: Path) -> Series:
    """Read offline files of less than one block, in which the file and each record have a 7-byte header."""
    from wandb.proto.wandb_internal_pb2 import Record

    series, files = defaultdict(list), sorted(folder.glob("wandb/offline-*/*.wandb"))
    assert len({file.name for file in files}) == 1, "a resume keeps the run's id"
    for file in files:
        data = file.read_bytes()[7:]
        while data:
            _, size, _ = struct.unpack_from("<IHB", data)
            record, data = Record.FromString(data[7 : 7 + size]), data[7 + size :]
            row = {item.key or item.nested_key[0]: json.loads(item.value_json) for item in record.history.item}
            for name, value in row.items():
                series[name].append((next(row[key] for key in row if key.startswith("step/")), value))
    return series


@pytest.mark.parametrize(
    ("name", "read"), [("tensorboard", read_tensorboard), ("mlflow", read_mlflow), ("wandb", read_wandb)]
)
def test_a_launched_run_and_its_resume_are_one_tracked_run(name: str, read: Any) -> None:
    run = paceline.launch(train, log_with=name, save_every=2, progress=False)
    assert read(run.folder)["loss/worker-1"] == [(2, 10), (4, 11)]
    paceline.launch(train, resume=run.folder, args={"epochs": 3, "offset": 0.5}, progress=False)
    series = read(run.folder)
    # The resume repeats the end of one epoch. Only TensorBoard can delete a point. The others must still get the
    # new value, and after the old one, because only that one belongs to the final weights.
    undone = [] if name == "tensorboard" else [(4, 1)]
    assert series["loss/worker-0"] == [(2, 0), *undone, (4, 1.5), (6, 2.5)]
    assert max(series["run/staleness"]) == (6, 0)
    assert math.isnan(series["acc_1/worker-0" if name == "mlflow" else "acc@1/worker-0"][0][1])


def test_tensorboard_drops_what_a_restart_undoes_and_keeps_other_series(tmp_path: Path, monkeypatch: Any) -> None:
    from tests.support.deployment import WAIT_S, in_background, wait_for  # Workers load this file without `tests`.

    def write(name: str, *steps: int, value: float = 0.0) -> None:
        lines = [{"t": 1 + step, "kind": "log", "step": step, "epoch": 0, "values": {"x": value}} for step in steps]
        (tmp_path / f"events/{name}.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in lines))

    (tmp_path / "events").mkdir()
    (tmp_path / "trackers").mkdir()
    (tmp_path / "job.toml").touch()
    write("worker-0", 1, 2, 3)
    write("worker-1", 5, 6)
    monkeypatch.setattr(forwarder, "POLL_S", 0.01)
    sender = forwarder.Forwarder("tensorboard", tmp_path / "job.toml", pytest.fail)
    done = in_background(sender.run)
    wait_for(lambda: len(sender._sent.until_s) == 2)
    write("worker-0", 1, 2, value=1.0)
    sender.end("ok")
    done.result(WAIT_S)
    assert read_tensorboard(tmp_path) == {"x/worker-0": [(1, 1), (2, 1)], "x/worker-1": [(5, 0), (6, 0)]}


def test_a_replayed_epoch_sends_nothing_to_the_scripts_own_trackers(tmp_path: Path) -> None:
    import mlflow
    from torch.utils.tensorboard import SummaryWriter

    def log(step: int) -> None:
        writer.add_scalar("loss", 1.0, step)
        mlflow.log_metric("loss", 1.0, step)

    with SummaryWriter(tmp_path / "tensorboard") as writer, mlflow.start_run() as run:
        with muted():
            log(0)
        log(1)
    assert read_tensorboard(tmp_path) == {"loss": [(1, 1.0)]}
    assert [each.step for each in mlflow.MlflowClient().get_metric_history(run.info.run_id, "loss")] == [1]


def test_a_failed_run_is_marked() -> None:
    with pytest.raises(TrainError):
        launch_threads(train, workers=1, log_with="mlflow", args={"fail": True})
    _, run = mlflow_run()
    assert (run.info.status, run.data.metrics["loss/worker-0"]) == ("FAILED", 1)


@pytest.mark.parametrize(("kinds", "status"), [(["ended_early"], "KILLED"), (["ended_early", "resume"], "FINISHED")])
def test_a_run_that_ctrl_c_on_a_worker_has_ended_is_not_finished(tmp_path: Path, kinds: list[str], status: str) -> None:
    for name in "events", "trackers":
        (tmp_path / name).mkdir()
    (tmp_path / "job.toml").touch()
    (tmp_path / "events/server-0.jsonl").write_text("".join(f'{{"t":1,"kind":"{kind}"}}\n' for kind in kinds))
    with process.tracking("mlflow", tmp_path / "job.toml"):
        pass
    assert mlflow_run()[1].info.status == status


def test_a_served_run() -> None:
    with paceline.serve(workers=1, log_with="tensorboard", progress=False) as served:
        environment = os.environ | {"PACELINE_INVITATION": served.invitation}
        command = [sys.executable, "-m", "paceline", "join", f"{__file__}:train"]
        subprocess.run(command, env=environment, check=True, timeout=200)
        assert read_tensorboard(served.wait().folder)["loss/worker-0"] == [(2, 0), (4, 1)]


def test_a_run_under_torchrun(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    torchrun = ["torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={port}"]
    command = ["-m", "paceline", "train", f"{__file__}:train", "--log-with=tensorboard", "--name=run"]
    subprocess.run([sys.executable, "-m", *torchrun, *command], check=True, timeout=200)
    assert read_tensorboard(tmp_path / "runs/run")["loss/worker-1"] == [(2, 10), (4, 11)]


def test_a_federation_and_its_resume() -> None:
    def client(worker: Any) -> None:
        model = torch.nn.Linear(1, 1)
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1), [torch.ones(1, 1)])
        for x in () if worker.evaluating else loader:
            model(x).sum().backward()
            optimizer.step()
        worker.report(score=worker.data * worker.round, weight=1)

    run = paceline.federated.simulate(client, [1, 3], rounds=2, log_with="tensorboard", progress=False)
    paceline.federated.simulate(client, [1, 3], resume=run.folder, rounds=3, progress=False)
    series = read_tensorboard(run.folder)
    assert series["train/score"] == [(1, 2), (2, 4), (3, 6)]
    assert series["round/updates"] == [(1, 2), (2, 2), (3, 2)]
    assert series["evaluation/score"][-1] == (3, 6)


@pytest.mark.parametrize(
    ("source", "warning"),
    [
        ("raise OSError('no quota')", "does not affect training: OSError: no quota"),
        ("import os; os._exit(7)", "ended with exit code 7"),
        ("import time; time.sleep(600)", "did not finish within 1 s"),
    ],
)
def test_a_broken_client_only_warns(tmp_path: Path, monkeypatch: Any, capfd: Any, source: str, warning: str) -> None:
    (tmp_path / "mlflow.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    if "sleep" in source:
        monkeypatch.setattr(process, "FINISH_S", 1.0)
    assert launch_threads(train, log_with="mlflow").metrics["updates"] == 4
    assert warning in capfd.readouterr().err


def test_the_reader_follows_the_rewind_after_a_server_failure(tmp_path: Path) -> None:
    (tmp_path / "events").mkdir()
    path = tmp_path / "events/worker-0.jsonl"
    reader = PointReader(path)
    for steps in ([1, 2], [2, 3, 4, 5]):
        log = EventLog(path)
        for step in steps:
            log.write("log", step=step, values={"loss": 0.5})
            log.write("cut", cut=step)
        log.close()
        assert [point.step for point in reader.read()] == steps
        assert reader.read() is None
        resumed_runs.rewind(tmp_path, 1, 0.0)


def test_a_misspelt_tracker_is_rejected() -> None:
    with pytest.raises(JobError, match="tensorboard"):
        paceline.Job(log_with="tensorbord")
