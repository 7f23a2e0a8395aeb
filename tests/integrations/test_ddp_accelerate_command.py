"""The flags and the config file of `accelerate launch` keep their meaning or are refused by name."""

import os
import shlex
import socket
from pathlib import Path
from unittest import mock

import pytest
import torch
from accelerate.commands import launch

from paceline.ddp.launch_commands import Arrangement, RankCommand, arrange, read_command
from paceline.errors import JobError


@pytest.fixture(autouse=True)
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The path of the default config file, on a machine without GPUs where nothing may open a socket."""
    path = tmp_path / "default_config.yaml"
    monkeypatch.setattr(launch, "default_config_file", str(path))
    monkeypatch.setattr(socket.socket, "__init__", mock.Mock(side_effect=AssertionError("a socket was opened")))
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: None)
    return path


def read(flags: str, workers: int | None = None) -> RankCommand:
    before = dict(os.environ)
    command = read_command(shlex.split(f"accelerate launch {flags} a.py"), workers)
    assert os.environ == before
    return command


def arranged(flags: str, workers: int | None = None, *, listen: bool = False) -> Arrangement:
    return arrange(read(flags, workers), workers=workers, devices=None, has_listen=listen, max_restarts=None)


@pytest.mark.parametrize(
    "launcher", ["accelerate launch", "/opt/bin/accelerate-launch", "python -m accelerate.commands.launch"]
)
def test_every_spelling_of_the_launcher_is_removed(launcher: str, caplog: pytest.LogCaptureFixture) -> None:
    command = read_command(f"{launcher} --num-processes=3 -m package --tpu".split(), None)
    assert command.words == ["python", "-u", "-m", "package", "--tpu"]
    assert (command.launcher, command.ranks, command.nodes) == ("accelerate launch", 3, None)
    assert not caplog.records


def test_the_kept_flags() -> None:
    command = read(
        "--cpu --mixed_precision bf16 --dynamo_backend eager --num_cpu_threads_per_process 3 --debug "
        "--main_process_port 1234 --machine_rank 0 --role trainer --max_restarts 2 --no_python"
    )
    expected = {
        "ACCELERATE_USE_CPU": "True",
        "ACCELERATE_MIXED_PRECISION": "bf16",
        "ACCELERATE_DYNAMO_BACKEND": "EAGER",
        "ACCELERATE_DEBUG_MODE": "true",
        "OMP_NUM_THREADS": "3",
        "MASTER_PORT": "1234",
        "ROLE_NAME": "trainer",
    }
    assert expected.items() <= command.environment.items()
    assert (command.words, command.max_restarts) == (["a.py"], 2)


@pytest.mark.parametrize("flags", ["--cpu", "--multi_gpu", "--use_fsdp --main_process_port 0"])
def test_the_placement_of_the_ranks_is_left_to_paceline(flags: str) -> None:
    names = read(f"{flags} --num_processes 4 --num_machines 2").environment.keys()
    assert not names & {"RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", "OMP_NUM_THREADS", "KMP_AFFINITY", "PATH"}


def test_cpus_are_used_if_they_are_asked_for_or_there_is_no_gpu(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert read("").environment["ACCELERATE_USE_CPU"] == "True"
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: torch.device("cuda"))
    assert read("").environment["ACCELERATE_USE_CPU"] == "False"
    config.write_text("distributed_type: MULTI_CPU")
    assert read("").environment["ACCELERATE_USE_CPU"] == "True"
    assert "ACCELERATE_USE_CPU" not in read("--multi_gpu").environment


def test_flags_override_the_config_file(config: Path) -> None:
    config.write_text(
        "{distributed_type: FSDP, num_processes: 8, num_machines: 1, machine_rank: 0, mixed_precision: fp16, "
        "same_network: true, rdzv_backend: static, main_training_function: main, downcast_bf16: 'no', "
        "fsdp_config: {fsdp_version: 2, fsdp_offload_params: true, fsdp_min_num_params: 5}}"
    )
    command = read(f"--config_file {config} --fsdp_min_num_params 7")
    expected = {"FSDP_VERSION": "2", "FSDP_OFFLOAD_PARAMS": "true", "FSDP_MIN_NUM_PARAMS": "7"}
    assert expected.items() <= command.environment.items()
    assert command.environment["ACCELERATE_MIXED_PRECISION"] == "fp16"
    assert (command.ranks, command.nodes) == (8, None)
    assert arranged("", 3) == arranged("--num_processes 3") == (3, 3, 0)
    assert read("--cpu").ranks is None  # accelerate skips its default config file then.


def test_the_arrangement(config: Path) -> None:
    assert arranged("--num_processes 2", listen=True) == (2, 1, 0)
    assert arranged("--num_processes 6 --num_machines 2", listen=True) == (6, 3, 0)
    assert arranged("--num_machines 2", 4, listen=True) == (4, 2, 0)
    with pytest.raises(JobError, match="--workers 3 contradicts --num_processes 2"):
        arranged("--num_processes 2", 3)
    with pytest.raises(JobError, match=r"--num_machines 1.*--listen"):
        arranged("--num_processes 2 --num_machines 1", listen=True)
    config.write_text("{distributed_type: MULTI_GPU, num_processes: 4, num_machines: 2}")
    assert arranged("", listen=True) == (4, 2, 0)
    with pytest.raises(JobError, match=r"num_machines: 2.*default_config.yaml.*--listen"):
        arranged("")


def test_gradient_accumulation_has_no_effect_as_in_accelerate(capfd: pytest.CaptureFixture[str]) -> None:
    assert read("--gradient_accumulation_steps 4") == read("")
    assert "--gradient_accumulation_steps only to DeepSpeed" in capfd.readouterr().err


@pytest.mark.parametrize(
    "flags",
    [
        *("--use_deepspeed", "--zero_stage 2", "--deepspeed_config_file a.json", "--use_megatron_lm", "--tpu"),
        *("--tpu_cluster", "--aws_access_key_id a", "--mpirun_hostfile hosts", "--machine_rank 1", "--same_network"),
        *("--main_process_ip first", "--rdzv_backend static", "--tee 3", "--monitor_interval 1"),
    ],
)
def test_a_flag_is_refused_by_name(flags: str) -> None:
    with pytest.raises(JobError, match=f"accelerate's {flags.split()[0]}.*remove it"):
        read(flags)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("distributed_type: DEEPSPEED", "distributed_type: DEEPSPEED"),
        ("distributed_type: MEGATRON_LM", "distributed_type: MEGATRON_LM"),
        ("distributed_type: XLA", "distributed_type: XLA"),
        ("{distributed_type: MULTI_CPU, mpirun_config: {mpirun_hostfile: hosts}}", "mpirun_hostfile"),
        ("{distributed_type: MULTI_GPU, machine_rank: 1}", "machine_rank: 1"),
        ("{distributed_type: MULTI_GPU, main_process_ip: first}", "main_process_ip: first"),
        ("{distributed_type: MULTI_GPU, num_processes: two}", "num_processes: two"),
        (
            "{compute_environment: AMAZON_SAGEMAKER, distributed_type: DATA_PARALLEL, ec2_instance_type: a, "
            "iam_role_name: b}",
            "compute_environment: AMAZON_SAGEMAKER",
        ),
        *((text, "cannot read") for text in ("", "{", "distributed_type: OTHER", "num_processes: 2")),
    ],
)
def test_a_config_file_is_refused_by_name(text: str, message: str, config: Path) -> None:
    config.write_text(text)
    with pytest.raises(JobError, match=f"{message}.*default_config.yaml"):
        read("")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--cpu --multi_gpu", "only use one of"),
        ("--config_file missing.yaml", "missing.yaml does not exist"),
        ("--num_processes 3 --num_machines 2", "--num_processes 3.*--num_machines 2"),
        ("--num_processes 0", "--num_processes 0 is out of range"),
        ("--mixed_precision fp4", "--mixed_precision"),
        ("--help", "--help starts no ranks"),
    ],
)
def test_a_bad_command_is_an_error(flags: str, message: str) -> None:
    with pytest.raises(JobError, match=message):
        read(flags)
