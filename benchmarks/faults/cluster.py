"""Run `paceline serve` and `paceline join` on emulated hosts, and restart them as a cluster scheduler would.

Importing PyTorch would cost more than a whole trial. Wherever paceline would start a new interpreter, a process that
has imported it is forked instead.
"""

import contextlib
import gc
import importlib
import json
import multiprocessing
import os
import re
import signal
import socket
import subprocess
import sys
import traceback
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from unittest import mock

from benchmarks.faults import workload
from paceline import cli
from paceline.config.parallel import DIMENSIONS
from paceline.errors import AddressError, Suspended, WorkerLost
from paceline.launching.cluster import invitation
from paceline.launching.processes import fork_client, setup
from paceline.links.emulation import namespaces
from paceline.run.launcher import follower_processes
from paceline.run.session import fork_server
from paceline.supervisor.child import Child
from paceline.supervisor.lifeline import die_with_parent
from tests.support.raw_events import stream

STARTED = "--- started ---"

EXEC = 99
"""The exit code of a process that asks to be replaced by a new interpreter."""


def warm_up(needs_trainer: bool) -> None:
    setup.use_threads(1)
    fork_server.warm_up()
    for name in ("join", "launch", "serve"):
        importlib.import_module(f"paceline.run.api.{name}")
    for name in ("allreduce", "servers", "shared"):
        importlib.import_module(f"paceline.workers.{name}.worker")
    importlib.import_module("paceline.split.split_model")
    if needs_trainer:
        importlib.import_module("paceline.integrations.huggingface.trainer")
    gc.freeze()


