"""A whole way of sharing a step in one file: under `worker.backward`, each of N machines computes every Nth row.

It is only an example, so it takes for granted that the batch is one tensor, and the loss a mean over its rows.
"""

import torch

from paceline.machines.choice.kinds.base import WayKind
from paceline.machines.choice.ways import Way
from paceline.split.sharing.shared_model import WayRunner


class StripedRows(WayRunner):
    """Computes the script's calls."""

    def __init__(self, shared):
        self._shared = shared

    def forward(self, call):
        return self._shared.whole(call)

    def run_loss(self, work, caller, scale):
        shared = self._shared
        rows = work.batch[shared.mesh.rank :: shared.mesh.size]
        # The gradients that arise in `computing` are this machine's terms of the sum.
        with shared.gradients.backward_pass(), shared.gradients.computing(), shared.interceptor.computing():
            term = work.function(rows) * len(rows) / len(work.batch)
            scale(term).backward()
        return torch.tensor(sum(shared.mesh.all_gather("the loss", term.item())), dtype=term.dtype)


class Striped(WayKind):
    """Describes the way to the machines' choice."""

    name = "striped"
    noun = "striped rows"
    label = "machines {names} with striped rows"
    sentence = "machines {names} each compute a stripe of the rows"
    divides_rows = True

    def families(self, profile, groups):
        return [[Way(self.name, ranks)] for ranks in groups if profile.is_loss and len(ranks) <= profile.rows]

    def passes_s(self, profile, way):
        busy_s = [profile.machines[rank].pass_s(profile.rows / len(way.ranks)) for rank in way.ranks]
        return max(busy_s), busy_s

    def build(self, setting):
        return StripedRows(setting.shared)
