"""SIGTERM to single processes of a run, and the folders of requeued jobs. tests/cluster has the real launchers."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

import paceline
from paceline import job as jobs
from paceline.errors import JobError, Suspended
from paceline.launching.cluster import requeue
from paceline.launching.cluster.launcher_environment import RankInfo
from paceline.monitor.watch.monitor import Monitor
from paceline.run.launcher.threads import launch_threads
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.events.summary import summarise
from tests.scripts import preempted
from tests.support.models import HANGS_S, wait_for
from tests.support.processes import descendants, signal_all
from tests.support.raw_events import stream
from tests.support.warm_python import WarmPython


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def preempt(folder: Path, target: str, **settings: Any) -> None:
    def send() -> None:
        worker = wait_for(lambda: preempted.paused_pid(Path()))
        pids = {event["name"]: [event["pid"]] for event in stream(folder / "events" / "launcher.jsonl", "spawn")}
        pids["loader"] = descendants(worker)
        pids["fork server"] = [int(Path(f"/proc/{worker}/stat").read_text().rpartition(")")[2].split()[1])]
        signal_all(pids[target], signal.SIGTERM)

    with ThreadPoolExecutor() as pool:
        pool.submit(send)
        with pytest.raises(Suspended, match="saved at update"):
            paceline.launch(preempted.train, threads=1, save_every=1000, name=folder.name, progress=False, **settings)


@pytest.mark.parametrize(
    ("target", "settings"), [("server-1", {"servers": 2}), ("loader", {"via": "allreduce"}), ("fork server", {})]
)
def test_sigterm_to_one_process_saves_the_run(tmp_path: Path, target: str, settings: dict[str, Any]) -> None:
    folder = tmp_path / "runs" / "run"
    preempt(folder, target, workers=2, **settings)
    paceline.launch(preempted.train, resume=folder, progress=False)
    preempted.check_resumed(folder, **settings)


@pytest.mark.parametrize("context", ["spawn", "forkserver"])
def test_a_spawned_loader_process_survives_sigterm(tmp_path: Path, context: str) -> None:
    preempt(tmp_path / "runs" / "run", "loader", workers=1, args={"context": context})
    assert checkpoint_folder.committed(tmp_path / "runs" / "run") == [0]


def test_training_waits_for_a_slow_final_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    """The remaining local steps take less time than the commit, so the script would otherwise finish first."""
    commit = checkpoint_folder.commit

    def slow_commit(*args: Any) -> bool:
        time.sleep(1)
        return commit(*args)

    def train(worker: Any) -> None:
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(torch.arange(40.0)[:, None]))
        for index, x in enumerate(loader):
            if index == 2:
                worker._context.client.suspend()
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()

    monkeypatch.setattr(checkpoint_folder, "commit", slow_commit)
    with pytest.raises(Suspended, match="saved at update") as suspended:
        launch_threads(train, workers=2, every=2, save_every=1000, name="run")
    saved = checkpoint_folder.newest(Path("runs", "run"))
    assert saved is not None
    assert f"at update {sum(saved.manifest.versions)}," in str(suspended.value)


def test_a_script_that_ends_before_the_final_checkpoint_keeps_the_earlier_one() -> None:
    """A checkpoint of the shards alone would lack the script's schedulers and counters."""

    def train(worker: Any) -> None:
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(torch.arange(12.0)[:, None]))
        for x in loader:
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        wait_for(lambda: checkpoint_folder.committed(Path("runs", "run")))
        worker._context.client.suspend()
        worker._context.client.report_interrupt()

    run = launch_threads(train, workers=2, via="servers", on_failure="restart", save_every=4, name="run")
    assert [event["versions"] for event in stream(run.folder / "events" / "server-0.jsonl", "cut")] == [[4]]


def test_a_joined_worker_saves_and_leaves_the_run_running(tmp_path: Path) -> None:
    script = f"{preempted.__file__}:train"
    with paceline.serve(script=script, workers=1, save_every=1000, listen="127.0.0.1:0", progress=False) as served:
        variables = os.environ | {
            "PYTHONPATH": str(Path(__file__).parents[2]),
            "PACELINE_INVITATION": served.invitation,
        }
        with WarmPython(["-m", "paceline", "join"], env=variables) as guest:
            wait_for(lambda: preempted.paused_pid(tmp_path) or guest.poll() is not None)
            guest.terminate()
            assert guest.wait(HANGS_S) == 75
        assert checkpoint_folder.committed(served.folder) == [0]
        assert callable(signal.getsignal(signal.SIGTERM))
        signal.raise_signal(signal.SIGTERM)
        with pytest.raises(Suspended, match="no workers"):
            served.wait()
    assert not callable(signal.getsignal(signal.SIGTERM))
    watched, summary = Monitor(served.folder).complete(), summarise(served.folder)
    assert (watched.status, watched.workers[0].status) == ("suspended", "suspended")
    assert summary.workers[0].status.startswith("suspended: ")


def count_down(worker: Any) -> None:
    """Subtract 1 from a weight in each of ten steps. Crash first if the file `crash` exists."""
    if os.path.exists("crash"):
        os.remove("crash")
        os._exit(3)
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(torch.ones(10, 1)))
    for x in loader:
        if worker.version == 2:
            worker._context.client.suspend()
        model(x).sum().backward()
        optimizer.step()
        optimizer.zero_grad()


def test_a_crash_at_the_start_of_a_resumed_run_keeps_its_weights() -> None:
    settings = {"workers": 1, "via": "allreduce", "on_failure": "restart", "save_every": 1000}
    with pytest.raises(Suspended):
        paceline.launch(count_down, name="run", progress=False, **settings)
    Path("crash").touch()
    assert paceline.launch(count_down, resume=Path("runs", "run"), progress=False).weights()["weight"].item() == -10


def open_folder(variables: dict[str, str], ranks: RankInfo | None = None, **settings: Any) -> Path:
    job = jobs.job(save_every=5, **settings)
    with requeue.open_folder(job, None, requeue.identify(job, variables, ranks)) as (folder, _):
        return folder


def test_an_attempt_without_a_checkpoint_gives_up_its_folder() -> None:
    ranks = RankInfo("srun", 0, 2, 0, 2, "node", run="slurm-7.0")
    assert open_folder({}, ranks) == open_folder({}, ranks)
    assert sorted(os.listdir("runs")) == ["slurm-7.0", "slurm-7.0.attempt-1"]


def test_each_run_of_a_requeued_sweep_finds_its_own_folder() -> None:
    first, again = (
        [open_folder({"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": count}, seed=seed) for seed in (1, 1, 2)]
        for count in "01"
    )
    assert len(set(first)) == 3
    assert again == first


def test_a_name_is_reused_only_by_the_same_job() -> None:
    folder = open_folder({"SLURM_JOB_ID": "7"}, name="mine")
    assert open_folder({"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "1"}, name="mine") == folder
    with pytest.raises(JobError, match="exists"):
        open_folder({"SLURM_JOB_ID": "8", "SLURM_RESTART_COUNT": "2"}, name="mine")
