"""`paceline run --hosts` against a real sshd, whose port is the only open one on either host."""

import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file

from paceline.launching.cluster.invitation import Invitation
from paceline.launching.project import kept_copy
from paceline.links.emulation import namespaces
from paceline.store import folder_lock
from paceline.store.checkpoints.checkpoint_folder import any_saved
from tests.cluster.ssh_lab import PROGRAM, RUN_PORT
from tests.support.guides import README, ROOT, blocks
from tests.support.models import HANGS_S, wait_for
from tests.support.processes import descendants, signal_all
from tests.support.ssh_server import ALIAS, PORT
from tests.support.terminals import execute

SETTINGS = """
import json, os, pathlib, torch.distributed as dist

cache = pathlib.Path("cache/value")
seen = [os.getenv("smoothing".upper()), os.getenv("ONLY_THERE"), os.environ["HF_TOKEN"], cache.exists()]
dist.init_process_group("gloo")
cache.parent.mkdir(exist_ok=True)
cache.write_text(os.popen("env | grep -c private-[v]alue").read())
pathlib.Path(f"part-{dist.get_rank()}").touch()
print("logging in with", seen[2])
everyone = [None, None]
dist.all_gather_object(everyone, seen)
pathlib.Path(os.environ["GATES"], f"seen-{dist.get_rank()}").write_text(json.dumps(everyone))
"""

STUBBORN = """
import json, os, pathlib, signal, sys, time, torch.distributed as dist

signal.signal(signal.SIGTERM, signal.SIG_IGN)
gates = pathlib.Path(os.environ["GATES"])
name = sys.argv[1]
dist.init_process_group("gloo")
own = pathlib.Path(f"{name}-{dist.get_rank()}.state")
everyone = [None] * dist.get_world_size()
dist.all_gather_object(everyone, [own.exists(), os.path.basename(os.getcwd()), hash("a")])
if dist.get_rank() and name == "crashing" and not own.exists():
    os.system("setsid sleep 987 &")  # Its parent exits.
own.touch()
dist.barrier()
if not dist.get_rank():
    (gates / "draft").write_text(json.dumps(everyone))
    (gates / "draft").rename(gates / name)
while (gates / "hold").exists():
    time.sleep(0.02)
dist.barrier()
"""

TWO_HALVES = "--shares 1,1 --machines 2"


def test_the_readmes_command_gives_a_trainer_script_the_plain_weights(lab, tmp_path):
    (command,) = [block.text.strip() for block in blocks(README) if block.argument == "tests/cluster/test_ssh.py"]
    assert command.startswith("paceline ")
    plain = tmp_path / "plain"
    plain.mkdir()
    for folder in (plain, lab.project):
        shutil.copy(ROOT / "tests/support/trainer_script.py", folder / "train.py")
    execute(plain, command.partition(" -- ")[2])

    output = lab.start(command.removeprefix("paceline ")).expect_exit()

    expected = load_file(plain / "out/model.safetensors")
    torch.testing.assert_close(load_file(lab.project / "out/model.safetensors"), expected, rtol=0, atol=1e-5)
    # One machine alone would give these weights too, so the other must have computed and reached the script's end.
    assert "machines 0 and 1 take turns" in output
    assert list(lab.server.home.glob("paceline-projects/*/project/imports-*.txt"))
    lab.assert_nothing_is_left()


def test_a_host_gets_the_settings_and_only_a_named_secret_and_loses_what_was_deleted(lab):
    (lab.project / "settings.py").write_text(SETTINGS)
    shell = "env SMOOTHING=0.5 HF_TOKEN=named-value CUSTOMER=private-value OTHER_TOKEN=private-value"
    run = f"run --ddp --hosts {ALIAS}"
    output = lab.start(f"{run} -- python settings.py", shell).expect_exit(1)
    assert "`--env HF_TOKEN`" in output.rpartition("error: ")[2]

    for _ in range(2):
        output = lab.start(f"{run} --env HF_TOKEN -- python settings.py", shell).expect_exit()
        assert json.loads((lab.gates / "seen-0").read_text()) == [["0.5", None, "named-value", False]] * 2
        shutil.rmtree(lab.project / "cache")

    (copy,) = lab.server.home.glob("paceline-projects/*/project")
    assert (copy / "cache/value").read_text() == "0\n"
    assert (copy / "part-1").exists()
    stored = [path for folder in (lab.project, lab.server.folder) for path in folder.rglob("*") if path.is_file()]
    assert not [path for path in stored if b"named-value" in path.read_bytes()]
    assert "logging in with ***" in output


