"""torchrun's flags keep their meaning or are refused by name, and they are reconciled with paceline's flags."""

import os
import shlex
import subprocess
import sys

import pytest
import torch
from torch.distributed import launch, run
from torch.distributed.elastic.utils import macros

from paceline.ddp.launch_commands import Arrangement, RankCommand, arrange, local_ranks, read_command
from paceline.errors import JobError


def read(text: str) -> RankCommand:
    return read_command(shlex.split(text), None)


def arranged(
    flags: str,
    workers: int | None = None,
    devices: int | None = None,
    listen: bool = False,
    restarts: int | None = None,
) -> Arrangement:
    command = read(f"torchrun {flags} a.py")
    return arrange(command, workers=workers, devices=devices, has_listen=listen, max_restarts=restarts)


@pytest.mark.parametrize(
    "text",
    ["a.py torchrun", "python -u a.py -m torch.distributed.run", "python -c torchrun", "accelerate env", "python"],
)
def test_a_command_without_a_launcher_is_unchanged(text: str) -> None:
    assert read(text) == RankCommand(text.split())


def test_a_command_without_a_launcher_imports_no_library() -> None:
    code = (
        "import sys; from paceline.ddp.launch_commands import read_command; read_command(['a.py'], 2); "
        "assert not {'torch', 'accelerate'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize(
    ("launcher", "python"),
    [
        ("torchrun", "python"),
        ("/opt/env/bin/torchrun", "python"),
        ("-m torch.distributed.run", "python"),
        ("python -u -m torch.distributed.run", "python"),
        ("python3 -W ignore -mtorch.distributed.run", "python3"),
        ("/opt/env/bin/python -m torch.distributed.launch --use_env", "/opt/env/bin/python"),
    ],
)
def test_every_spelling_of_the_launcher_is_removed(launcher: str, python: str) -> None:
    command = read(f"{launcher} --nproc_per 3 a.py --nnodes 5")
    assert command == RankCommand([python, "-u", "a.py", "--nnodes", "5"], "torchrun", ranks_per_node=3)


@pytest.mark.parametrize("is_legacy", [False, True])
@pytest.mark.parametrize("text", ["a.py --out ${local_rank}.log $local_rank $$ $HOME", "-m package.train --lr 1"])
def test_a_rank_gets_the_arguments_that_torchrun_gives_it(text: str, is_legacy: bool) -> None:
    module = launch if is_legacy else run
    _, _, arguments = run.config_from_args(module.parse_args(text.split()))
    assert read(f"-m {module.__name__} {text}").words_of(3) == ["python", *macros.substitute(arguments, "3")]


def test_the_shell_syntax_of_a_plain_command_is_kept() -> None:
    assert read("sh -c 'echo $$ ${local_rank}'").words_of(1) == ["sh", "-c", "echo $$ 1"]


def test_the_kept_flags() -> None:
    before = dict(os.environ)
    command = read(
        "torchrun --nnodes 2:2 --nproc-per-node=4 --max_restarts 0 --role trainer --rdzv-id 7 "
        "--master-addr first --master_port 1234 --no-python ./train.sh x"
    )
    variables = {"ROLE_NAME": "trainer", "TORCHELASTIC_RUN_ID": "7", "MASTER_ADDR": "first", "MASTER_PORT": "1234"}
    assert command == RankCommand(["./train.sh", "x"], "torchrun", variables, 8, 4, 2, 0)
    assert os.environ == before


def test_the_devices_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    assert read("torchrun --nproc-per-node cpu a.py").ranks_per_node == run.determine_local_world_size("cpu")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(JobError, match="--nproc-per-node gpu does not work"):
        read("torchrun --nproc-per-node gpu a.py")


