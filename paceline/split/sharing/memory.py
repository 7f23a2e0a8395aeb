"""Estimate the memory that each machine needs for its stages, and refuse a placement that cannot fit.

The estimate counts weights, gradients, optimizer state and the activations that autograd keeps. It leaves out
temporary tensors, so it is a lower bound, and placement leaves a margin where it can. Machines that choose their way
measure the rest, in `machines/choice/allocations.py`.
"""

import copy
import functools
import inspect
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.costs.codecs import FEEDBACK_BYTES
from paceline.costs.units import Bytes
from paceline.errors import ModelError
from paceline.links import transport
from paceline.model import scratch, trees
from paceline.model.allocator import release_freed_tensors
from paceline.model.describe import is_standard
from paceline.model.device_identity import device_id
from paceline.model.free_memory import free_bytes, used_bytes
from paceline.model.optimizers.small_copy import SmallCopy, without_traces
from paceline.model.out_of_memory import REMEDIES
from paceline.model.passes.quantized import named_scales
from paceline.split.link_mesh import LinkMesh
from paceline.split.sharing.placement import Placement, Unit, sum_by_rank
from paceline.utils.log import ignoring_errors

MARGINS = (0.85, 0.92, 1.0)
"""Placement tries to use only these shares of each machine's memory, in this order."""

LOSS_COPIES = 3
"""A loss such as cross-entropy needs this many tensors of the size of the model's output."""

SMALL_TENSOR_BYTES = 64 << 10
"""Freed activations leave holes in glibc's heap that it rarely fills again, so recomputing them would save nothing."""

ADAM_STATE = 2.0
"""The assumed size of an optimizer's state, relative to the weights, if a trial step cannot tell it."""


class Room(NamedTuple):
    """By rank: the bytes that each block would need there, and the bytes that are left for blocks."""

    sizes: Sequence[Sequence[float]]
    free: Sequence[float]


def overflow_bytes(cuts: Sequence[int], room: Room) -> list[float]:
    """Return by how much each rank exceeds its memory. A negative amount is left over."""
    return sum_by_rank(room.sizes, cuts, [-free for free in room.free])


def shortage(machines: Iterable[int], needs: Sequence[float], limits: Sequence[float]) -> tuple[Bytes, str]:
    """Return the memory that these machines lack together, and a text with what each needs and has."""
    triples = list(zip(machines, needs, limits, strict=True))
    texts = [f"machine {number} needs {Bytes(need)} and has {Bytes(limit)}" for number, need, limit in triples]
    return Bytes(sum(max(0.0, need - limit) for _, need, limit in triples)), "; ".join(texts)