def test_a_resumed_run_keeps_the_names_of_its_secrets(lab, plain_weights):
    (lab.project / "train.py").write_text(f"import os\ntoken = os.environ['HF_TOKEN']\n{PROGRAM}")
    (lab.gates / "hold").touch()
    run = lab.start(
        f"run --hosts {ALIAS} --env HF_TOKEN --name a {TWO_HALVES} -- python train.py", "env HF_TOKEN=value-1"
    )
    run.wait_for((lab.gates / "held-here").exists)
    run.process.send_signal(signal.SIGINT)
    run.wait_for(lambda: "saving" in run.output)
    lab.release()
    run.expect_exit(130)
    assert not [path for path in lab.project.rglob("*") if path.is_file() and b"value-1" in path.read_bytes()]

    assert "--env names HF_TOKEN" in lab.start("run --resume runs/a").expect_exit(2)
    lab.start("run --resume runs/a", "env HF_TOKEN=value-2").expect_exit()
    lab.assert_weights(plain_weights)


def test_one_command_gives_the_plain_weights_and_keeps_odd_names_as_text(lab, plain_weights):
    (lab.server.home / ".bashrc").write_text("echo Welcome; printf 'no newline'; echo noise >&2\n")
    odd = "-a b'c\"d $(touch made) `touch made` %h;\\"
    (lab.server.home / odd).symlink_to(sys.prefix)
    arguments = [odd, "--", "-x", "$HOME", "*", ""]
    flags = [
        f"--remote-folder=~/{odd} folder",
        f"--remote-python=~/{odd}",
        f"--hosts=root@{namespaces.address(1)}:{PORT}",
    ]
    lab.start(
        f"run {shlex.join(flags)} {TWO_HALVES} -- {sys.executable} train.py {shlex.join(arguments)}"
    ).expect_exit()

    lab.assert_weights(plain_weights)
    lab.assert_nothing_is_left()
    assert (lab.gates / "arguments-there").read_text() == repr(arguments)
    assert (lab.server.home / f"{odd} folder" / "project" / "train.py").read_text() == PROGRAM
    assert not list(lab.server.folder.glob("home/**/made"))
    assert (lab.starts("here"), lab.starts("there")) == (1, 1)


def test_ctrl_c_saves_and_a_resume_sends_only_the_edited_file(lab, plain_weights):
    run = lab.start_held(f"run --hosts {ALIAS} --name r --machines 2 --pipeline 2 -- python train.py")
    token = str(Invitation.read((lab.project / "runs/r/invitation").read_text())).rpartition("/")[2]
    for pid in [*descendants(run.process.pid), *lab.server.processes()]:
        with contextlib.suppress(OSError):
            assert token not in Path(f"/proc/{pid}/cmdline").read_text()
    run.process.send_signal(signal.SIGINT)
    run.wait_for(lambda: "saving" in run.output)
    lab.release()
    assert "received 2 files" in run.expect_exit(130)
    lab.assert_nothing_is_left()
    (remote_folder,) = lab.server.home.glob("paceline-projects/*")
    assert list(remote_folder.glob("runs/.stages/*/*/*"))  # A machine that could write to the run folder has none.

    (remote_folder / "project" / "output.txt").touch()
    (lab.project / "ranks.py").write_text("edited = True\n")
    output = lab.start("run --resume runs/r").expect_exit()
    assert "received 1 file, 14 B" in output
    assert "downloading" not in (lab.project / f"runs/r/log/host-{ALIAS}.log").read_text()
    assert [path.name for path in remote_folder.glob("project*")] == ["project"]
    assert (remote_folder / "project" / "output.txt").exists()
    lab.assert_weights(plain_weights)
    lab.assert_nothing_is_left()


def test_a_resume_continues_without_an_unreachable_host(lab, plain_weights):
    run = lab.start_held(f"run --hosts {ALIAS} --name r -- python train.py")
    run.process.send_signal(signal.SIGINT)
    run.wait_for(lambda: "saving" in run.output)
    lab.release()
    run.expect_exit(130)
    lab.execute(lab.there, "nft", f"insert rule inet wall input tcp dport {PORT} reject with tcp reset")
    assert "`paceline run --resume runs/r --no-hosts`" in lab.start("run --resume runs/r").expect_exit(7)
    lab.start("run --resume runs/r --no-hosts").expect_exit()
    lab.assert_weights(plain_weights)


