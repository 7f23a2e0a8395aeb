"""Record which pipeline rank holds each block, the embedding and the head, and empty the other ranks' parameters."""

import contextlib
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise
from typing import Any

import torch
from torch import Tensor, nn

from paceline.config.parallel import Parallel
from paceline.errors import ModelError, nearest
from paceline.model.passes.quantized import set_values
from paceline.split.spare_weights import SpareWeights
from paceline.utils.torch_private import DropoutBase, forward_hooks, forward_pre_hooks, own_modules

LARGE_LAYER_ELEMENTS = 2**20
"""An embedding or linear layer of this size outside the blocks is not replicated."""

MEDIUM_LAYER_ELEMENTS = 2**14
"""The same limit between machines, where summing a replicated layer's gradient is slow. It covers convolutions too."""


@dataclass(eq=False)
class Unit:
    """A module that only one rank runs."""

    name: str
    module: nn.Module
    rank: int | None
    """The pipeline index of its owner. None runs a stateless module on the rank of the preceding unit."""
    cost: float
    """The time of one call relative to other units: a parameter count until it has been measured."""
    is_dissolved: bool = False
    """Whether the module has become outer code again."""

    @property
    def only_reads_weights(self) -> bool:
        """Whether it is one of PyTorch's own embeddings or linear layers, which a trial may run on a mapped file."""
        module = self.module
        is_plain = type(module).forward in (nn.Linear.forward, nn.Embedding.forward) and not own_modules(module)
        has_hooks = forward_hooks(module) or forward_pre_hooks(module)
        return is_plain and not has_hooks and getattr(module, "max_norm", None) is None