def test_variables_count_as_flags(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PET_NPROC_PER_NODE", "3")
    monkeypatch.setenv("PET_RUN_PATH", "0")
    monkeypatch.setenv("PYTHON_EXEC", "/opt/python")
    assert read("torchrun a.py") == RankCommand(["/opt/python", "-u", "a.py"], "torchrun", ranks_per_node=3)
    assert read("torchrun --nproc-per-node 2 a.py").ranks_per_node == 2
    with pytest.raises(JobError, match="--workers 2 contradicts PET_NPROC_PER_NODE=3"):
        arranged("", workers=2)
    monkeypatch.setenv("PET_NODE_RANK", "1")
    with pytest.raises(JobError, match=r"PET_NODE_RANK.*unset it"):
        read("torchrun a.py")
    monkeypatch.setenv("PET_STANDALONE", "yes")
    with pytest.raises(JobError, match="0 or 1"):
        read("torchrun a.py")


def test_every_other_flag_is_refused_by_name() -> None:
    kept = "help nnodes nproc_per_node standalone max_restarts module no_python role rdzv_id master_addr master_port"
    kept += " print_completion"  # It ends the command with its own output, as under torchrun.
    others = [each for each in run.get_args_parser()._actions if each.option_strings and each.dest not in kept.split()]
    assert len(others) > 10
    for action in others:
        value = "" if action.nargs == 0 else next(iter(action.choices or ["0"]))
        with pytest.raises(JobError, match=f"torchrun's --{action.dest.replace('_', '-')}.*remove it"):
            read(f"torchrun {action.option_strings[0]} {value} a.py")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("torchrun --rdzv_endpoint first:1 a.py", "--rdzv-endpoint.*--listen.*paceline join"),
        ("torchrun --nnodes 1:4 a.py", "--nnodes 1:4 is a range"),
        ("torchrun --nnodes two a.py", "--nnodes two is not a number"),
        ("torchrun --nnodes 2 --standalone a.py", "--standalone.*--nnodes 2"),
        ("torchrun --nproc-per-node 0 a.py", "--nproc-per-node 0 is out of range"),
        ("torchrun --max-restarts -1 a.py", "--max-restarts -1 is out of range"),
        ("torchrun -m --no-python a", "--module.*--no-python"),
        ("torchrun --unknown a.py", "--unknown"),
        ("torchrun --help", "--help starts no ranks"),
        ("torchrun", "training_script"),
        ("-m torch.distributed.launch --no-python a", "add --use-env"),
    ],
)
def test_a_bad_command_is_an_error(text: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(JobError, match=message):
        read(text)
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize(
    ("flags", "own", "expected"),
    [
        ("", {}, (2, 2, 0)),
        ("", {"workers": 3, "restarts": 1}, (3, 3, 1)),
        ("", {"devices": 4}, (4, 4, 0)),
        ("--standalone --nproc-per-node 3 --max-restarts 2", {"restarts": 2}, (3, 3, 2)),
        ("--max-restarts 2", {"listen": True}, (2, 1, 2)),
        ("", {"listen": True, "workers": 1}, (1, 1, 0)),
        ("", {"listen": True, "workers": 5, "devices": 2}, (5, 2, 0)),
        ("--nproc-per-node 2", {"listen": True}, (4, 2, 0)),
        ("--nproc-per-node 2 --nnodes 3", {"listen": True}, (6, 2, 0)),
        ("--nnodes 3", {"listen": True, "devices": 2}, (6, 2, 0)),
    ],
)
def test_the_arrangement(flags: str, own: dict, expected: tuple[int, int, int]) -> None:
    assert arranged(flags, **own) == expected


@pytest.mark.parametrize(
    ("flags", "own", "message"),
    [
        ("--nproc-per-node 2", {"workers": 3}, "--workers 3.*--nproc-per-node 2"),
        ("--nproc-per-node 2", {"workers": 3, "listen": True}, "--workers 3.*multiple of --nproc-per-node 2"),
        ("--nproc-per-node 2", {"devices": 3}, "--devices 3.*--nproc-per-node 2"),
        ("--nproc-per-node 2 --nnodes 2", {"workers": 6, "listen": True}, "--workers 6.*--nnodes 2"),
        ("--nnodes 2", {}, "--nnodes 2.*--listen"),
        ("--nnodes 3", {"workers": 2, "listen": True}, "--workers 2.*--nnodes 3"),
        ("--standalone", {"listen": True}, "--standalone.*--listen"),
        ("--nnodes 1", {"workers": 2, "listen": True}, "--nnodes 1.*--listen"),
        ("", {"workers": 2, "devices": 3}, r"--workers 2.*--devices \(3 here\)"),
        ("", {"workers": 2, "devices": 2, "listen": True}, r"--devices \(2 here\).*--workers 2.*nobody could join"),
        ("", {"workers": 2, "devices": 3, "listen": True}, r"--devices \(3 here\).*--workers 2"),
        ("--max-restarts 0", {"restarts": 1}, "--max-restarts 1.*--max-restarts 0"),
    ],
)
def test_a_contradiction_names_both_flags(flags: str, own: dict, message: str) -> None:
    with pytest.raises(JobError, match=message) as caught:
        arranged(flags, **own)
    assert caught.value.fix


def test_the_ranks_of_a_machine_that_joins() -> None:
    command = read("torchrun --nproc-per-node 2 a.py")
    assert [local_ranks(command, devices) for devices in (None, 2)] == [2, 2]
    assert [local_ranks(read("a.py"), devices) for devices in (None, 3)] == [1, 3]
    with pytest.raises(JobError, match=r"--devices 3.*--nproc-per-node 2"):
        local_ranks(command, 3)