def test_a_host_that_cannot_take_part_is_explained_before_the_program_starts(lab):
    empty, older = lab.gates / "empty", lab.gates / "older"
    for environment in (empty, older):
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", environment], check=True, timeout=60)
    (next(older.glob("lib/*/site-packages")) / "paceline.py").write_text('__version__ = "0.0.1"\n')
    install = "leave --remote-python out"
    cases = [
        ("--hosts wrong-key", 7, "log in to wrong-key: it has accepted no key", "ssh-copy-id wrong-key"),
        (f"--hosts {ALIAS},stranger", 7, "log in to stranger: ssh does not know its host key", "`ssh stranger` once"),
        (f"--hosts {ALIAS} --remote-python {empty}", 2, f"{ALIAS} has no paceline in {empty}", install),
        (f"--hosts {ALIAS} --remote-python {older}", 2, f"{ALIAS} has paceline 0.0.1", install),
        (f"--hosts {ALIAS} --remote-python /nowhere", 2, "no Python 3.14 or newer at '/nowhere'", "--remote-python"),
        (f"--hosts {ALIAS} --remote-folder {lab.full}", 8, "No space left on device", "free disk space there"),
    ]
    known = (lab.server.folder / "known").read_text()
    for flags, code, cause, fix in cases:
        what, _, advice = lab.start(f"run {flags} -- python train.py").expect_exit(code).partition("fix:")
        assert cause in what
        assert fix in advice
    assert (lab.server.folder / "known").read_text() == known
    assert not (lab.project / "runs").exists()
    lab.assert_nothing_is_left()


def test_a_remote_error_at_the_start_ends_the_run_and_is_shown_with_its_host(lab):
    output = lab.start(f"run --hosts {ALIAS} --name r -- python train.py fail").expect_exit(1)
    assert f"error: on {ALIAS}: " in output
    assert "KeyError: 'only there'" in output
    assert f"{ALIAS}: Traceback" in output
    assert "Traceback" in (lab.project / f"runs/r/log/host-{ALIAS}.log").read_text()
    lab.assert_nothing_is_left()


def test_training_continues_in_the_same_process_after_a_reset_and_after_a_silent_link(lab, plain_weights):
    run = lab.start_held(f"run --hosts {ALIAS} {TWO_HALVES} --lease-s 4 -- python train.py")
    signal_all(lab.remote("sshd: "), signal.SIGKILL)
    run.wait_for(lambda: f"reconnected to {ALIAS}" in run.output)

    lab.cut()
    lab.release()
    run.wait_for(lambda: run.output.count("has dropped") >= 2)
    lab.mend()
    run.expect_exit()
    lab.assert_weights(plain_weights)
    assert lab.starts("there") == 1
    wait_for(lambda: not lab.remote("python"))  # The sshd of the cut session waits for its own timeout.


def test_a_killed_join_is_started_again_and_nothing_outlives_a_killed_run(lab):
    run = lab.start_held(f"run --hosts {ALIAS} --reconnect-s 8 -- python train.py")
    signal_all(lab.remote("paceline.cli join"), signal.SIGKILL)
    run.wait_for(lambda: lab.starts("there") == 2)
    assert run.output.count(f"on {ALIAS}: `paceline join` was killed; starting it again") == 1

    run.process.kill()
    lab.assert_nothing_is_left()


def test_a_resume_ends_what_a_killed_run_has_left_on_the_host(lab, plain_weights):
    run = lab.start_held(f"run --hosts {ALIAS} {TWO_HALVES} --name r --save-every 1 -- python train.py")
    run.wait_for(lambda: any_saved(lab.project / "runs/r"))
    left = set(lab.remote("python"))
    run.process.kill()
    wait_for(lambda: not folder_lock.holder(lab.project / "runs/r"))
    resumed = lab.start("run --resume runs/r")
    resumed.wait_for(lambda: left.isdisjoint(lab.remote("python")))
    lab.release()
    resumed.expect_exit()
    lab.assert_weights(plain_weights)
    lab.assert_nothing_is_left()


def test_the_run_finishes_without_a_host_that_is_gone(lab, plain_weights):
    run = lab.start_held(f"run --hosts {ALIAS} --machines 1:2 --shares 1,1 --lease-s 4 -- python train.py")
    lab.execute(lab.there, "nft", f"insert rule inet wall input tcp dport {PORT} ct state new reject with tcp reset")
    signal_all(lab.server.processes(), signal.SIGKILL)
    run.wait_for(lambda: "keeps trying" in run.output)
    lab.release()
    assert run.expect_exit().count("keeps trying") == 1
    lab.assert_weights(plain_weights)


def test_workers_train_in_the_background_over_a_direct_link_where_one_is_open(lab, plain_weights):
    (lab.gates / "hold").touch()
    words = f"run --hosts {ALIAS} --workers 2 --listen 0.0.0.0:{RUN_PORT} --name r --detach -- python train.py half"
    assert "2 workers" in lab.start(words).expect_exit()
    try:
        wait_for((lab.gates / "held-there").exists)
        assert lab.execute(lab.there, "ss", "-Htn", f"dport = :{RUN_PORT}")
    finally:
        lab.release()
    wait_for(lambda: not lab.execute(lab.here, "ss", "-Hltn", f"sport = :{RUN_PORT}"))
    lab.assert_nothing_is_left()
    lab.assert_weights(plain_weights)


