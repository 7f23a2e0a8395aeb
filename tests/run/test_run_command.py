"""`paceline run -- COMMAND` with plain loops. tests/integrations/test_unmodified.py has the libraries."""

import os
import signal
import subprocess
import sys
import textwrap

import psutil
import pytest
import torch

from paceline.cli.entry_point import run as run_cli
from paceline.errors import NoPlace
from paceline.launching.program import channel
from paceline.launching.program.copies import GPUS, SITE, gpus_of
from paceline.monitor.watch.monitor import Monitor
from paceline.protocol.membership.admission import Admission
from paceline.protocol.membership.leases import Membership
from paceline.protocol.membership.machines import MachinePool, PoolMember
from paceline.protocol.messages.machines import MachineHello
from tests.support.deployment import wait_for
from tests.support.processes import is_alive
from tests.support.terminals import Terminal, execute

pytestmark = pytest.mark.timeout(600)

LOOP = """
import os, pathlib, sys, time
import torch
import paceline

print("started", file=open("starts", "a+"), flush=True)
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(2)))
optimizer = torch.optim.SGD(model.parameters(), 0.02, momentum=0.9)
loader = torch.utils.data.DataLoader(torch.randn(240, 4), 4)
if "alone" not in sys.argv:
    worker = paceline.join()
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    pathlib.Path(f"pid-{worker.rank + worker.process_rank}").write_text(str(os.getpid()))
for batch in loader:
    optimizer.zero_grad()
    (model(batch) - batch).square().mean().backward()
    optimizer.step()
    if "fail" in sys.argv:
        raise ValueError("no such column")
    if os.path.exists("slow") and worker.version > 2:
        pathlib.Path("training").touch()
        time.sleep(1)
torch.save(model.state_dict(), "alone.pt" if "alone" in sys.argv else "shared.pt")
"""
INTERRUPT_PREPARE = """
import contextlib
from paceline.train import preparation

@contextlib.contextmanager
def interrupted(optimizers):
    yield
    raise KeyboardInterrupt

preparation.following_weights = interrupted
"""
LATE_RETURN = """
import os, time
is_replacement = "WANDB_MODE" in os.environ and os.path.exists("training")
while is_replacement and not os.path.exists("shared.pt"):
    time.sleep(0.1)
import loop
while os.path.exists("hold"):
    time.sleep(0.1)
"""
PARENT = "import subprocess, sys, torch; subprocess.run([sys.executable, *sys.argv[1:]], check=True)"
PIPELINE = "paceline run --name r --machines 2 --pipeline 2"


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "loop.py").write_text(LOOP)
    (tmp_path / "parent.py").write_text(PARENT)
    return tmp_path


def assert_plain_weights(folder):
    execute(folder, "python loop.py alone")
    torch.testing.assert_close(torch.load(folder / "shared.pt"), torch.load(folder / "alone.pt"), rtol=0, atol=1e-5)


def test_a_killed_training_process_is_replaced(folder):
    (folder / "slow").touch()
    with Terminal(folder, f"{PIPELINE} --network '1gbit 1ms' --save-every 2 -- parent.py loop.py") as run:
        run.wait_for(lambda: any((folder / "runs/r/cuts").glob("*/manifest*")) and (folder / "training").exists())
        os.kill(int((folder / "pid-0").read_text()), signal.SIGKILL)
        (folder / "slow").unlink()
        assert "starting it again" in run.expect_exit()
    assert_plain_weights(folder)


def test_a_copy_that_returns_in_time_for_a_range_of_machines_is_called_a_replacement(folder):
    (folder / "slow").touch()
    with Terminal(folder, "paceline run --name r --machines 1:2 --shares 1,1 --lease-s 100 -- loop.py") as run:
        run.wait_for((folder / "training").exists)
        os.kill(int((folder / "pid-1").read_text()), signal.SIGKILL)
        (folder / "slow").unlink()
        assert "continues on 2 machines, with a replacement" in run.expect_exit()
    assert_plain_weights(folder)


