"""The leader's file-backed copy of the whole model, through which a split worker looks unsplit to an exchange."""

from collections import defaultdict
from collections.abc import Collection

import torch
from torch import Tensor, nn

from paceline.model.scratch import evict
from paceline.model.spec import FROZEN
from paceline.model.tensor_hashes import digest_of
from paceline.split.exchange.commands import Commands
from paceline.split.exchange.rank_shards import copy_hyperparameters, copy_optimizer
from paceline.split.exchange.whole_model import WholeModel
from paceline.utils.torch_private import version_of
from paceline.workers.allreduce.model_buffers import BufferSync
from paceline.workers.local_sgd.anchor import parent_module


class LeaderCopy:
    """All ranks construct it. The leader calls `build`, then `gather_edits` and `scatter` around each exchange."""

    def __init__(self, whole: WholeModel, commands: Commands) -> None:
        self._whole = whole
        self._shards = whole.shards
        self._frozen = {tensor.name for tensor in whole.spec.tensors if tensor.group == FROZEN}
        self._gradients: dict[str, Tensor] = {}
        self._synced: dict[str, tuple[int, str]] = {}
        """Each tensor's version counter and digest when it last equalled the shards."""
        self._find_edits = commands.register("find edits", self._on_find_edits)
        self._mark_clean = commands.register("mark clean", self._on_mark_clean)
        self._find_gradients = commands.register("find gradients", self._on_find_gradients)
        self.step_shards = commands.register("step", self._on_step)
        self._on_mark_clean()

    def build(self) -> None:
        """Create `model` and `optimizers`, with the names, order and weight tying of the script's."""
        split = self._shards.split
        self.model = nn.Module()
        self._tensors = tensors = self._whole.empty(self._whole.specs)
        parameters = {}
        for shard in split.shards:
            parameter = nn.Parameter(tensors[shard.name], requires_grad=shard.name not in self._frozen)
            tensors[shard.name] = parameters[id(shard.handle)] = parameter
        for name, _ in split.model.named_modules(remove_duplicate=False):
            parent_module(self.model, f"{name}." if name else "")
        for name, parameter in split.model.named_parameters(remove_duplicate=False):
            parent, attribute = parent_module(self.model, name)
            parent.register_parameter(attribute, parameters[id(parameter)])
        for buffer in split.buffers:
            parent, attribute = parent_module(self.model, buffer.name)
            parent.register_buffer(attribute, tensors[buffer.name])
        self.optimizers = [copy_optimizer(optimizer, parameters) for optimizer in split.optimizers]
        self.parameters = list(parameters.values())
        self.gather(tensors)

    # Weights and gradients --------------------------------------------------------------------------------------------

    def gather(self, names: Collection[str]) -> None:
        """Copy tensors from the shards."""
        self._whole.read_into({name: self._tensors[name] for name in names})
        self._synced |= {name: self._stamp(name) for name in names}

    @torch.no_grad()
    def gather_edits(self) -> None:
        """Repeat the script's changes of weights, buffers and hyperparameters, so that the exchange finds them."""
        copy_hyperparameters(self._shards.split.optimizers, self.optimizers)
        edited = self._whole.empty(sorted({name for found in self._find_edits() for name in found}))
        self._whole.read_into(edited)
        for name, values in edited.items():
            if digest_of(values) != self._synced[name][1]:
                self._tensors[name].copy_(values)
                self._synced[name] = self._stamp(name)
            evict(values)

    def gather_gradients(self) -> dict[str, Tensor]:
        """Return the whole gradients of the current step, which are valid until the next."""
        names = sorted({name for found in self._find_gradients() for name in found})
        self._gradients |= self._whole.empty(name for name in names if name not in self._gradients)
        gradients = {name: self._gradients[name] for name in names}
        self._whole.read_into(gradients, gradients=True)
        return gradients

    def scatter(self, is_step: bool = False) -> None:
        """Copy the tensors that the exchange has changed to the shards.

        Weights are received straight into memory, so only hashes reveal that. A step trusts the version counters of
        frozen parameters instead, because they may be most of the model.
        """
        for gradient in self._gradients.values():
            evict(gradient)
        changed = {}
        for name, tensor in self._tensors.items():
            version, digest = self._synced[name]
            if not (is_step and name in self._frozen and version_of(tensor) == version):
                self._synced[name] = self._stamp(name)
                if self._synced[name][1] != digest:
                    changed[name] = tensor
        if changed:
            self._whole.write(changed)
            self._mark_clean()

    def _stamp(self, name: str) -> tuple[int, str]:
        digest = digest_of(self._tensors[name])
        return version_of(evict(self._tensors[name])), digest

    # Optimizer state --------------------------------------------------------------------------------------------------

    def gather_state(self, optimizer_index: int, release: bool = False) -> None:
        """Copy an optimizer's state from the shards. With `release`, they drop theirs."""
        self._whole.refresh()
        for index in self._shards.trained(optimizer_index):
            if state := self._whole.read_state(index):
                self.optimizers[optimizer_index].state[self.parameters[index]] = state
                if release:
                    self._whole.write_state(index, {})

    def scatter_state(self, optimizer_index: int) -> None:
        """Move an optimizer's state to the shards."""
        self._whole.refresh()
        states = self.optimizers[optimizer_index].state
        self.optimizers[optimizer_index].state = defaultdict(dict)
        for index in self._shards.trained(optimizer_index):
            self._whole.write_state(index, states.pop(self.parameters[index], {}))

    # All ranks --------------------------------------------------------------------------------------------------------

    def _on_find_edits(self) -> list[str]:
        self._whole.refresh_locally()
        spec = self._whole.spec
        if self._moves != self._whole.moves:  # The new owner of a tensor cannot tell whether it was edited.
            names = list(self._whole.specs)
        else:
            names = [name for chunk, *_ in self._shards.replica.edits(buffers=False) for name, *_ in chunk.ranges(spec)]
            names += [
                buffer.name for buffer, is_new in zip(spec.buffers, self._buffers.changed(), strict=True) if is_new
            ]
        if names:
            self._on_mark_clean()
        return names

    def _on_mark_clean(self) -> None:
        self._moves = self._whole.moves
        self._buffers = BufferSync(self._shards.replica)
        self._shards.replica.mark_clean()

    def _on_find_gradients(self) -> list[str]:
        pairs = zip(self._whole.spec.tensors, self._shards.parameters, strict=True)
        return [tensor.name for tensor, parameter in pairs if parameter.grad is not None]

    def _on_step(self, optimizer_index: int, max_norm: float | None, max_value: float | None) -> None:
        self._shards.step(optimizer_index, max_norm, max_value)
        self._shards.replica.mark_clean()