def test_workers_need_no_open_port(lab, plain_weights):
    lab.start(f"run --hosts {ALIAS} --workers 2 --servers 2 -- python train.py half").expect_exit()
    lab.assert_weights(plain_weights)
    lab.assert_nothing_is_left()


def test_ddp_sums_over_ssh_and_a_rank_that_has_not_connected_ends_with_its_agent(lab):
    (lab.gates / "hold").touch()
    run = lab.start(f"run --hosts {ALIAS} --ddp --max-restarts 1 -- python ranks.py")
    run.wait_for((lab.gates / "rank-1").exists)
    (rank,) = [pid for pid in lab.remote("ranks.py") if pid not in lab.remote("paceline.cli join")]
    signal_all(lab.remote("paceline.launching.ssh.session"), signal.SIGKILL)
    run.wait_for(lambda: rank not in lab.server.processes())
    run.wait_for(lambda: "all ranks start again" in run.output)
    lab.release()
    run.expect_exit()
    totals = [lab.project / "total", *lab.server.home.glob("paceline-projects/*/project/total")]
    assert [path.read_text() for path in totals] == ["[3.0]"] * 2
    lab.assert_nothing_is_left()


def test_ddp_after_a_crash_ends_the_old_ranks_and_finds_their_files_but_spares_a_live_run(lab):
    def start(name, hosts, prefix=""):
        (lab.gates / name).unlink(missing_ok=True)
        run = lab.start(f"run --ddp --hosts {hosts} --lease-s 600 -- python stubborn.py {name}", prefix)
        run.wait_for((lab.gates / name).exists)
        return run, json.loads((lab.gates / name).read_text())

    (lab.project / "stubborn.py").write_text(STUBBORN)
    (lab.project / ".gitignore").write_text("*.state\n")
    (lab.gates / "hold").touch()
    live, _ = start("live", ALIAS)
    spared = set(lab.remote("python"))

    # A run with another temporary folder cannot see the live one's lock, as if it were on another machine.
    twice = f"{ALIAS},root@{ALIAS}"
    crashing, before = start("crashing", twice, f"env TMPDIR={lab.full}")
    wait_for(lambda: len(lab.remote("sleep 987")) == 2)
    left = {*lab.remote("python"), *lab.remote("sleep 987")} - spared
    crashing.process.kill()
    crashing.process.wait(HANGS_S)

    # Only its lock shows that a suspended run lives.
    with contextlib.ExitStack() as suspension:
        live.process.send_signal(signal.SIGSTOP)
        suspension.callback(live.process.send_signal, signal.SIGCONT)
        again, after = start("crashing", twice)
    assert left.isdisjoint(lab.remote("python") + lab.remote("sleep"))
    assert spared <= set(lab.remote("python"))
    seed = before[0][2]
    assert before == [[False, folder, seed] for folder in ("project", "project-2", "project-2")]
    assert after == [[True, folder, seed] for folder in ("project", "project-2", "project-2")]
    lab.release()
    live.expect_exit()
    again.expect_exit()
    lab.assert_nothing_is_left()
    assert not list(lab.server.home.rglob(kept_copy.UNFINISHED))


def test_ssh_may_ask_in_a_terminal_and_outlasts_ctrl_c_there(lab):
    (lab.gates / "hold").touch()
    keyboard, terminal = os.openpty()
    os.set_blocking(keyboard, False)
    screen = bytearray()

    def shows(text):
        with contextlib.suppress(OSError):
            screen.extend(os.read(keyboard, 1 << 16))
        return text.encode() in screen

    attached = f'exec "$@" <>{os.ttyname(terminal)} >&0 2>&0'  # It becomes the controlling terminal.
    words = f"run --hosts stranger {TWO_HALVES} -- python train.py"
    try:
        run = lab.start(words, prefix=shlex.join(["setsid", "sh", "-c", attached, "sh"]))
        run.wait_for(lambda: shows("continue connecting"))
        os.write(keyboard, b"yes\n")
        run.wait_for(lambda: shows("") and (lab.gates / "held-here").exists())
        os.write(keyboard, b"\x03")
        run.wait_for(lambda: shows("saving a checkpoint"))
        lab.release()
        wait_for(lambda: shows("continue from the last checkpoint"))
        run.expect_exit(130)
        assert not shows("has dropped")
    finally:
        print(screen.decode(errors="replace"))
        os.close(keyboard)
        os.close(terminal)
    lab.assert_nothing_is_left()
