"""Ranks as threads: with paceline's backend on links in memory, or with real Gloo."""

import functools
import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import torch
import torch.distributed as dist

from paceline.ddp.backend.link_group import LinkGroup
from paceline.ddp.backend.runner import Runner

TIMEOUT = timedelta(seconds=60)


class MemoryLinks:
    def __init__(self, rank, runners):
        self.rank = rank
        self.runners = runners
        self.sent_bytes = Counter()
        self.held = None
        """While this is a list, it collects the messages instead of the receivers."""

    def post(self, peer, topic, payload):
        self.sent_bytes[peer] += len(payload)
        deliver = functools.partial(self.runners[peer].deliver, self.rank, topic, bytes(payload))
        if self.held is None:
            deliver()
        else:
            self.held.append(deliver)

    def release(self):
        held, self.held = self.held, None
        for deliver in held:
            deliver()

    def wait_for_room(self, peer):
        pass

    def flush(self):
        pass


class JitteryLinks(MemoryLinks):
    """Delivers to each peer in order, from a thread that is sometimes late."""

    def __init__(self, rank, runners):
        super().__init__(rank, runners)
        self._threads = {}

    def post(self, peer, topic, payload):
        self._threads.setdefault(peer, ThreadPoolExecutor(1)).submit(self._deliver, peer, topic, bytes(payload))

    def _deliver(self, peer, topic, payload):
        time.sleep(random.choice([0, 0, 0, 0.002]))
        super().post(peer, topic, payload)


class World:
    def __init__(self, size, links=MemoryLinks, host_ids=None):
        self.runners = []
        self.links = [links(rank, self.runners) for rank in range(size)]
        for each in self.links:
            each.host_ids = host_ids or [""] * size
        self.runners += [Runner(rank, links) for rank, links in enumerate(self.links)]
        self.groups = self.new_group("0", range(size))

    def new_group(self, name, ranks):
        runners = [self.runners[rank] for rank in ranks]
        return [LinkGroup(each, each.new_group(name, ranks, "gloo"), dist.HashStore(), TIMEOUT) for each in runners]


@functools.cache
def gloo_groups(size, name=""):
    store = dist.HashStore()

    def connect(rank):
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        options._timeout = TIMEOUT
        group = dist.ProcessGroup(store, rank, size)
        backend = dist.ProcessGroupGloo(store, rank, size, options)
        group._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
        group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, backend)
        return group

    return on_each(connect, range(size))


def on_each(function, groups):
    """Return the function's result for each group, from one thread each."""
    with ThreadPoolExecutor(len(groups)) as pool:
        return list(pool.map(function, groups))
