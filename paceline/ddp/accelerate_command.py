"""Read an `accelerate launch` command and its config file, and let accelerate turn them into environment variables."""

import importlib.util
import logging
import os
from argparse import Namespace
from collections.abc import Sequence
from typing import Any, NoReturn

from paceline.ddp.torchrun_command import (
    RENDEZVOUS_REASON,
    RankCommand,
    at_least,
    parse,
    program_words,
    refusal_reason,
)
from paceline.errors import JobError
from paceline.utils.libraries import ACCELERATE
from paceline.utils.log import notice

ACCELERATE_LAUNCH = "accelerate launch"

_NEEDED_NAMES = {
    "accelerate.commands.launch": "_validate_launch_command default_config_file launch_command_parser "
    "load_config_from_file",
    "accelerate.utils": "check_cuda_p2p_ib_support prepare_multi_gpu_env prepare_simple_launcher_cmd_env",
}

_OTHER_LAUNCHERS = {
    "DeepSpeed": ("use_deepspeed", "deepspeed_", "zero", "offload_", "gradient_clipping"),
    "Megatron-LM": ("use_megatron_lm", "megatron_lm_"),
    "TPU": ("tpu", "vm", "env", "main_training_function", "downcast_bf16"),
    "SageMaker": ("aws_",),
    "MPI": ("mpirun_",),
}
"""The beginnings of the options that belong to launchers which paceline does not replace."""

_TORCHRUN_OPTIONS = ("rdzv_", "tee", "log_dir", "monitor_interval")
"""The beginnings of the options that accelerate hands to torchrun, and that are refused there too."""


def read_accelerate(arguments: Sequence[str], python: str, workers: int | None) -> RankCommand:
    """Read the words after `accelerate launch`.

    Args:
        arguments: accelerate's flags, the script and the script's arguments.
        python: The interpreter that the command names.
        workers: paceline's --workers, which overrides the config file's `num_processes`.

    Raises:
        JobError: accelerate is missing, a setting is invalid, or paceline cannot keep the meaning of a setting.
    """
    if importlib.util.find_spec("accelerate") is None:
        raise JobError("the command needs accelerate, which is not installed", ACCELERATE.fix)
    ACCELERATE.require(_NEEDED_NAMES)
    from accelerate.commands.launch import launch_command_parser

    flags, given = parse(launch_command_parser(), arguments, ACCELERATE_LAUNCH)
    _refuse_flags(flags, given)
    words = [*program_words(flags, python), *flags.training_script_args]
    path, config = _load_config(flags)

    ranks, nodes, sources = _sizes(flags, config, path, workers)
    ranks_per_node = None
    if ranks and nodes:
        if ranks % nodes:
            what = f"{sources['ranks']} does not divide evenly among the machines of {sources['nodes']}"
            raise JobError(what, f"use a multiple of {nodes} ranks")
        sources["ranks_per_node"] = f"{sources['ranks']} with {sources['nodes']}"
        ranks_per_node = ranks // nodes
    max_restarts = None
    if "max_restarts" in given:
        sources["max_restarts"] = f"--max_restarts {flags.max_restarts}"
        max_restarts = at_least(0, flags.max_restarts, sources["max_restarts"])

    try:
        args = _merged(flags, path)
        _refuse_config(args, config, path)
        environment = _environment(args, given, use_cpu=_uses_cpu(args, config, ranks))
    except (ValueError, RuntimeError, TypeError, AttributeError) as error:
        fix = f"correct the flags or {path}" if path else "correct the flags"
        raise JobError(f"accelerate rejects these settings: {str(error).rstrip('. ')}", fix) from error
    if "gradient_accumulation_steps" in given:
        notice(
            "accelerate applies --gradient_accumulation_steps only to DeepSpeed, so it has no effect; "
            "pass the number to `Accelerator` in the script"
        )
    return RankCommand(
        words=words,
        launcher=ACCELERATE_LAUNCH,
        environment=environment,
        ranks=ranks,
        ranks_per_node=ranks_per_node,
        nodes=nodes,
        max_restarts=max_restarts,
        sources=sources,
    )


def _refuse(setting: str, reason: str) -> NoReturn:
    raise JobError(f"--ddp does not support accelerate's {setting}", f"remove it, {reason}")


def _refuse_launcher(setting: str, launcher: str) -> NoReturn:
    _refuse(setting, f"or run the command without paceline, which does not start {launcher} jobs")


def _refuse_flags(flags: Namespace, given: Sequence[str]) -> None:
    for option in given:
        flag = "--tpu_cluster" if option == "tpu_use_cluster" else f"--{option}"
        for launcher, beginnings in _OTHER_LAUNCHERS.items():
            if option.startswith(beginnings):
                _refuse_launcher(flag, launcher)
        if option.startswith(_TORCHRUN_OPTIONS):
            _refuse(flag, refusal_reason(option))
        if option in ("main_process_ip", "same_network"):
            _refuse(flag, RENDEZVOUS_REASON)
    if flags.machine_rank:
        _refuse(f"--machine_rank {flags.machine_rank}", RENDEZVOUS_REASON)


def _refuse_config(args: Namespace, config: Any, path: str | None) -> None:
    """Refuse the settings of the config file that no flag has overridden. Such flags were refused earlier."""
    for launcher, is_used in (
        ("DeepSpeed", args.use_deepspeed),
        ("Megatron-LM", args.use_megatron_lm),
        ("TPU", args.tpu),
    ):
        if is_used:
            _refuse_launcher(f"`distributed_type: {config.distributed_type.value}` in {path}", launcher)
    if args.mpirun_hostfile:
        _refuse_launcher(f"`mpirun_hostfile` in {path}", "MPI")
    for option in ("machine_rank", "main_process_ip"):
        if value := getattr(args, option):
            _refuse(f"`{option}: {value}` in {path}", RENDEZVOUS_REASON)


