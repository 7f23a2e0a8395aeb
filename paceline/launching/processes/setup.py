"""Process-wide settings: thread counts and exit."""

import atexit
import os
import sys
from typing import NoReturn

from paceline.config.cpu_count import cores
from paceline.launching.cluster.cpu_binding import threads_per_worker
from paceline.launching.processes.interpreter import THREADS
from paceline.model.allocator import keep_freed_memory

SWITCH_S = 0.0005
"""A short GIL switch interval keeps Python computation from delaying the network thread."""


def configure_process(threads: int, keeps_memory: bool = True) -> int:
    """Tune this process for training, and return its thread count. With 0 `threads`, PyTorch's default stays."""
    import torch

    configure_interpreter(keeps_memory)
    if threads:
        use_threads(threads)
    return torch.get_num_threads()


def configure_interpreter(keeps_memory: bool = True) -> None:
    """Tune thread switches and the memory allocator, without importing PyTorch."""
    sys.setswitchinterval(SWITCH_S)
    if keeps_memory:
        keep_freed_memory()


def share_cores(workers: int, threads: int) -> None:
    """Divide the cores among this host's `workers`, unless the user has changed PyTorch's default of `threads`."""
    import torch

    if THREADS[0] not in os.environ and torch.get_num_threads() == threads:
        use_threads(threads_per_worker(cores(), workers, os.environ))


def use_threads(count: int) -> None:
    """Set the thread count of PyTorch and other libraries, whether or not they are imported yet."""
    import torch

    os.environ.update(dict.fromkeys(THREADS, str(count)))
    torch.set_num_threads(count)
    if count > 1:
        import threadpoolctl

        threadpoolctl.threadpool_limits(count)


def warm_up_optimizers() -> None:
    """Trigger the slow imports of the first optimizer step before any peer is waiting.

    SGD needs the same ones as Adam, whose step would also initialize the host's accelerator.
    """
    import torch

    parameter = torch.nn.Parameter(torch.zeros(1, device="cpu"))
    parameter.grad = torch.zeros(1, device="cpu")
    torch.optim.SGD([parameter], lr=0.0).step()


def fast_exit(code: int) -> NoReturn:
    """Run the exit handlers, but skip the slow teardown of the interpreter and PyTorch."""
    atexit._run_exitfuncs()
    os._exit(code)