class MemoryPlan:
    """All ranks construct it together, before the model is split.

    Attributes:
        limits: The bytes that each rank may use for the model.
        has_grants: Whether the user has set any of those limits.
        feedback_bytes: The error feedback of a compressed gradient sum, on each rank that shares the whole model.
        activations: The bytes that each unit keeps for one micro-batch. It is empty until they are measured.
        in_flight: The number of micro-batches whose activations each rank must hold at once.
        loss_bytes: What the code after the last unit needs on each rank.
        places: Identifies each machine's host and device.
        state_bytes: Returns the memory of the optimizer state that this rank has now.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        dtypes: Mapping[str, torch.dtype],
        mesh: LinkMesh,
        has_feedback: bool = False,
    ) -> None:
        mesh.first_failure.memory.has_begun_split = True
        trained = sum(each.numel() for each in model.parameters() if each.requires_grad)
        self.feedback_bytes = FEEDBACK_BYTES * trained if has_feedback else 0
        self.activations: dict[Unit, float] = {}
        self.in_flight = [0] * mesh.size
        self.loss_bytes = [0.0] * mesh.size
        self._mesh = mesh
        self.is_ample = False
        self.state_bytes: Callable[[], int] = lambda: 0
        copies = {
            parameter: parameter.requires_grad * (1 + state)
            for optimizer in optimizers
            for state in [state_ratio(optimizer, mesh.device)]
            for group in optimizer.param_groups
            for parameter in group["params"]
        }
        self._weights = {
            name: each.numel() * dtypes.get(name, each.dtype).itemsize * (1 + copies.get(each, each.requires_grad))
            for name, each in model.named_parameters()
        }
        self._gradients = {
            name: each.numel() * dtypes.get(name, each.dtype).itemsize * each.requires_grad
            for name, each in model.named_parameters()
        }
        loaded = {name: each for name, each in model.named_parameters() if each.device == mesh.device}
        own_bytes = sum(each.nbytes for each in scratch.without_files(loaded).values())
        self._foreign_bytes = used_bytes(mesh.device) - own_bytes
        # Under `paceline run`, each process of a host knows its own GPU as number 0.
        place = transport.host() + ("cpu" if mesh.device.type == "cpu" else device_id(mesh.device))
        # Every rank gets the scales of all quantized weights, whichever stage it holds.
        scale_bytes = sum(each.nbytes for _, each in named_scales(model) if each.device != mesh.device)
        self._foreign_bytes += scale_bytes
        own = place, mesh.memory_bytes, free_bytes(mesh.device) - scale_bytes, own_bytes
        rows = mesh.all_gather("free memory", own)
        self.has_grants = any(given for _, given, *_ in rows)
        self.places = places = [place for place, *_ in rows]
        self.limits: list[float] = [given or free / places.count(place) + held for place, given, free, held in rows]

    def set_ample(self) -> None:
        """Let the allocator keep freed tensors, which is faster, because this rank has much more than it needs."""
        self.is_ample = True
        self._mesh.on_ample_memory()

    def set_tight(self) -> None:
        """Let a CPU's allocator return small tensors too, which is slower, because this rank has little to spare."""
        if self._mesh.device.type == "cpu" and not self.is_ample:
            release_freed_tensors(SMALL_TENSOR_BYTES)

    def used_bytes(self) -> float:
        """Return how much of its limit this rank uses now."""
        return max(0.0, used_bytes(self._mesh.device) - self._foreign_bytes)

    def has_room(self) -> bool:
        """Return whether this rank is still within the margin that placement aims for."""
        return self.used_bytes() <= MARGINS[0] * self.limits[self._mesh.rank]

    def fits_whole(self, margin: float = MARGINS[0], ranks: Sequence[int] = ()) -> bool:
        """Return whether each of these ranks, by default all, has room for all weights, gradients and state."""
        limits = [self.limits[rank] for rank in ranks] or self.limits
        feedback_bytes = self.feedback_bytes if len(limits) > 1 else 0
        return sum(self._weights.values()) + feedback_bytes <= margin * min(limits)

    def bytes_by_unit(self, placement: Placement) -> tuple[dict[Unit | None, float], dict[Unit | None, float]]:
        """Return each unit's weights with gradients and state, and its gradients alone. None is the outer code."""
        weights = defaultdict[Unit | None, float](float)
        gradients = defaultdict[Unit | None, float](float)
        for name, nbytes in self._weights.items():
            weights[placement.owner(name)] += nbytes
            gradients[placement.owner(name)] += self._gradients[name]
        return weights, gradients

    def rooms(self, placement: Placement) -> list[Room]:
        """Return what `best_cuts` needs to know about memory, for each of the `MARGINS`."""
        weights, _ = self.bytes_by_unit(placement)
        sizes = []
        fixed = []
        for rank, count in enumerate(self.in_flight):
            need = {unit: weights[unit] + count * self.activations.get(unit, 0) for unit in placement.units.values()}
            sizes.append([need[unit] / placement.blocks.count(unit) for unit in placement.blocks])
            outer = [unit for unit in need if unit.rank == rank and unit not in placement.blocks]
            fixed.append(weights[None] + self.loss_bytes[rank] + sum(need[unit] for unit in outer))
        return [
            Room(sizes, [margin * limit - used for limit, used in zip(self.limits, fixed, strict=True)])
            for margin in MARGINS
        ]

    def needs(self, placement: Placement, cuts: Sequence[int]) -> list[float]:
        """Return the bytes that each rank needs under these cuts."""
        excess = overflow_bytes(cuts, self.rooms(placement)[-1])
        return [0.0 if math.isinf(limit) else limit + over for limit, over in zip(self.limits, excess, strict=True)]

    def fits(self, placement: Placement, cuts: Sequence[int]) -> bool:
        return max(overflow_bytes(cuts, self.rooms(placement)[-1])) <= 0

    def check(self, placement: Placement, cuts: Sequence[int], has_own_cuts: bool) -> None:
        """Raise ModelError, with the missing amount and what would help, unless these cuts fit."""
        if self.fits(placement, cuts):
            return
        missing, shares = shortage(range(len(self.limits)), self.needs(placement, cuts), self.limits)
        remedies = ["leave `cuts` out"] if has_own_cuts else []
        kept = sum(self.activations.values()) * max(self.in_flight) + sum(self.loss_bytes)
        if kept > missing:
            remedies += [
                f"shrink the {Bytes(kept)} of activations with recompute = true, worker.backward(), or smaller batches "
                "and `accumulate`"
            ]
        remedies += REMEDIES
        parts = (
            "weights, gradients, optimizer state and activations" if kept else "weights, gradients and optimizer state"
        )
        raise ModelError(f"the machines lack {missing} of memory for the {parts}: {shares}", "; or ".join(remedies))

    def spare_bytes(self, placement: Placement) -> float:
        """Return the memory that this rank can spend on hiding the link."""
        rank = self._mesh.rank
        return max(0.0, -overflow_bytes(placement.cuts, self.rooms(placement)[0])[rank])

    def micro_batch_bytes(self) -> float:
        """Return the activations of one micro-batch on this rank."""
        return sum(nbytes for unit, nbytes in self.activations.items() if unit.rank == self._mesh.rank)


