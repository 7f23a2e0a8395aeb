"""The parts of `paceline run --hosts` that need no sshd. `tests/cluster/test_ssh.py` has whole runs."""

import compileall
import contextlib
import hashlib
import os
import socket
import subprocess
import sys
import threading
import zlib
from pathlib import Path

import pytest

from paceline import __version__
from paceline import job as jobs
from paceline.cli import entry_point
from paceline.cli.run import _job, _with_hosts
from paceline.config.hosts import SshHost
from paceline.ddp.launcher import DdpLauncher
from paceline.errors import AddressError, AuthError, JobError, SaveError, ScriptError
from paceline.launching.machine_options import MachineOptions
from paceline.launching.project import kept_copy
from paceline.launching.ssh import failures, find_python, tunnel
from paceline.launching.ssh.messages import End, Found
from paceline.launching.ssh.options import ssh_command
from paceline.launching.ssh.remote_hosts import remote_command
from paceline.launching.ssh.tunnel import Dropped, Tunnel
from paceline.links.transport.advertised_address import prefer_loopback
from paceline.protocol import messages as m
from paceline.run.launcher import counting
from tests.support.models import HANGS_S, wait_for

HOST = SshHost.parse("me@rented:2222")


# Hosts ----------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("gpu2", ["--", "gpu2"]),
        ("me@rented.example:2222", ["-p", "2222", "--", "me@rented.example"]),
        ("me@corp.example@10.0.0.5", ["--", "me@corp.example@10.0.0.5"]),
        ("fd00::5", ["--", "fd00::5"]),
        ("me@[fe80::1%eth0]:22", ["-p", "22", "--", "me@fe80::1%eth0"]),
    ],
)
def test_a_host_becomes_arguments_of_ssh(text, words):
    command = ssh_command(SshHost.parse(text), may_prompt=False)
    assert command[-len(words) - 1 :] == [*words, "sh -s"]
    assert "-oBatchMode=yes" in command
    assert "HostKey" not in " ".join(command)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "-v",
        "-me@a",
        "me@-a",
        "a b",
        "$(a)",
        "`a`",
        "a;b",
        "a'b",
        'a"b',
        "a%h",
        "a\n",
        "a:0",
        "a:70000",
        "a:b",
        "@a",
    ],
)
def test_a_host_that_could_be_more_than_text_is_refused(text):
    with pytest.raises(JobError, match="hosts names"):
        jobs.job(hosts=[text], command=["train.py"])


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("run --hosts a,a -- x", "names a twice"),
        ("run --remote-python p -- x", "without hosts"),
        ("train a.py:train --hosts a", "only `paceline run`"),
        ("serve --hosts a", "only `paceline run`"),
        ("check --hosts a --workers 2 -- python x.py", "cannot use --hosts"),
        ("run --hosts a --send data model -- x", "--send model"),
        ("run --send data -- x", "without hosts"),
        ("run --hosts a --send ../data -- x", "ln -s ../data ."),
        ("run --hosts a --send ./ -- x", "the whole project"),
        ("run --hosts a --send data --no-offer-project -- x", "leave one out"),
        ("run --hosts a,b --machines 2 -- python -V", "start 3 copies of the program, but the run has only 2 places"),
        ("run --hosts a,b --ddp --workers 2 -- python -V", "only 2 places"),
    ],
)
def test_a_command_that_cannot_work_is_refused_before_any_login(words, text, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert entry_point.run(words.split()) == 2
    assert text in capsys.readouterr().err


def test_the_path_of_this_python_means_the_remote_environment():
    assert remote_command([sys.executable, "a.py"]) == ["python", "a.py"]
    assert remote_command(["/opt/other/bin/python", "a.py"])[0] == "/opt/other/bin/python"


def test_a_direct_address_stays_before_the_tunnel():
    address = "tls:192.0.2.1:7000,127.0.0.1:4000#JYd8fbW0"
    assert prefer_loopback(address) == address


# Counting -------------------------------------------------------------------------------------------------------------


def job_of(settings, devices=None):
    sets = [*settings.split(), 'command=["python", "-V"]']
    job = _job("", sets, "", devices or 1)
    return _with_hosts(job, "", sets, "", (devices or 1) + len(job.hosts))


def size_of(job):
    return job.fewest_machines, job.machines, job.workers


@pytest.mark.parametrize(
    ("settings", "devices", "size"),
    [
        ("hosts=a,b", None, (1, 3, 1)),
        ("hosts=a", 4, (1, 5, 1)),
        ("hosts=a,b save_every=0", None, (0, 3, 1)),
        ("hosts=a on_failure=stop", None, (0, 2, 1)),
        ("hosts=a,b workers=3 every=4", None, (0, 1, 3)),
        ("hosts=a,b turns=2,1,1", None, (1, 3, 1)),
        ("hosts=a shares=1,1,1", 2, (1, 3, 1)),
        ("hosts=a pipeline=2", None, (1, 2, 1)),
        ("hosts=a parallel=cuts=3", None, (1, 2, 1)),
        ("hosts=a workers=2 fsdp=2", None, (0, 1, 2)),
        ("hosts=a machines=2", None, (0, 2, 1)),
        ("hosts=a machines=1:4", None, (1, 2, 1)),
        ("hosts=a machines=1:4 listen=0.0.0.0:7000", None, (1, 4, 1)),
    ],
)
def test_the_hosts_are_counted(settings, devices, size):
    job = job_of(settings, devices)
    assert size_of(job) == size
    assert job.offer_project


@pytest.mark.parametrize(
    ("settings", "hosts", "size", "listens"),
    [
        ("hosts=a,b", "a", (1, 2, 1), False),
        ("hosts=a", "a,b", (1, 3, 1), False),
        ("hosts=a,b", "", (1, 3, 1), True),
        ("hosts=a,b machines=3 pipeline=3", "a", (2, 3, 1), True),
        ("hosts=a,b workers=3", "a", (0, 1, 2), False),
    ],
)
def test_a_resumed_run_follows_its_new_hosts_and_can_take_the_old_ones_back(settings, hosts, size, listens):
    def resumed(job, hosts):
        job = jobs.job(job, hosts=hosts)
        return counting.with_hosts(job, {"hosts"}, 1 + len(job.hosts), is_stored=True)

    first = job_of(settings)
    second = resumed(first, hosts)
    assert (size_of(second), bool(second.listen)) == (size, listens)
    assert counting.with_hosts(second, set(), 1 + len(second.hosts), is_stored=True) == second
    third = resumed(second, first.hosts)
    assert (third.machines, third.workers, third.listen) == (first.machines, first.workers, "")


@pytest.mark.parametrize(("command", "ranks"), [("python -V", 3), ("torchrun --nproc-per-node 2 -m json.tool", 6)])
def test_ddp_counts_the_ranks_of_each_host(command, ranks):
    job = jobs.job(ddp=True, hosts="a,b", command=command.split())
    assert DdpLauncher(job, MachineOptions(), lambda _: None).job.workers == ranks


# Finding Python -------------------------------------------------------------------------------------------------------


def test_the_script_finds_a_conda_environment_and_passes_an_odd_folder_as_text(tmp_path, monkeypatch):
    python = tmp_path / "miniforge3/envs/my env/bin/python"
    python.parent.mkdir(parents=True)
    python.write_text('#!/bin/sh\n[ "$1" = -B ] || printf "%s\\n" "$@"\n')
    python.chmod(0o755)
    (tmp_path / "bin").mkdir()
    monkeypatch.setattr(sys, "executable", "/nowhere/python")
    monkeypatch.setattr(find_python, "VIRTUAL_ENVIRONMENTS", ())
    monkeypatch.setattr(find_python, "CONDA_FOLDERS", ())
    folder = "-a 'b' \"c\" $(touch made) `touch made` \\ *"
    found = subprocess.run(
        ["/bin/sh", "-s"],
        input=find_python.anywhere("~/software", "id", {}, folder, ["first"]),
        env={"HOME": str(tmp_path), "PATH": str(tmp_path / "bin")},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=HANGS_S,
    )
    assert found.stdout.splitlines() == ["-P", "-m", find_python.SESSION, f"{tmp_path}/{folder}", "first"]


# Explanations ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("code", "printed", "kind", "text"),
    [
        (255, "me@rented: Permission denied (publickey).", AuthError, "ssh-copy-id -p 2222 me@rented"),
        (255, "Host key verification failed.", AuthError, "run `ssh -p 2222 me@rented` once"),
        (255, "REMOTE HOST IDENTIFICATION HAS CHANGED\nHost key verification failed.", AuthError, "differs"),
        (255, "ssh: Could not resolve hostname rented", AddressError, "spelling"),
        (255, "ssh: connect to host rented port 2222: Connection timed out", AddressError, "cannot be reached"),
        (255, "something \x1b[2J new", AddressError, "something \\x1b[2J new"),
        (1, "This account is currently not available.", ScriptError, "needs a shell"),
        (None, "", AddressError, "waits for input"),
        (0, "Error: Your SSH client doesn't support PTY", ScriptError, "direct ssh address"),
        (255, "exec request failed on channel 0", ScriptError, "runs no commands"),
        (142, 'Please login as the user "ubuntu" rather than the user "root".', ScriptError, "ubuntu"),
        (1, "mkdir: cannot create directory '/workspace': Permission denied", SaveError, "name another one"),
        (2, "tar: uv: Cannot write: No space left on device", SaveError, "--remote-folder"),
    ],
)
def test_a_failed_login_is_explained(code, printed, kind, text):
    error = failures.login_error(HOST, code, printed)
    assert type(error) is kind
    assert HOST.text in error.what
    assert text in str(error)