def test_a_copy_that_returns_too_late_for_a_range_of_machines_does_not_fail_the_run(folder):
    (folder / "late.py").write_text(LATE_RETURN)
    for name in "slow", "hold":
        (folder / name).touch()
    with Terminal(folder, "paceline run --name r --machines 1:2 --shares 1,1 --reconnect-s 1 -- late.py") as run:
        run.wait_for((folder / "training").exists)
        os.kill(int((folder / "pid-1").read_text()), signal.SIGKILL)
        (folder / "slow").unlink()
        run.wait_for(lambda: "1 spare machine" in Monitor(folder / "runs/r").complete().detail)
        (folder / "hold").unlink()
        assert "continues on 1 machine" in run.expect_exit()
    assert_plain_weights(folder)


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 75), (signal.SIGKILL, -signal.SIGKILL)])
def test_no_program_outlives_its_run_which_then_resumes(folder, number, code):
    (folder / "slow").touch()
    with Terminal(folder, f"{PIPELINE} --save-every 2 -- parent.py loop.py") as run:
        run.wait_for(lambda: any((folder / "runs/r/cuts").glob("*/manifest*")) and (folder / "training").exists())
        started = psutil.Process(run.process.pid).children(recursive=True)
        run.process.send_signal(number)
        assert "Traceback" not in run.expect_exit(code)
    wait_for(lambda: not any(map(is_alive, started)))
    (folder / "slow").unlink()
    assert "paceline run --resume runs/r" in execute(folder, "paceline serve --resume runs/r", 2)
    assert "paceline invite" not in execute(folder, "paceline run --resume runs/r")
    assert_plain_weights(folder)


@pytest.mark.parametrize("command", [PIPELINE, "paceline run --name r --workers 1"])
def test_ctrl_c_while_the_first_weights_arrive_is_no_failure(folder, command):
    (folder / "loop.py").write_text(INTERRUPT_PREPARE + LOOP)
    output = execute(folder, f"{command} -- loop.py", 130)
    assert "save()" not in output
    assert not (folder / "runs/r/model.safetensors").exists()


def test_a_joiner_reports_its_ctrl_c_although_the_script_catches_it(folder):
    (folder / "slow").touch()
    (folder / "catch.py").write_text("import contextlib\nwith contextlib.suppress(KeyboardInterrupt): import loop")
    with Terminal(folder, f"{PIPELINE} --listen 127.0.0.1:0 -- catch.py") as run:
        run.wait_for((folder / "runs/r/invitation").exists)
        with Terminal(folder, "paceline join") as joiner:
            joiner.wait_for((folder / "training").exists)
            joiner.process.send_signal(signal.SIGINT)
            assert "--resume" in run.expect_exit(130)
            joiner.process.wait(60)
            assert "has ended training early" in joiner.output


@pytest.mark.parametrize("epochs", ["range", "worker.epochs"])
def test_a_resumed_loop_prints_nothing_for_its_completed_epochs(folder, epochs):
    setup, _, steps = LOOP.partition("for batch in loader:")
    epoch = f"for batch in loader:{steps}print('evaluated epoch', epoch)"
    (folder / "loop.py").write_text(f"{setup}for epoch in {epochs}(2):\n{textwrap.indent(epoch, '    ')}")
    assert "evaluated epoch 0" in execute(folder, f"{PIPELINE} --save-every 80 -- loop.py")
    output = execute(folder, "paceline run --resume runs/r")
    assert "evaluated epoch 1" in output
    assert "evaluated epoch 0" not in output


def test_a_detached_run_is_stopped_and_a_joiner_runs_no_shell_unasked(folder):
    (folder / "slow").touch()
    execute(folder, "paceline run --name r --workers 2 --listen 127.0.0.1:0 --detach -- sh -c 'python loop.py'")
    try:
        assert "paceline join -- sh -c 'python loop.py'" in execute(folder, "paceline join", 2)
        with Terminal(folder, "paceline join -- loop.py") as joiner:
            joiner.wait_for((folder / "training").exists)
            assert psutil.Process(int((folder / "pid-1").read_text())).ppid() == joiner.process.pid
            execute(folder, "paceline stop runs/r")
            joiner.expect_exit(130)
    finally:
        run_cli(["stop", str(folder / "runs/r")])
    assert (folder / "runs/r/model.safetensors").exists()


@pytest.mark.parametrize(
    ("words", "code", "said", "starts"),
    [
        ("-- loop.py alone", 2, "paceline.join().prepare(", 1),
        ("-- sh -c 'echo started >> starts'", 2, "without using Trainer, accelerate or Lightning", 1),
        ("-- sh -c 'exit 3'", 1, "has ended with code 3", 0),
        ("-- torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2 loop.py", 2, "starts 2 training", 0),
        ("--listen 127.0.0.1:0 -- sh -c 'python loop.py & python loop.py; wait'", 2, "a second training process", 2),
        ("-- parent.py loop.py fail", 1, "ValueError: no such column", 2),
        ("-- torchrun --standalone --local-addr 127.0.0.1 loop.py fail", 1, "ValueError: no such column", 2),
        ("--workers 2 -- parent.py loop.py fail", 1, "ValueError: no such column", 2),
    ],
    ids=[
        "plain loop",
        "no training",
        "exit code",
        "torchrun",
        "two processes",
        "machines fail",
        "child fails",
        "workers fail",
    ],
)
def test_a_program_that_cannot_be_shared_ends_the_run_with_the_reason(folder, words, code, said, starts):
    (folder / "starts").touch()
    output = execute(folder, f"paceline run {words}", code)
    assert said in output.rpartition("error: ")[2]
    assert "CalledProcessError" not in output
    assert "ChildFailedError" not in output
    assert (folder / "starts").read_text().count("started") == starts
    assert not any(folder.glob("*.pt"))


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("", "give it after `--`"),
        ("loop.py --machines 2", "-- loop.py"),
        ("-- python lop.py", "loop.py"),
        ("-- no-such-command", "no command 'no-such-command'"),
        ("--devices 1 -- loop.py", "--listen"),
        ("--workers 2 --memory 8GB -- loop.py", "--machines"),
    ],
)
def test_a_wrong_command_line_starts_nothing(folder, monkeypatch, capsys, words, said):
    monkeypatch.chdir(folder)
    assert run_cli(["run", *words.split()]) == 2
    assert said in capsys.readouterr().err
    assert not (folder / "runs").exists()


