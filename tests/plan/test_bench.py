"""`paceline bench` on this host: a valid profile, a peer with a token, clear errors, and nothing left over."""

import contextlib
import json
import os
import re
import secrets
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from paceline.costs.profile_file import load
from paceline.errors import AddressError, AuthError, JobError, ScriptError, TimedOut, TrainError
from paceline.links.transport import bind
from paceline.links.transport.auth import MAGIC
from paceline.plan.measure import echo_server, links, model_step, remote_link
from paceline.plan.measure.command import bench, check_out
from paceline.utils.atomic_files import write_private
from tests.support.models import HANGS_S, wait_for

ROOT = Path(__file__).parents[2]
MARK = "PACELINE_TEST_MARK"
CODE = """
import sys
from paceline import cli
from paceline.plan.measure.command import bench
if "bench" not in list(cli.app):
    cli.app.command(bench)
sys.exit(cli.run(sys.argv[1:]))
"""


def command(*argv: str) -> list[str]:
    return [sys.executable, "-c", CODE, "bench", *argv]


def marked(mark: str) -> list[str]:
    """The command lines of all processes that were started with this mark, by whomever."""
    found = []
    for folder in Path("/proc").iterdir():
        with contextlib.suppress(OSError):
            if folder.name.isdecimal() and mark.encode() in (folder / "environ").read_bytes():
                found.append((folder / "cmdline").read_bytes().replace(b"\0", b" ").decode())
    return found


def shared_names() -> set[str]:
    return {name for name in os.listdir("/dev/shm") if name.startswith("psm_")}


@pytest.fixture
def env() -> Iterator[dict[str, str]]:
    """An environment whose processes must all have ended, and left no shared memory, at the end of the test."""
    mark, before = secrets.token_hex(16), shared_names()
    yield {**os.environ, MARK: mark, "PYTHONPATH": str(ROOT)}
    wait_for(lambda: not marked(mark))
    wait_for(lambda: not shared_names() - before)