class Placement:
    """The units of a model and their ranks. Call `assign` first. Raises ModelError if `replicate` is invalid.

    Args:
        spares: Receives the parameters of other ranks while `keeps_spares` is set.
        owns_medium_layers: Whether to make units of smaller layers too, until they are given to `replicate`.

    Attributes:
        stage_ranks: The ranks to which the stages go in turn.
        sharers: If it is not empty, these ranks hold the whole model, and the stages do not apply.
        heads: The units outside the blocks that belong to the last stage.
    """

    cuts: tuple[int, ...] = ()
    sharers: tuple[int, ...] = ()

    def __init__(
        self,
        model: nn.Module,
        blocks: Sequence[nn.Module],
        parallel: Parallel,
        spares: SpareWeights,
        owns_medium_layers: bool = False,
    ) -> None:
        self.model = model
        self.size = parallel.pipeline
        self.spares = spares
        self.keeps_spares = parallel.ranks == parallel.pipeline
        # In a flat nn.Sequential, the embedding and the head are blocks. A tied head must still join its embedding.
        self.has_tied_ends = _has_tied_ends(blocks)
        head, blocks = (blocks[-1:], blocks[:-1]) if self.has_tied_ends else ((), blocks)
        names = {module: name for name, module in model.named_modules()}
        in_blocks = {module for block in blocks for module in block.modules()}
        ranks: dict[nn.Module, int | None] = dict.fromkeys(blocks, 0)
        # Stages must agree on a dropout mask in outer code, so one of them computes the result and passes it on.
        ranks |= {each: None for each in names if isinstance(each, DropoutBase) and each.p and each not in in_blocks}
        ranks |= {block: None for block in blocks if blocks.count(block) > 1 and not block.state_dict()}
        outer_layers = _place_outer_layers(model, in_blocks, parallel) | dict.fromkeys(head, 0)
        medium = _place_outer_layers(model, in_blocks, parallel, is_medium=True) if owns_medium_layers else {}
        self.medium_layers = [layer for layer in medium if layer not in outer_layers]
        outer_layers = medium | outer_layers
        ranks |= outer_layers
        self.units = {each: Unit(names[each], each, rank, _estimate_cost(each)) for each, rank in ranks.items()}
        self.blocks = [self.units[block] for block in blocks]
        self._named_owners = self._name_owners()
        self.stage_ranks = tuple(range(self.size))
        self.heads = {self.units[layer] for layer, rank in outer_layers.items() if rank}

    def assign(self, cuts: tuple[int, ...], stage_ranks: tuple[int, ...] = ()) -> None:
        """Give the units their ranks. This moves no tensors."""
        self.cuts = cuts
        self.stage_ranks = stage_ranks or self.stage_ranks
        self.sharers = ()
        for unit, rank in self.ranks_under(cuts).items():
            unit.rank = rank

    def ranks_under(self, cuts: tuple[int, ...]) -> dict[Unit, int | None]:
        """Return the rank that each unit would have."""
        stages = self.stage_ranks
        ranks = {u: None if u.rank is None else stages[-1 if u in self.heads else 0] for u in self.units.values()}
        placed = [(index, unit) for index, unit in enumerate(self.blocks) if unit.rank is not None]
        return ranks | {unit: stages[bisect_right(cuts, index) % len(stages)] for index, unit in placed}

    def outer_layers_with(self, weight: Tensor) -> list[nn.Module]:
        """Return the units outside the blocks that have this weight. A tied one belongs to two."""
        layers = [layer for layer, unit in self.units.items() if unit not in self.blocks]
        return [layer for layer in layers if any(each is weight for each in layer.parameters())]

    def replicate(self, layers: Sequence[nn.Module]) -> None:
        """Let all ranks hold these layers, because the model needs that. This moves no tensors."""
        for layer in layers:
            self.units.pop(layer).is_dissolved = True
        self.medium_layers = [each for each in self.medium_layers if each not in layers]
        self._named_owners = self._name_owners()

    def owner(self, name: str) -> Unit | None:
        """Return the unit that the parameter or buffer called `name` belongs to, or None if it is replicated."""
        return self._named_owners.get(name)

    def has_built_parameters(self, built: Mapping[str, Tensor]) -> bool:
        """Return whether a pass has added a trainable parameter to a unit, which the other ranks would lack."""
        units = tuple(f"{unit.name}." for unit in self.units.values())
        trained = [name for name, each in built.items() if isinstance(each, nn.Parameter) and each.requires_grad]
        return any(name.startswith(units) for name in trained)

    @contextlib.contextmanager
    def borrowed(self, unit: Unit, device: torch.device) -> Iterator[None]:
        """Fill another rank's unit with the spare weights, for a trial on this rank."""
        own = {each for each in unit.module.parameters() if not each.numel()}
        named = [(name, each) for name, each in self.model.named_parameters() if each in own] if own else []
        empty = [(name, each, each.data) for name, each in named if name in self.spares]
        try:
            for name, parameter, _ in empty:
                if unit.only_reads_weights:  # An embedding or a head may not fit beside this rank's own stage.
                    values = self.spares.view(name).to(device, parameter.dtype)
                else:
                    values = self.spares.copy(name, parameter.dtype, device)
                set_values(self.model, name, parameter, values)
            yield
        finally:
            for name, parameter, data in empty:
                set_values(self.model, name, parameter, data)

    def holders(self, name: str) -> tuple[int, ...]:
        """Return the pipeline indices that hold the parameter or buffer called `name`."""
        if (unit := self._named_owners.get(name)) is None or unit.rank is None:
            return tuple(range(self.size))
        return self.sharers or (unit.rank,)

    def is_replicated(self, name: str) -> bool:
        return bool(self.sharers) or name not in self._named_owners

    def parameters(self, *, replicated: bool) -> dict[str, nn.Parameter]:
        """Return the replicated or the owned parameters. They are looked up by name, because FSDP replaces them."""
        owned = () if self.sharers else self._named_owners
        return {name: each for name, each in self.model.named_parameters() if (name not in owned) == replicated}

    def outer_parameters(self) -> list[nn.Parameter]:
        """Return the parameters that belong to no unit."""
        return [each for name, each in self.model.named_parameters() if name not in self._named_owners]

    def release_foreign_parameters(self, rank: int) -> None:
        """Empty other ranks' parameters in place."""
        replacements: dict[Tensor, nn.Parameter] = {}
        released: dict[str, Tensor] = {}
        for name, parameter in list(self.model.named_parameters(remove_duplicate=False)):
            if rank not in self.holders(name):
                empty = torch.empty(0, dtype=parameter.dtype, device=parameter.device)
                parameter.grad = None
                if type(parameter.data) is Tensor:
                    if self.keeps_spares and parameter.numel() and not self._has_spare(name, parameter):
                        released[name] = parameter.data
                    set_values(self.model, name, parameter, empty)
                else:  # A DTensor cannot be emptied.
                    path, _, attribute = name.rpartition(".")
                    replacement = replacements.setdefault(parameter, nn.Parameter(empty, parameter.requires_grad))
                    setattr(self.model.get_submodule(path), attribute, replacement)
        self.spares.keep(released)

    def _has_spare(self, name: str, parameter: nn.Parameter) -> bool:
        """A frozen weight's spare usually maps the pretrained file, and a new one would take temporary space."""
        return self.spares.are_lasting and not parameter.requires_grad and self.spares.equals(name, parameter.data)

    def _find_owners(self) -> dict[Tensor, Unit]:
        users: dict[Tensor, list[Unit | None]] = defaultdict(list)

        def visit(module: nn.Module, unit: Unit | None) -> None:
            unit = unit or self.units.get(module)
            for tensor in chain(module.parameters(recurse=False), module.buffers(recurse=False)):
                users[tensor].append(unit)
            for child in module.children():
                visit(child, unit)

        visit(self.model, None)
        # A tied embedding and head share a rank. A tensor that a block shares with anything else is replicated.
        unpinned = {None, *(self.blocks[1:] if self.has_tied_ends else self.blocks)}
        return {
            tensor: units[0]
            for tensor, units in users.items()
            if units[0] is not None and (len(set(units)) == 1 or unpinned.isdisjoint(units))
        }

    def _name_owners(self) -> dict[str, Unit]:
        model = self.model
        owners = self._find_owners()
        named = chain(model.named_parameters(remove_duplicate=False), model.named_buffers(remove_duplicate=False))
        return {name: owners[tensor] for name, tensor in named if tensor in owners}


