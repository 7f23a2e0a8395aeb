"""From a bare host to training in one command, the data of `--send`, all GPUs, and links that are cut meanwhile."""

import logging
import os
import re
import shlex
import shutil
import signal
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from paceline.config.hosts import SshHost
from paceline.errors import SaveError
from paceline.launching.project.rules import REPLACED, SENT
from paceline.launching.ssh.route import Route
from paceline.launching.ssh.setup.data import Data
from paceline.links.emulation import namespaces
from tests.cluster.ssh_lab import PROGRAM, Lab, folder_of_wheels
from tests.devices import fake_device
from tests.support import ssh_server
from tests.support.guides import ROOT
from tests.support.models import HANGS_S, wait_for
from tests.support.processes import signal_all
from tests.support.ssh_server import ALIAS
from tests.support.terminals import execute

pytestmark = pytest.mark.skipif(bool(ssh_server.why_unavailable()), reason=ssh_server.why_unavailable())

TWO_HALVES = "--shares 1,1"


def files_below(folder):
    paths = [path for path in folder.rglob("*") if path.is_file()]
    return {
        str(path.relative_to(folder)): path.read_bytes()
        for path in paths
        if ".paceline-" not in str(path.relative_to(folder))
    }


# A bare host ----------------------------------------------------------------------------------------------------------