def _load_config(flags: Namespace) -> tuple[str | None, Any]:
    """Return the path and the contents of the config file that accelerate would use, or None twice."""
    from accelerate.commands import launch
    from yaml import YAMLError  # type: ignore[import-untyped,unused-ignore]

    path = flags.config_file
    if path is None:
        if flags.cpu or not os.path.isfile(launch.default_config_file):
            return None, None
        path = launch.default_config_file
    if not os.path.isfile(path):
        raise JobError(f"accelerate's --config_file {path} does not exist on this machine", "correct the path")
    try:
        config = launch.load_config_from_file(path)
    except (OSError, ValueError, TypeError, AttributeError, YAMLError) as error:
        fix = "correct the file, or write a new one with `accelerate config`"
        raise JobError(f"accelerate cannot read {path}: {str(error).rstrip('.')}", fix) from error
    if config.compute_environment != "LOCAL_MACHINE":
        _refuse_launcher(f"`compute_environment: {config.compute_environment.value}` in {path}", "SageMaker")
    return path, config


def _sizes(
    flags: Namespace, config: Any, path: str | None, workers: int | None
) -> tuple[int | None, int | None, dict[str, str]]:
    """Return the number of ranks, the number of machines, and the settings that they come from."""
    ranks = nodes = None
    sources = {}
    if flags.num_processes is not None:
        sources["ranks"] = f"--num_processes {flags.num_processes}"
        ranks = at_least(1, flags.num_processes, sources["ranks"])
    elif workers is not None:
        sources["ranks"] = f"--workers {workers}"
        ranks = workers
    elif config is not None and config.num_processes not in (None, -1):  # -1 stands for a missing key.
        sources["ranks"] = f"`num_processes: {config.num_processes}` in {path}"
        ranks = at_least(1, config.num_processes, sources["ranks"])

    if flags.num_machines is not None:
        sources["nodes"] = f"--num_machines {flags.num_machines}"
        nodes = at_least(1, flags.num_machines, sources["nodes"])
    elif config is not None and config.num_machines not in (None, 1):  # `accelerate config` writes 1 by default.
        sources["nodes"] = f"`num_machines: {config.num_machines}` in {path}"
        nodes = at_least(1, config.num_machines, sources["nodes"])
    return ranks, nodes, sources


def _changed(args: Namespace, **values: object) -> Namespace:
    return Namespace(**{**vars(args), **values})


def _merged(flags: Namespace, path: str | None) -> Namespace:
    """Return the flags, completed by accelerate from the config file and from its defaults."""
    from accelerate.commands import launch

    # paceline decides where the ranks run. These placeholders keep accelerate from demanding a number of processes,
    # or two GPUs on this machine, and from counting the cores.
    args = _changed(
        flags,
        config_file=path,
        num_processes=flags.num_processes or 2,
        num_machines=2,
        num_cpu_threads_per_process=flags.num_cpu_threads_per_process or 1,
    )
    # accelerate's warning about the defaults that it chose would describe a launch that does not happen.
    logger = logging.getLogger(launch.__name__)
    was_disabled = logger.disabled
    logger.disabled = True
    try:
        return launch._validate_launch_command(args)[0]  # noqa: SLF001
    finally:
        logger.disabled = was_disabled


def _uses_cpu(args: Namespace, config: Any, ranks: int | None) -> bool:
    """Return whether the ranks train on CPUs. Unless accelerate is told so, each rank trains alone there."""
    import torch

    if args.cpu:
        return True
    wants_gpus = args.multi_gpu or args.use_fsdp
    if not wants_gpus and config is not None and (config.use_cpu or config.distributed_type == "MULTI_CPU"):
        return True
    device = torch.accelerator.current_accelerator(check_available=True)
    # Apple's GPUs have no distributed backend, so only a single rank can use one.
    return device is None or (device.type == "mps" and ranks != 1)


def _environment(args: Namespace, given: Sequence[str], *, use_cpu: bool) -> dict[str, str]:
    """Return the variables that accelerate would add or change for its ranks."""
    from accelerate.utils import check_cuda_p2p_ib_support, prepare_multi_gpu_env, prepare_simple_launcher_cmd_env

    if (args.multi_gpu or args.use_fsdp) and not args.cpu:
        # On the first machine, this function would connect to the port to see whether it is free.
        full = prepare_multi_gpu_env(_changed(args, machine_rank=1, main_process_port=None))
    else:
        # For one process, this function leaves MASTER_ADDR and MASTER_PORT alone.
        _, full = prepare_simple_launcher_cmd_env(_changed(args, num_processes=1, num_machines=1, mpirun_hostfile=None))
    environment = {name: value for name, value in full.items() if os.environ.get(name) != value}

    # Without mpirun, this affinity would pin all ranks of a machine to the same cores.
    environment.pop("KMP_AFFINITY", None)
    environment.pop("OMP_NUM_THREADS", None)
    if "num_cpu_threads_per_process" in given:
        environment["OMP_NUM_THREADS"] = full["OMP_NUM_THREADS"]
    if "role" in given:
        environment["ROLE_NAME"] = args.role
    if args.main_process_port:  # 0 asks for any free port.
        environment["MASTER_PORT"] = str(args.main_process_port)
    if use_cpu:
        environment["ACCELERATE_USE_CPU"] = "True"
    elif not check_cuda_p2p_ib_support():
        # accelerate does not start on RTX 4000 cards without these.
        environment |= {name: "1" for name in ("NCCL_P2P_DISABLE", "NCCL_IB_DISABLE") if name not in os.environ}
    return environment