def sum_by_rank(amounts: Sequence[Sequence[float]], cuts: Sequence[int], initial: Sequence[float]) -> list[float]:
    """Add to each rank's `initial` value its own `amounts` for the blocks that it has under these cuts."""
    totals = list(initial)
    for stage, (start, end) in enumerate(pairwise([0, *cuts, len(amounts[0])])):
        totals[stage % len(totals)] += sum(amounts[stage % len(totals)][start:end])
    return totals


def _place_outer_layers(
    model: nn.Module, in_blocks: set[nn.Module], parallel: Parallel, is_medium: bool = False
) -> dict[nn.Module, int]:
    """Return the rank of each layer outside the blocks that is too costly to replicate.

    Embeddings, and the layers before the first block, go to the first rank. The others go to the last one.

    Args:
        is_medium: Whether to apply the lower limit between machines, which covers convolutions too.
    """
    excluded = in_blocks | _replicated_modules(model, in_blocks, parallel.replicate)
    outer = [module for module in model.modules() if module not in excluded]
    embeddings = [each for each in outer if isinstance(each, nn.Embedding)]
    linears = [each for each in outer if type(each) is nn.Linear]
    layers: list[Any] = [*embeddings, *linears]
    if is_medium:
        layers += [each for each in outer if type(each) in (nn.Conv1d, nn.Conv2d)]

    # An embedding and a head of one vocabulary are placed whatever their size.
    vocabularies = {each.num_embeddings for each in embeddings} & {each.out_features for each in linears}
    min_elements = MEDIUM_LAYER_ELEMENTS if is_medium else LARGE_LAYER_ELEMENTS
    on_first_rank = {*embeddings, *_stem(model, in_blocks)}
    weight_ranks: dict[Tensor, int] = {}
    ranks: dict[nn.Module, int] = {}
    for layer in layers:
        if len(layer.weight) in vocabularies or layer.weight.numel() >= min_elements:
            rank = 0 if layer in on_first_rank else parallel.pipeline - 1
            ranks[layer] = weight_ranks.setdefault(layer.weight, rank)  # A tied head joins its embedding.
    return ranks


def _replicated_modules(model: nn.Module, in_blocks: set[nn.Module], names: Sequence[str]) -> set[nn.Module]:
    """Return the modules that `parallel.replicate` names, with their children. Raises ModelError."""
    modules = dict(model.named_modules(remove_duplicate=False))
    outer = [name for name, module in modules.items() if name and module not in in_blocks]
    for name in names:
        if name not in outer:
            what = f"parallel.replicate names {name!r}, which is not a module outside the blocks"
            raise ModelError(what, nearest(name, outer))
    return {module for name in names for module in modules[name].modules()}


def _stem(model: nn.Module, in_blocks: set[nn.Module]) -> list[nn.Module]:
    """Return the modules that the model registers before its first block."""
    ordered = list(model.modules())
    first_block = next((index for index, module in enumerate(ordered) if module in in_blocks), 0)
    return ordered[:first_block]


def _has_tied_ends(blocks: Sequence[nn.Module]) -> bool:
    match blocks:
        case [nn.Embedding() as embedding, _, *_, nn.Linear() as head]:
            return embedding.weight is head.weight
    return False


def _estimate_cost(unit: nn.Module) -> float:
    """Count the parameters that take part in arithmetic, which an embedding's do not."""
    layers = (module for module in unit.modules() if not isinstance(module, nn.Embedding))
    return 1 + sum(parameter.numel() for layer in layers for parameter in layer.parameters(recurse=False))
