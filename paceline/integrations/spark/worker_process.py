"""The child process of a Spark task. It reads its order from an inherited file, and writes its outcome to another.

For a split model, it runs its own command again for each further rank.
"""

import json
import mmap
import os
import sys
from collections.abc import Callable
from typing import Any

import cloudpickle
import msgspec

from paceline.client.interrupts import Interrupts
from paceline.client.reconnection import RankTaken, RestartRequired
from paceline.errors import PacelineError
from paceline.integrations.spark.partition import Partition
from paceline.run.launcher.follower_processes import FOLLOWER, FollowerProcesses, follow_parent
from paceline.run.launcher.joined_ranks import lead
from paceline.run.launcher.script_restart import wait_for_slot
from paceline.supervisor.lifeline import exit_when_closed

JOIN_S = 30.0
"""How long a worker retries the join handshake."""


def work(invitation: str, function: bytes, rank: int, spilled: dict[str, Any], order_file: int) -> Any:
    """Run the worker. Return None, "restart", or an error's class name, problem and fix."""

    def find() -> Callable[[Any], Any]:
        train = cloudpickle.loads(function)  # Only now, so that names such as `clip_grad_norm_` bind to the patches.
        return lambda worker: train(worker, Partition(**spilled, seed=worker.job.seed + worker.rank))

    followers = FollowerProcesses(invitation, dict(os.environ), inherited=(order_file, spilled["descriptor"]))
    try:
        joined = follow_parent() or lead(wait_for_slot(invitation, rank, JOIN_S), followers.start)
        joined.run(find, Interrupts())
    except RankTaken:
        raise  # The replacement reports for this rank.
    except RestartRequired:
        return "restart"
    except PacelineError as error:
        public = next(kind for kind in type(error).__mro__ if kind.__module__ == PacelineError.__module__)
        return [public.__name__, error.what, error.fix]
    return None


if __name__ == "__main__":
    report = int(sys.argv.pop())
    order_file = int(sys.argv.pop())
    order = msgspec.msgpack.decode(mmap.mmap(order_file, 0, access=mmap.ACCESS_READ))
    if FOLLOWER in os.environ:  # It ends with its leader, which reports for it.
        work(**order, order_file=order_file)
    else:
        exit_when_closed()  # The task holds standard input open for as long as it lives.
        os.write(report, json.dumps(work(**order, order_file=order_file)).encode())