def test_a_joins_error_keeps_its_cause_fix_and_exit_code():
    error = failures.join_error(HOST, 8, ["noise", "error: the disk is full", "  fix: free it"], Path("host.log"))
    assert (error.what, error.exit_code) == (f"on {HOST.text}: the disk is full", 8)
    assert error.fix == "free it; that host's output is in host.log"


def test_a_named_python_that_cannot_serve_is_described():
    cases = {
        "has paceline 0.0.1 in /env/python": Found("/env/python", "0.0.1"),
        "no paceline in /usr/bin/python3": Found("/usr/bin/python3"),
        "no Python 3.14": Found("/old/python", is_too_old=True),
        "another build": Found("/env/python", __version__, error="No module named 'paceline.launching.ssh'"),
    }
    for text, found in cases.items():
        assert text in failures.environment_error(HOST, found.python, [found]).what


# The tunnel -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def ends():
    """Two ends of a tunnel, and the far sockets of the connections that the second has opened."""
    opened = []

    def connect():
        ours, theirs = socket.socketpair()
        theirs.settimeout(HANGS_S)
        opened.append(theirs)
        return ours

    forth, back = os.pipe(), os.pipe()
    with (
        contextlib.closing(Tunnel(back[0], forth[1], HANGS_S)) as near,
        contextlib.closing(Tunnel(forth[0], back[1], HANGS_S, connect)) as far,
    ):
        yield near, far, opened
    for sock in opened:
        sock.close()