def test_copies_draw_the_same_numbers_and_their_helpers_other_ones(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("print('own')")
    draw = f"{sys.executable} -c 'import random; print(random.random())'"

    def copy(name):
        (tmp_path / name).mkdir()
        variables = {"PYTHONPATH": f"{SITE}:{tmp_path}", channel.FOLDER: str(tmp_path / name), channel.SEED: "5"}
        return subprocess.check_output(f"{draw}; {draw}; true", shell=True, env=os.environ | variables).split()

    first = copy("a")
    assert first == copy("b")
    assert first[1] != first[3]
    assert first[0] == b"own"


POOL = """
import multiprocessing, sys

def draw(index, turn):
    turn.acquire()
    import numpy.random
    print(index, numpy.random.random())

if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    turns = [context.Semaphore(0) for _ in range(2)]
    helpers = [context.Process(target=draw, args=each) for each in enumerate(turns)]
    for helper in helpers:
        helper.start()
    for index in map(int, sys.argv[2]):
        turns[index].release()
        helpers[index].join()
"""

LATE_TRACKER = """
import subprocess, sys
if sys.argv[1] == "early":
    subprocess.run([sys.executable, "-c", "from multiprocessing.resource_tracker import main"], check=True)
subprocess.run([sys.executable, "-c", "import random; print(random.random())"], check=True)
"""


def seeded_output(folder, program, *words):
    """Return the lines that a copy of `program` prints."""
    folder.mkdir()
    (folder / "program.py").write_text(program)
    variables = {"PYTHONPATH": str(SITE), channel.FOLDER: str(folder), channel.SEED: "5"}
    command = [sys.executable, folder / "program.py", *words]
    return subprocess.check_output(command, env=os.environ | variables, text=True).splitlines()


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_forked_helpers_draw_their_own_numbers_whichever_runs_first(method, tmp_path):
    in_order = seeded_output(tmp_path / "a", POOL, method, "01")
    assert in_order == seeded_output(tmp_path / "b", POOL, method, "10")[::-1]
    assert len({line.split()[1] for line in in_order}) == 2


def test_a_helpers_seed_does_not_depend_on_when_the_resource_tracker_starts(tmp_path):
    assert seeded_output(tmp_path / "a", LATE_TRACKER, "early") == seeded_output(tmp_path / "b", LATE_TRACKER, "late")


def test_each_copy_sees_its_own_gpus(monkeypatch):
    monkeypatch.setenv(GPUS, "3,5,6,7")
    assert [gpus_of(0, 1), gpus_of(1, 1), gpus_of(4, 1), gpus_of(1, 2)] == ["3", "5", "3", "6,7"]
    monkeypatch.setenv(GPUS, "")
    assert gpus_of(1, 2) == ""
    monkeypatch.delenv(GPUS)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    assert [gpus_of(index, 1) for index in range(3)] == ["0", "1", "0"]


def test_the_writer_leads_although_it_is_last_and_slowest():
    pool = MachinePool(2, 1, 60.0, "here", needs_writer=True)
    for name in "ab":
        pool.add(PoolMember(MachineHello(name, "there", "", flops=9.0), 0.0))
    assert pool.decide(0.0) is None
    pool.add(PoolMember(MachineHello("writer", "here", "", flops=1.0, is_writer=True), 0.0))
    assert [each.hello.machine for each in pool.decide(0.0).machines] == ["writer", "a"]


def test_the_writers_rank_goes_to_no_other_worker():
    admission = Admission(0, 2, 60.0, requested=1)
    assert admission.assign_slot(Membership(10.0, {}, {}))[0] == 1
    with pytest.raises(NoPlace):
        admission.assign_slot(taken := Membership(10.0, {("worker", 1): 0.0}, {}))
    assert admission.assign_slot(taken, wanted=0)[0] == 0
