"""Programs for torchrun that fail or wait. The first argument names one."""

import atexit
import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

RANK = int(os.environ.get("RANK", 0))


def raises():
    if RANK == 1:
        raise ValueError("no such column")
    dist.barrier()


def exits_early():
    if RANK == 0:
        dist.barrier()


def differs():
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    if RANK == 0:
        model(torch.ones(2)).sum().backward()
    else:
        dist.barrier()


def uses_two_groups():
    groups = [dist.group.WORLD, dist.new_group()]
    dist.all_reduce(torch.ones(1), group=groups[RANK])


def waits_for_a_thread():
    """Both main threads wait, until the file `go` lets a thread of rank 0 send."""
    data = dist.new_group()

    def load():
        while not Path("go").exists():
            time.sleep(0.05)
        dist.send(torch.ones(1), 1, group=data)

    if RANK == 0:
        threading.Thread(target=load).start()
    else:
        dist.recv(torch.zeros(1), 0, group=data)
    dist.barrier()


def ends_with_calls_under_way():
    """Only rank 0 reads. Rank 1 leaves through `os._exit`, and rank 2 has not waited for its last sum."""
    weights = torch.full([8_000_000], float(RANK))
    pair = dist.new_group([0, 1])
    work = dist.all_reduce(totals := torch.ones(2_000_000), async_op=True)
    if RANK == 1:
        work.wait()
        dist.broadcast(weights, 1, pair)
        os._exit(0)
    if RANK == 0:
        dist.broadcast(weights, 1, pair)
        work.wait()
        print("received", weights.min().item(), totals.min().item())


def is_killed_once():
    """It continues from its own checkpoint."""
    saved = Path("step")
    for step in range(int(saved.read_text()) if saved.exists() else 0, 6):
        if (RANK, step, os.environ["TORCHELASTIC_RESTART_COUNT"]) == (1, 3, "0"):
            os.kill(os.getpid(), signal.SIGKILL)
        dist.all_reduce(total := torch.tensor([step]))
        if RANK == 0:
            print(f"step {step} gives {total.item()}")
            saved.write_text(str(step + 1))
        dist.barrier()


def waits():
    """Rank 0 waits for rank 1 until the file `go` exists."""
    Path(f"process-{RANK}").write_text(str(os.getpid()))
    while RANK and not Path("go").exists():
        time.sleep(0.05)
    dist.barrier()


def sends_and_leaves():
    """The sender ends while its message is still on its way."""
    tensor = torch.full([10_000_000], float(RANK))
    if RANK:
        dist.send(tensor, 0)
    else:
        dist.recv(tensor)
        print("received", tensor.min().item())


def starts_anew():
    """A group's name returns with other ranks, and an exit handler that is older than the group still uses it."""
    for ranks in [0], [0, 1]:
        group = dist.new_group(ranks, backend="nccl" if RANK else "gloo")  # As with a GPU on only one machine.
        if RANK in ranks:
            dist.barrier(group)
        dist.destroy_process_group()
        dist.init_process_group()


def prints_together():
    class Late:
        def __str__(self):
            dist.barrier()  # Each rank's `print` has written its first word.
            time.sleep(0.3)
            return str(RANK)

    print("rank", Late())


def sum_at_exit():
    dist.all_reduce(total := torch.ones(1))
    print("at exit", total.item())


if __name__ == "__main__":
    if sys.argv[1] == "starts_anew":
        atexit.register(sum_at_exit)
    if sys.argv[1] == "spawns_itself":
        dist.init_process_group("gloo", "tcp://127.0.0.1:1", rank=0, world_size=8)
    elif sys.argv[1] != "never_joins" or RANK == 0:
        dist.init_process_group()
        globals()[sys.argv[1]]()