def test_a_connection_that_is_not_read_holds_up_no_other_and_loses_nothing(ends):
    near, far, opened = ends
    bulk, small = socket.socketpair(), socket.socketpair()
    near.add(bulk[0])
    near.add(small[0])
    data = os.urandom(2 * tunnel.WINDOW_BYTES)
    is_over = threading.Event()

    def serve(end):
        while not is_over.is_set():
            end.poll()

    def send():
        with bulk[1]:
            bulk[1].sendall(data)

    threads = [threading.Thread(target=serve, args=(end,)) for end in (near, far)] + [threading.Thread(target=send)]
    for thread in threads:
        thread.start()
    try:
        wait_for(lambda: len(opened) == 2 and not near._streams[1].credit_bytes)
        with small[1]:
            small[1].sendall(b"ping")
        assert opened[1].makefile("rb").read() == b"ping"
        assert opened[0].makefile("rb").read() == data
        for sock in opened:
            sock.close()
        wait_for(lambda: not (near._streams or far._streams))
    finally:
        is_over.set()
        for thread in threads:
            thread.join(HANGS_S)


def test_a_session_with_foreign_output_or_silence_has_dropped(ends):
    near, far, _ = ends
    near.send(End())
    near.poll()
    assert far.poll() == [End()]
    os.write(near._writer, b"Welcome to the cluster\n")
    with pytest.raises(Dropped, match="another program"):
        far.poll()
    near.poll()
    near.silence_s = 0.0
    with pytest.raises(Dropped, match="silent"):
        near.poll()