class Cluster(contextlib.ExitStack):
    """Host 0 runs the launcher and the servers. Each worker or machine has its own, unless they share memory."""

    def __init__(self, folder: Path, script: str, settings: Mapping[str, Any], delay_s: float) -> None:
        super().__init__()
        self.folder, self.run = folder, folder / "runs" / "run"
        self.pids: dict[int, int] = {}
        """The running command of each host."""
        self._is_served = settings.get("via") != "shared"
        self._settings = {**settings, "name": self.run.name}
        if self._is_served:
            self._settings["listen"] = f"{namespaces.address(0)}:7000"
        self._invitation = ""
        self._bereft: set[int] = set()
        self._script = f"{workload.__file__}:{script}"
        self._is_pooled = "machines" in settings
        self._has_follower = not settings.keys().isdisjoint(DIMENSIONS)
        self.worker_hosts: int = settings["workers"] * settings.get("machines", 1) * self._is_served
        count = 1 + self.worker_hosts
        self._hosts = self.enter_context(namespaces.star(count, 1e9, [delay_s] * count))
        self.callback(self._stop)
        self._start(0)

    def poll(self) -> dict[int, int]:
        """Restart killed and preempted commands, and return the exit codes of any others that have ended, by host."""
        if self._is_served and not self._invitation and (self.run / invitation.FILE).exists():
            self._invitation = (self.run / invitation.FILE).read_text().strip()
            for host in range(1, len(self._hosts)):
                self._start(host)
        ended = {}
        for host, pid in list(self.pids.items()):
            has_ended, status = os.waitpid(pid, os.WNOHANG)
            if not has_ended:
                continue
            del self.pids[host]
            for path in self.folder.glob(f"follower-{host}.*"):
                path.unlink()
            expected = -signal.SIGKILL, Suspended.exit_code, WorkerLost.exit_code if host in self._bereft else None
            self._bereft.discard(host)
            if (code := os.waitstatus_to_exitcode(status)) == EXEC:
                self._start(host, json.loads((self.folder / f"exec-{host}").read_text()))
            elif code in expected or self._came_too_early(host, code):
                self._start(host)
            else:
                ended[host] = code
        return ended

    def _came_too_early(self, host: int, code: int) -> bool:
        """A new `paceline join` fails if the server is not up yet, or if the preempted one has yet to exit.

        One that has joined must wait for the server.
        """
        if not host or 0 not in self.pids:
            return False
        earlier, _, output = (self.folder / f"host-{host}.log").read_text().rpartition(STARTED)
        was_preempted = "the run was saved" in earlier.rpartition("joined")[2]
        is_refused = was_preempted and "the run is over" in output
        return (code == AddressError.exit_code or is_refused) and "joined" not in output

    def processes(self, role: str) -> list[int]:
        """Return the process ids of the launcher, the servers or all ranks of the workers."""
        if role == "launcher" or (role == "worker" and self._is_served):
            pids = [pid for host, pid in sorted(self.pids.items()) if bool(host) == (role == "worker")]
            return pids + list(self._followers() if role == "worker" else ())
        spawned = {event["name"]: event["pid"] for event in stream(self.run / "events" / "launcher.jsonl", "spawn")}
        return [pid for name, pid in sorted(spawned.items()) if name.startswith(role)]

    def send_signal(self, pid: int, number: signal.Signals) -> None:
        """Signal one of the `processes`. The command whose follower this kills may then exit with WorkerLost."""
        if number == signal.SIGKILL and (host := self._followers().get(pid)):
            self._bereft.add(host)
        with contextlib.suppress(ProcessLookupError):  # It has died with its launcher.
            os.kill(pid, number)

    def _followers(self) -> dict[int, int]:
        """Return the host of each split worker's second rank, by process id."""
        return {int(path.suffix[1:]): host for host in self.pids for path in self.folder.glob(f"follower-{host}.*")}

    def set_link(self, host: int, state: str) -> None:
        subprocess.run(["ip", "-n", self._hosts[host], "link", "set", "eth0", state], check=True, timeout=30)

    def kill_next_writer(self, kind: str) -> Path:
        """Kill the next process that is about to finish such a checkpoint file. It deletes the returned marker."""
        marker = self.folder / f"kill-{kind}"
        marker.touch()
        return marker

    def _start(self, host: int, variables: Mapping[str, str] | None = None) -> None:
        self.pids[host] = _fork(lambda: self._command(host, variables or {}))

    def _command(self, host: int, variables: Mapping[str, str]) -> int:
        os.setsid()  # Linux divides a busy CPU among sessions, so hosts in one session would miss their heartbeats.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        namespaces.enter(self._hosts[host])
        os.chdir(self.folder)
        _redirect(f"host-{host}.log")
        if not variables:
            print(STARTED, flush=True)
        sys.addaudithook(self._on_audit)
        with mock.patch("tempfile.tempdir", str(self.folder)):
            return self._join(host, variables) if host else self._launch()

    def _join(self, host: int, variables: Mapping[str, str]) -> int:
        def restart(_path: str, _argv: list[str], environment: Mapping[str, str]) -> None:
            ours = {key: value for key, value in environment.items() if key.startswith("PACELINE_")}
            (self.folder / f"exec-{host}").write_text(json.dumps(ours))
            os._exit(EXEC)

        os.environ.update({invitation.VARIABLE: self._invitation, **variables})
        words = ["join", self._script, *(["--stage-folder", f"stages-{host}"] if self._is_pooled else [])]
        with mock.patch("os.execve", restart), contextlib.ExitStack() as patches:
            if self._has_follower:
                follower = _Follower(words)
                (self.folder / f"follower-{host}.{follower.pid}").touch()
                patches.enter_context(mock.patch.object(follower_processes, "repeat_command", follower.start))
            return cli.run(words)

    def _launch(self) -> int:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)

        def serve_forks() -> int:
            ours.close()
            _redirect(os.devnull)
            return fork_server.main(theirs)

        with theirs:
            _fork(serve_forks)
        settings = [f"--set={key}={value}" for key, value in self._settings.items()]
        words = ["--resume", str(self.run)] if self.run.exists() else [self._script, *settings]
        with mock.patch.object(fork_client, "_start", return_value=fork_client.ForkServer(ours)):
            return cli.run(["serve" if self._is_served else "train", *words])

    def _on_audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "os.rename" and re.search(r"/(cuts|stages-\d)/.*\.part$", str(arguments[0])):
            kind = Path(arguments[1]).stem.partition("-")[0].replace("pending", "manifest")
            with contextlib.suppress(FileNotFoundError):
                (self.folder / f"kill-{kind}").unlink()
                os.kill(os.getpid(), signal.SIGKILL)

    def _stop(self) -> None:
        for pid in self.pids.values():
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)


class _Follower(Child):
    """A split worker's second rank. It is forked before its leader has threads or sockets, and waits for `start`."""

    def __init__(self, words: list[str]) -> None:
        theirs, self._pipe = multiprocessing.Pipe(duplex=False)

        def main() -> int:
            os.environ.pop(invitation.VARIABLE)
            os.environ.update(theirs.recv())
            return cli.run(words)

        self.pid = _fork(main)
        self.returncode: int | None = None

    def start(self, environment: Mapping[str, str], _inherited: object) -> _Follower:
        """Take the place of `repeat_command`."""
        self._pipe.send(environment)
        return self

    def poll(self) -> int | None:
        if self.returncode is None and (ended := os.waitpid(self.pid, os.WNOHANG))[0]:
            self.returncode = os.waitstatus_to_exitcode(ended[1])
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)


def _fork(main: Callable[[], int]) -> int:
    if pid := os.fork():
        return pid
    code = 1
    try:
        die_with_parent()
        code = main()
    except SystemExit as leaving:
        code = leaving.code if isinstance(leaving.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def _redirect(path: str) -> None:
    with open(path, "a+b") as file:
        for descriptor in (1, 2):
            os.dup2(file.fileno(), descriptor)