def describe_machines(
    placement: Placement, memory: MemoryPlan, slowdowns: Sequence[float], mesh: LinkMesh
) -> list[str]:
    """Return a line for each machine, with its blocks, memory, speed and route from this one."""
    lines = []
    edges = list(pairwise([0, *placement.cuts, len(placement.blocks)]))
    for rank, need in enumerate(memory.needs(placement, placement.cuts)):
        ranges = " and ".join(f"{start} to {end - 1}" for start, end in edges[rank :: mesh.size])
        facts = [f"blocks {ranges} of {len(placement.blocks)}"]
        facts += [f"about {Bytes(need)} of its {Bytes(memory.limits[rank])}"] if need else []
        facts += [f"{1 / slowdowns[rank]:.2f} times the speed of machine 0"] if slowdowns and rank else []
        if rank != mesh.rank:
            facts.append("reached directly" if mesh.links.is_direct(rank) else "reached through the serving machine")
        lines.append(f"machine {rank}: {', '.join(facts)}")
    return lines if mesh.is_leader else []


def trial_optimizer(optimizer: Optimizer, weights: Sequence[Tensor]) -> functools.partial[Any] | None:
    """Step a copy of a standard optimizer on `weights`. Return the call that repeats that, or None if it fails."""
    if type(optimizer).__module__.startswith("torch.optim."):
        with ignoring_errors("a trial step of the optimizer"), torch.no_grad():
            for weight in weights:
                weight.grad = torch.ones_like(weight)
            trial = cast(Any, type(optimizer))(weights)
            settings = copy.deepcopy({k: v for k, v in optimizer.param_groups[0].items() if k != "params"})
            trial.param_groups[0].update(settings, capturable=False)
            step = functools.partial(inspect.unwrap(type(trial).step), trial)  # The script's hooks must not see this.
            step()
            return step
    return None


def state_ratio(optimizer: Optimizer, device: torch.device) -> float:
    """Return the size of an optimizer's state for small tensors, relative to those tensors."""
    if not is_standard(optimizer):
        with (
            ignoring_errors("a trial step of a copy of the optimizer"),
            without_traces(device),
        ):  # the user's code can raise anything
            return SmallCopy(optimizer, device).state_ratio()
    weight = torch.zeros(64, 64, device="cpu")
    if (step := trial_optimizer(optimizer, [weight])) is None:
        return ADAM_STATE
    return float(sum(each.nbytes for each in trees.tensors(step.args[0].state[weight])) / weight.nbytes)