# The project's copy ---------------------------------------------------------------------------------------------------


class Copies:
    """Updates copies in `parent`, each in a join of its own, and notes what has been downloaded."""

    def __init__(self, parent, monkeypatch):
        self.parent = parent
        self.downloaded = []
        self._locks = []
        monkeypatch.setattr(os, "set_inheritable", lambda lock, _: self._locks.append(lock))

    def update(self, contents, mode=0o644, folder_modes=None, command="train"):
        def download(files, scratch):
            self.downloaded = [file.path for file in files]
            for file in files:
                (scratch / file.path).parent.mkdir(exist_ok=True)
                (scratch / file.path).write_bytes(contents[file.path])
            return scratch

        files = [
            m.ProjectFile(path, len(data), zlib.crc32(data), hashlib.sha256(data).hexdigest(), mode)
            for path, data in contents.items()
        ]
        self.downloaded = []
        offer = m.ProjectOffer(files=tuple(files), command=(command,), folder_modes=folder_modes or {})
        return kept_copy.update(self.parent, "project", ascii([contents, mode]), offer, download)

    def end_joins(self):
        while self._locks:
            os.close(self._locks.pop())


@pytest.fixture
def copies(tmp_path, monkeypatch):
    made = Copies(tmp_path, monkeypatch)
    yield made
    made.end_joins()


def contents_of(folder: Path):
    files = [path for path in folder.rglob("*") if path.is_file() and not path.name.startswith(".")]
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


def test_a_copy_gets_only_changes_and_loses_nothing_that_was_written_there(copies):
    folder = copies.update({"same": b"1", "edited": b"1", "old/gone": b"1", "changed there": b"1"})
    copies.end_joins()
    (folder / "output").write_bytes(b"mine")
    (folder / "changed there").write_bytes(b"mine")

    offered = {"same": b"1", "edited": b"2", "old": b"2", "changed there": b"1"}
    assert copies.update(offered) == folder
    assert copies.downloaded == ["edited", "old", "changed there"]
    assert contents_of(folder) == offered | {"output": b"mine", f"{kept_copy.REPLACED}/changed there": b"mine"}


def test_a_copy_has_the_first_machines_modes_also_where_only_they_have_changed(copies):
    for mode, folder_mode in ((0o755, 0o755), (0o600, 0o700)):
        folder = copies.update({"data/a": b"1"}, mode, {"data": folder_mode})
        copies.end_joins()
        found = [(folder / path).stat().st_mode & 0o777 for path in ("data/a", "data", ".")]
        assert found == [mode, folder_mode, 0o700]
    assert not copies.downloaded


def test_a_deleted_package_leaves_nothing_to_import(copies):
    folder = copies.update({"train.py": b"", "extra/__init__.py": b"", "edited/a.py": b""})
    copies.end_joins()
    (folder / "edited/a.py").write_bytes(b"mine = 1")
    compileall.compile_dir(folder, quiet=1)
    copies.update({"train.py": b""})
    assert [path.name for path in folder.glob("[!._]*")] == ["train.py"]
    assert (folder / kept_copy.REPLACED / "edited/a.py").read_bytes() == b"mine = 1"


def test_a_run_returns_to_its_copy_and_so_does_its_command_after_a_crash(copies):
    def next_copy(run, command):
        copies.end_joins()
        return copies.update({"a": run}, command=command)

    first = copies.update({"a": b"1"}, command="one")
    second = copies.update({"a": b"2"}, command="two")
    assert next_copy(b"3", "two") == second
    kept_copy.release(second)
    assert next_copy(b"4", "two") == first

    assert copies.update({"a": b"5"}, command="two") == second
    assert next_copy(b"5", "two") == second


def test_a_copy_in_use_and_a_users_own_folder_stay_as_they_are(copies):
    (copies.parent / "project").mkdir()
    (copies.parent / "project" / "a").write_bytes(b"mine")
    assert copies.update({"a": b"1"}).name == "project-2"
    assert copies.update({"a": b"1"}).name == "project-2"
    assert not copies.downloaded
    assert copies.update({"a": b"2"}).name == "project-3"
    assert contents_of(copies.parent) == {"project/a": b"mine", "project-2/a": b"1", "project-3/a": b"2"}