@pytest.mark.timeout(900)  # It packs and installs several GB.
def test_one_command_trains_on_a_bare_host_and_the_next_installs_and_sends_nothing(tmp_path):
    script = (ROOT / "tests/support/trainer_script.py").read_text()
    script = script.replace("torch.randint(32, (32, 8))", 'torch.load("data/tokens.pt")')
    command = f"run --hosts {ALIAS} --send data -- python train.py"
    with (
        folder_of_wheels(without="ruff") as index,
        Lab(tmp_path, {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": index}, is_bare=True) as lab,
    ):
        (lab.project / "train.py").write_text(script)
        (lab.project / ".gitignore").write_text("data/\nout/\nimports-*\n")
        (lab.project / "data").mkdir()
        torch.save(torch.randint(32, (32, 8)), lab.project / "data/tokens.pt")
        execute(lab.project, "python train.py")
        expected = load_file(shutil.move(lab.project / "out", tmp_path / "plain") / "model.safetensors")

        first = lab.start(command).expect_exit()
        torch.testing.assert_close(load_file(lab.project / "out/model.safetensors"), expected, rtol=0, atol=1e-5)
        assert "machines 0 and 1 take turns" in first
        assert re.search(r"Installing Python 3\.\d+, this paceline, torch \d", first)
        assert "sending ruff, paceline" in first
        assert [path.name for path in lab.server.home.iterdir()] == ["paceline-projects"]
        lab.assert_nothing_is_left()
        assert not list((lab.server.folder / "tmp").iterdir())

        second = lab.start(command).expect_exit()
        assert "nothing has changed" in second
        assert not re.search("Installing|sending |received ", second)

        shown = lab.start(f"clean --hosts {ALIAS}").expect_exit()
        assert all(text in shown for text in ("environments", "a project's copy", "--send", "Nothing was removed"))
        lab.start(f"clean --hosts {ALIAS} --yes").expect_exit()
        assert not list(lab.server.home.iterdir())


def test_cleaning_spares_a_running_program_and_the_users_own_files(lab):
    own = lab.server.home / "my 'large\" disk"
    (own / "notes").mkdir(parents=True)
    folder = shlex.quote(f"--remote-folder=~/{own.name}")
    run = lab.start_held(f"run --hosts {ALIAS} {folder} {TWO_HALVES} -- python train.py")
    assert "a run is using" in lab.start(f"clean --hosts {ALIAS} {folder} --yes").expect_exit(2)

    # Another account has a folder of the same name, and no run.
    with tempfile.TemporaryDirectory() as other, Lab(Path(other)) as neighbour:
        (neighbour.server.home / own.name / ".paceline").mkdir(parents=True)
        assert "Removed" in neighbour.start(f"clean --hosts {ALIAS} {folder} --yes").expect_exit()
    lab.release()
    run.expect_exit()
    lab.start(f"clean --hosts {ALIAS} {folder} --yes").expect_exit()
    assert [path.name for path in own.iterdir()] == ["notes"]


# Data -----------------------------------------------------------------------------------------------------------------


def send(lab, *paths, folder="~/the folder"):
    with namespaces.inside(lab.here):
        Data(paths).send(Route(SshHost.parse(ALIAS), HANGS_S), folder, "~/software")
    return lab.server.home / "the folder" / SENT


@pytest.fixture
def sender(lab, monkeypatch, caplog):
    monkeypatch.chdir(lab.project)
    monkeypatch.setenv("PATH", lab.server.path)
    caplog.set_level(logging.INFO, "paceline")
    (lab.project / "data").mkdir()
    return lab


def test_a_folder_is_mirrored_without_its_secrets_and_what_the_host_has_written_is_kept(sender, tmp_path, caplog):
    (sender.server.home / ".bashrc").write_text("echo Welcome; printf 'no newline'\n")
    data = sender.project / "data"
    odd = "-a b'c\"d,e:f $(touch made) *"
    contents = {"data/same": b"1", "data/edited": b"1", "data/gone": b"1", "data/named.key": b"1", odd: b"1"}
    for name, content in (contents | {"data/kaggle.json": b"1", "data/a[1].pem": b"1"}).items():
        (sender.project / name).write_bytes(content)
    (tmp_path / "elsewhere").write_bytes(b"2")
    for name, target in {"linked": tmp_path / "elsewhere", "dead": "nowhere", "loop": "."}.items():
        (data / name).symlink_to(target)
    paths = ("data", "data/named.key", odd)
    there = send(sender, *paths)
    contents["data/linked"] = b"2"
    assert files_below(there) == contents

    time.sleep(1.1)  # rsync compares whole seconds.
    (there / "data/result").write_bytes(b"mine")
    (data / "edited").write_bytes(b"2")
    (data / "gone").unlink()
    send(sender, *paths)
    assert "sent 1 new or changed file" in caplog.messages[-1]
    del contents["data/gone"]
    assert files_below(there) == contents | {"data/edited": b"2"}
    assert list(files_below(next((there / REPLACED).iterdir()))) == ["data/result"]


def test_a_transfer_continues_after_a_cut_where_it_was(sender, caplog):
    content = os.urandom(60_000_000)
    (sender.project / "data/large").write_bytes(content)
    # The link stalls by itself after two thirds, however fast this machine is.
    rule = "type filter hook input priority -1; iif eth0 quota over 40 mbytes drop;"
    sender.execute(sender.there, "nft", f"table inet cut {{ chain input {{ {rule} }}; }}")
    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send, sender, "data")
        wait_for(lambda: "has dropped" in caplog.text)
        sender.mend()
        assert (sending.result(HANGS_S) / "data/large").read_bytes() == content
    assert sender.received_bytes() < 1.3 * len(content)


def test_a_disk_that_is_too_small_for_the_data_is_named(sender):
    (sender.project / "data/large").write_bytes(os.urandom(3_000_000))
    with pytest.raises(SaveError, match=r"too full.*--remote-folder"):
        send(sender, "data", folder=str(sender.full))


def test_a_program_that_misses_a_file_gets_the_flag_that_sends_it(lab, plain_weights):
    (lab.project / "train.py").write_text(f"open('data/train.txt').close()\n{PROGRAM}")
    (lab.project / ".gitignore").write_text("*.txt\n")
    (lab.project / "data").mkdir()
    for name in ("train.txt", "test.txt", "README.md"):
        (lab.project / "data" / name).touch()
    command = f"run --hosts {ALIAS} {TWO_HALVES} {{}} -- python train.py"
    (flag,) = re.findall(r"fix: data/train.txt has stayed .* add `(.*?)`", lab.start(command.format("")).expect_exit(1))
    lab.start(command.format(flag)).expect_exit()
    lab.assert_weights(plain_weights)
    lab.start(command.format("")).expect_exit(1)  # Data that is no longer kept up to date must not be read.


def test_a_program_that_has_joined_and_names_no_path_gets_that_flag_too(lab):
    loading = """
import os, pathlib, time, paceline
worker = paceline.join()
config = pathlib.Path("base" + "-model", "config.json")
was_read = pathlib.Path(os.environ["GATES"], "read")
if not config.exists():
    while not was_read.exists():
        time.sleep(0.02)
    raise OSError("cannot reach the model hub")
config.read_text()
was_read.touch()
"""
    (lab.project / "train.py").write_text(loading + PROGRAM.replace("    worker = paceline.join()\n", ""))
    (lab.project / ".gitignore").write_text("base-model/\n")
    (lab.project / "base-model").mkdir()
    (lab.project / "base-model/config.json").touch()
    fix = lab.start(f"run --hosts {ALIAS} -- python train.py").expect_exit(1).rpartition("fix: ")[2]
    assert "add `--send base-model`" in fix
    assert f"log/host-{ALIAS}.log" in fix


# GPUs -----------------------------------------------------------------------------------------------------------------

SAYS_DEVICE = (
    'import os\nopen(f"{os.environ[\'GATES\']}/copy-{os.getpid()}", "w").write(os.getenv("SSH_CONNECTION", "")[:1])\n'
)


@pytest.mark.parametrize(
    ("flags", "here", "there"),
    [
        ("-- python train.py", 2, 2),
        ("--remote-devices 1 --turns 1,1,1 -- python train.py", 2, 1),
        ("--workers 4 -- python train.py quarter", 2, 2),
        ("--workers 2 -- python train.py half", 1, 1),
        ("--ddp -- python ranks.py", 2, 2),
    ],
)
def test_all_devices_of_both_hosts_train_unless_the_user_limits_them(tmp_path, plain_weights, flags, here, there):
    devices = fake_device.environment(2)
    with Lab(tmp_path, devices) as lab:
        for name in ("train.py", "ranks.py"):
            (lab.project / name).write_text(SAYS_DEVICE + (lab.project / name).read_text())
        prefix = f"env {' '.join(f'{name}={value}' for name, value in devices.items())}"
        output = lab.start(f"run --hosts {ALIAS} {flags}", prefix).expect_exit()
        assert f"GPUs that train: {here} of 2 on this machine, {there} of 2 on {ALIAS}" in output
        is_remote = sorted(bool(path.read_text()) for path in lab.gates.glob("copy-*"))
        assert is_remote == [False] * here + [True] * there
        if "--ddp" in flags:
            assert (lab.project / "total").read_text() == "[10.0]"
        else:
            lab.assert_weights(plain_weights)


def test_more_workers_than_devices_are_refused_before_the_program_starts(lab):
    output = lab.start(f"run --hosts {ALIAS} --workers 3 -- python train.py").expect_exit(2)
    assert "start 2 copies of the program, one for each GPU, but the run needs 3" in output
    assert not list(lab.gates.iterdir())


# Checks ---------------------------------------------------------------------------------------------------------------


def test_check_compares_the_real_machines_with_one_process(lab):
    report = lab.start(f"check --hosts {ALIAS} --steps 4 -- python train.py").expect_exit()
    assert re.search("weights +agrees.*resume +agrees", report, re.DOTALL)
    assert f"{ALIAS}: received 2 files" in report
    assert not list(lab.server.home.glob("paceline-projects/*/project/weights.pt"))
    lab.assert_nothing_is_left()

    other = PROGRAM.replace("lr=0.05, momentum=0.9)", "lr=0.05, momentum=0.9)\nassert where == 'here'")
    (lab.project / "train.py").write_text(other)
    assert "AssertionError" in lab.start(f"check --hosts {ALIAS} --steps 4 -- python train.py").expect_exit(1)


def test_doctor_tests_each_host_and_its_link(lab):
    output = lab.start(f"doctor --hosts {ALIAS},wrong-key").expect_exit(7)
    working, _, refusing = output.partition(f"\n{ALIAS}\n")[2].partition("\nwrong-key\n")
    for step in ("login", "environment", "devices", "disk", "round trip", "bandwidth"):
        assert re.search(f"ok +{step}", working)
    assert re.search("failed +login .*accepted no key", refusing)
    lab.assert_nothing_is_left()


# Outages --------------------------------------------------------------------------------------------------------------


def test_a_redial_avoids_a_dead_shared_connection(lab, plain_weights):
    with (lab.server.folder / "ssh.conf").open("a") as file:
        file.write(f"ControlMaster auto\nControlPath {lab.server.folder}/master\nControlPersist 300\nStdinNull yes\n")
    client = str(lab.server.folder / "bin/ssh")
    lab.execute(lab.here, client, "-fN", ALIAS)
    master = int(re.findall(r"pid=(\d+)", lab.execute(lab.here, "sh", "-c", f"{client} -O check {ALIAS} 2>&1"))[0])
    lab.callback(signal_all, [master], signal.SIGKILL)
    run = lab.start_held(f"run --hosts {ALIAS} {TWO_HALVES} --lease-s 4 -- python train.py")
    signal_all([master], signal.SIGSTOP)
    run.wait_for(lambda: f"reconnected to {ALIAS}" in run.output)
    lab.release()
    assert "keeps trying" not in run.expect_exit()
    lab.assert_weights(plain_weights)


@pytest.mark.parametrize("mode", [TWO_HALVES, "--workers 2"])
def test_an_outage_while_the_host_is_loading_is_survived(lab, plain_weights, mode):
    loading = """
import os, pathlib, time
if "SSH_CONNECTION" in os.environ and not (mark := pathlib.Path(os.environ["GATES"], "loading")).exists():
    mark.touch()
    while not mark.with_name("cut").exists():
        time.sleep(0.02)
    raise ConnectionError("the model's download has failed")
"""
    (lab.project / "train.py").write_text(loading + PROGRAM)
    run = lab.start(f"run --hosts {ALIAS} {mode} --lease-s 4 -- python train.py {'half' * ('workers' in mode)}")
    run.wait_for((lab.gates / "loading").exists)
    lab.cut()
    (lab.gates / "cut").touch()
    run.wait_for(lambda: "has dropped" in run.output and not lab.remote("paceline.cli join"))
    lab.mend()
    run.expect_exit()
    lab.assert_weights(plain_weights)