@pytest.fixture
def server(env: dict[str, str]) -> Iterator[tuple[subprocess.Popen[str], str, str]]:
    """A process that serves, its address and its token."""
    process = subprocess.Popen(
        command("--serve", "--for", "300"), env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    try:
        assert process.stdout is not None
        said = "".join(process.stdout.readline() for _ in range(3))
        token, place = re.search(r"echo (\w+) ", said), re.search(r"--peer (\S+) ", said)
        assert token is not None, said
        assert place is not None, said
        assert f"listening on {place[1]} for 300 s" in said
        assert place[1].startswith("127.0.0.1:")
        yield process, place[1], token[1]
    finally:
        process.kill()
        process.communicate()


def test_a_quick_bench_writes_a_plausible_profile(
    env: dict[str, str], server: tuple[subprocess.Popen[str], str, str], tmp_path: Path
) -> None:
    process, place, token = server
    write_private(tmp_path / "token", token + "\n")
    (tmp_path / "mine.py").write_text(
        "import torch\n\ndef build():\n    print('hello')\n    model = torch.nn.Linear(10, 3)\n"
        "    return model, (torch.ones(4, 10), torch.ones(4, 3)), torch.nn.MSELoss()\n"
    )
    done = subprocess.run(
        command("--quick", "--json", "--peer", place, "--token", "token", "--script", "mine.py:build", "--name", "me"),
        cwd=tmp_path, env=env, capture_output=True, text=True, timeout=HANGS_S, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert process.communicate(timeout=HANGS_S)[0] == "the peer is done\n"
    assert process.returncode == 0
    printed = json.loads(done.stdout)
    profile = load(tmp_path / "hardware.toml")
    assert printed["name"] == profile.name == "me"
    assert printed["measured_on"] == profile.measured_on.isoformat()
    (device,) = profile.devices
    assert device.cores == len(os.sched_getaffinity(0))
    assert 1e8 < device.copy_bytes_per_s < 1e12
    assert device.matmul_flops.keys() == {"float32", "bfloat16"}
    assert all(1e7 < flops < 1e15 for flops in device.matmul_flops.values())
    assert {link.name: link.kind for link in profile.links} == {
        "shm": "shm", "unix": "unix", "loopback": "tcp", place: "tcp",
    }  # fmt: skip
    for link in profile.links:
        assert 1e-7 < link.latency_s < 1
        sizes = [size for size, _ in link.curve]  # what a slow host cannot do in the time is left out
        assert sizes
        assert sizes == [1000, 64_000, 1_000_000, 16_000_000][: len(sizes)]
        assert all(1e6 < rate < 1e13 for _, rate in link.curve)
        assert link.spread.keys() == {"latency_s", *(f"curve.{size}" for size, _ in link.curve)}
    counts = sorted({profile.host.cores, 1}, reverse=True)
    assert [model.threads for model in profile.models] == counts
    names = ["mine.py:build", "mine.py:build, 1 thread"]
    assert [model.name for model in profile.models] == names[: len(counts)]
    for model in profile.models:
        assert (model.parameters, model.parameters_bytes) == (33, 132)
        assert min(model.forward_s, model.backward_s, model.optimizer_s) > 0
    assert "hello" in done.stderr


def test_a_bench_that_is_killed_leaves_no_process(env: dict[str, str], tmp_path: Path) -> None:
    env["TMPDIR"] = str(tmp_path)
    process = subprocess.Popen(command("--out", str(tmp_path / "h.toml")), env=env)
    try:
        wait_for(lambda: [line for line in marked(env[MARK]) if "measure.echo" in line])
    finally:
        process.send_signal(signal.SIGKILL)
        process.wait()


def test_a_wrong_token_is_refused_by_name_and_the_right_one_still_served(
    server: tuple[subprocess.Popen[str], str, str], tmp_path: Path
) -> None:
    process, place, token = server
    write_private(tmp_path / "wrong", "wrong")
    with pytest.raises(AuthError, match=rf"tcp:{place} did not accept this process.*use the token"):
        remote_link.link(place, str(tmp_path / "wrong"), 0.1)
    write_private(tmp_path / "right", token)
    found = remote_link.link(place, str(tmp_path / "right"), 0.1)
    assert (found.name, found.kind) == (place, "tcp")
    _, errors = process.communicate(timeout=HANGS_S)
    assert process.returncode == 0
    assert re.search(r"refused: the peer at 127.0.0.1 port \d+ did not prove that it knows the job token", errors)
    with pytest.raises(AddressError, match="cannot reach"):  # it served one peer
        remote_link.link(place, str(tmp_path / "right"), 0.1)


def test_a_server_that_does_not_know_the_token_is_refused(tmp_path: Path) -> None:
    listener, address = bind("tcp:127.0.0.1:0")
    write_private(tmp_path / "token", "token")

    def pretend() -> None:
        sock, _ = listener.accept()
        with sock, listener:
            sock.sendall(MAGIC + bytes(32))
            sock.recv(len(MAGIC) + 64, socket.MSG_WAITALL)
            sock.sendall(bytes(32))

    thread = threading.Thread(target=pretend)
    thread.start()
    with pytest.raises(AuthError, match="did not prove that it knows the job token"):
        remote_link.link(address.removeprefix("tcp:"), str(tmp_path / "token"), 0.1)
    thread.join()


def test_every_wait_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_private(tmp_path / "token", "token")
    listener, address = bind("tcp:127.0.0.1:0")
    place = address.removeprefix("tcp:")
    monkeypatch.setattr(remote_link, "CONNECT_S", 0.2)
    with pytest.raises(AuthError, match="timed out"):  # it never says a word
        remote_link.link(place, str(tmp_path / "token"), 0.1)
    listener.close()
    with pytest.raises(
        AddressError, match=r"cannot reach tcp:127.*is `paceline bench --serve HOST:PORT` running there"
    ):
        remote_link.link(place, str(tmp_path / "token"), 0.1)
    with pytest.raises(TimedOut, match=r"no peer came within 0.2 s"):
        remote_link.serve("", 0.2)
    with pytest.raises(AddressError, match="write it as HOST:PORT"):
        remote_link.serve("somewhere", 1)


def test_silent_and_disconnected_peers_raise(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(links, "IDLE_TIMEOUT_S", 0.1)
    monkeypatch.setattr(echo_server, "IDLE_TIMEOUT_S", 0.1)
    here, there = socket.socketpair()
    with here, there, pytest.raises(TimedOut, match=r"link 'a' did not answer within 0\.1 s"):
        links.measure(here, "a", "unix", 0.1)
    here, there = socket.socketpair()
    with here, there:
        there.shutdown(socket.SHUT_WR)
        with pytest.raises(AddressError, match="link 'a' disconnected"):
            links.measure(here, "a", "unix", 0.1)
    here, there = socket.socketpair()
    with here, pytest.raises(TimedOut, match=r"the peer was silent for 0\.1 s"):
        echo_server.answer(there, 5)
    monkeypatch.setattr(echo_server, "IDLE_TIMEOUT_S", 5)
    here, there = socket.socketpair()
    with here, pytest.raises(TimedOut, match=r"the peer was not done within 0\.1 s"):
        echo_server.answer(there, 0.1)
    here, there = socket.socketpair()
    here.close()
    with pytest.raises(AddressError, match="the peer disconnected"):
        echo_server.answer(there, 5)
    here, there = socket.socketpair()
    here.sendall(echo_server.HEAD.pack(echo_server.SINK, 1, 1 << 60))
    with here, pytest.raises(echo_server.FrameError, match="the peer asked for"):
        echo_server.answer(there, 5)


def test_invalid_options_fail_before_measuring(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "notes.toml").write_text('title = "mine"')
    (tmp_path / "empty").touch()
    for wrong, what in [
        ({"out": "notes.toml"}, r"'notes.toml' exists and is not a hardware profile .*unknown key 'title'"),
        ({"out": "none/h.toml"}, "no folder 'none'"),
        ({"out": "."}, "exists and is not a hardware profile"),
        ({"token": "empty"}, "--token without --peer"),
        ({"for_s": 5.0}, "--for without --serve"),
        ({"peer": "127.0.0.1:1"}, "--peer without --token"),
        ({"peer": "127.0.0.1:1", "token": "none"}, "cannot read the token in 'none'"),
        ({"peer": "127.0.0.1:1", "token": "empty"}, "the file 'empty' is empty"),
        ({"serve": [], "peer": "a:1"}, "--serve with --peer a:1"),
        ({"serve": ["a:1", "b:1"]}, "--serve a:1 b:1"),
        ({"serve": [], "for_s": 0.0}, "--for 0"),
    ]:
        with pytest.raises(JobError, match=what):
            bench(**wrong)  # type: ignore[arg-type]
    assert (tmp_path / "notes.toml").read_text() == 'title = "mine"'
    check_out("new.toml")


@pytest.mark.parametrize(
    ("body", "error", "what"),
    [
        ("return 3", ScriptError, r"mine.py:build returned a int; write `return model, \(x, y\), loss`"),
        ("return model", ScriptError, "mine.py:build returned only a model, a Linear; write `return model, "),
        (
            "return model, (x, x), lambda model, x, y: 0",
            ScriptError,
            r"takes \(model, x, y\), but is given \(model\(x\), y\)",
        ),
        (
            "return model, (x, x)",
            ScriptError,
            r"the model of mine.py:build takes .*but is given \(batch\[0\], batch\[1\]\)",
        ),
        ("return 1, 2, 3, 4", ScriptError, "returned a tuple of 4"),
        ("return 1, x", ScriptError, "a int for the model, not a torch.nn.Module"),
        ("return torch.nn.ReLU(), x", ScriptError, "has no parameter to train"),
        ("return model, {}", ScriptError, r"returned dict \{\} for the batch"),
        ("return model, x, 3", ScriptError, "returned a int for the loss function"),
        ("return model, x", ScriptError, r"the loss of mine.py:build is a tensor of shape \(4, 3\)"),
        ("return model, x, lambda out: 1.0", ScriptError, "the loss of mine.py:build is float"),
        ("return model, x, lambda out: out.detach().sum()", ScriptError, "without a gradient"),
        ("return model, torch.ones(2, 2)", TrainError, "mine.py:build raised RuntimeError: .*mat1 and mat2"),
        ("raise ValueError('no')", TrainError, r"mine.py:build raised ValueError: no \(mine.py, line 5\)"),
        ("return )", ScriptError, "does not compile"),
    ],
)
def test_a_wrong_script_is_told_what_to_return(tmp_path: Path, body: str, error: type[Exception], what: str) -> None:
    head = "import torch\ndef build():\n    model = torch.nn.Linear(10, 3)\n    x = torch.ones(4, 10)\n"
    (tmp_path / "mine.py").write_text(f"{head}    {body}\n")
    with pytest.raises(error, match=what):
        model_step.measure(model_step.build(str(tmp_path / "mine.py")), 1, 0.0)


def test_a_model_that_returns_its_loss_is_measured_and_stays_as_it_was(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(
        "import torch\nclass Net(torch.nn.Linear):\n    def forward(self, x, y):\n"
        "        return (super().forward(x) - y).square().mean()\n"
        "def make():\n    return Net(5, 2), (torch.ones(3, 5), torch.zeros(3, 2))\n"
    )
    built = model_step.build(f"{tmp_path / 'mine.py'}:make")
    before = [parameter.detach().clone() for parameter in built.model.parameters()]
    threads = torch.get_num_threads()
    found = model_step.measure(built, 1, 0.05)
    assert found.parameters == 12
    assert found.step_s > 0
    assert found.threads == 1
    assert torch.get_num_threads() == threads
    assert all(torch.equal(a, b) for a, b in zip(before, built.model.parameters(), strict=True))
    with pytest.raises(ScriptError, match="no function 'mak'"):
        model_step.build(f"{tmp_path / 'mine.py'}:mak")
