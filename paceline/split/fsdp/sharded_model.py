"""Decide how each parameter is sharded, and drive the gathers and reductions from the script's own calls."""

import functools
import inspect
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard

from paceline.model import trees
from paceline.model.passes.blocks import has_forward
from paceline.model.tensor_bytes import on_gradient
from paceline.split.fsdp.block import ShardedBlock
from paceline.split.fsdp.collectives import Collectives
from paceline.split.fsdp.gathered import dense_gradient
from paceline.split.fsdp.outer import OuterParameter
from paceline.split.rebinding import Slot
from paceline.split.torch_mesh import TorchMesh
from paceline.utils.torch_private import queue_callback

MAX_STANDALONE_ELEMENTS = 2**20
"""Scripts often use a parameter that is in no layer, such as a temperature, directly. A small one stays whole."""

OUTSIDE_BLOCK = (
    "With FSDP, a block's parameters are whole only while the block itself is called. If the model reaches into its "
    "blocks, name the modules that it does call in parallel.blocks."
)


class ShardedModel:
    """Applies FSDP to this rank's `blocks` and `slots`. All ranks of the worker construct it together.

    Attributes:
        sharded: The names of the parameters whose rows are split. The others are replicated.
    """

    def __init__(
        self,
        model: nn.Module,
        blocks: Mapping[str, nn.Module],
        slots: Sequence[Slot],
        mesh: TorchMesh,
        weight: Callable[[], float],
    ) -> None:
        self._collectives = Collectives(mesh, weight)
        self._mesh = mesh.device_mesh["fsdp"]
        self._is_pipelined = mesh.parallel.pipeline > 1
        self.sharded: set[str] = set()
        self._blocks: list[ShardedBlock] = []
        self._outer: list[OuterParameter] = []
        self._replicated: list[nn.Parameter] = []
        self._gathered: list[OuterParameter] = []
        self._prefetched: list[ShardedBlock] = []
        self._calls: list[nn.Module] = []
        self._is_in_backward = self._will_align = self._has_unreduced = self._has_stale_buffers = False
        self._shard_blocks(blocks, slots)
        self._shard_others([slot for slot in slots if slot.name not in self.sharded])
        if not self._is_pipelined:
            self._watch_calls(model)
        for module in model.modules():
            if inspect.ismethod(generate := getattr(module, "generate", None)) and generate.__self__ is module:
                if self._is_pipelined:  # All stages must keep running, so turn on Transformers' `synced_gpus`.
                    vars(module)["_is_fsdp_managed_module"] = True
                else:
                    vars(module)["generate"] = self._with_uneven_lengths(generate)

    @property
    def is_in_call(self) -> bool:
        """Whether the model's forward pass is running."""
        return bool(self._calls)

    def average(self, call: str, gradient: Tensor) -> None:
        """Replace a whole gradient by its weighted mean over the fsdp ranks, during a backward pass."""
        self._collectives.read_weight()
        self._collectives.agree(call, [])
        self._collectives.average(gradient)

    def end_pipelined_backward(self) -> None:
        """Reduce once for all micro-batches. Even a frozen stage has gradients, which other stages have sent it."""
        self._collectives.read_weight()
        self._has_unreduced = self._has_stale_buffers = True
        self._reduce_outside_blocks()

    def _reduce_outside_blocks(self) -> None:
        if not self._has_unreduced:
            return
        self._has_unreduced = False
        gradients = [each.gradient for each in self._outer] + [each.grad for each in self._replicated]
        used = iter(self._collectives.agree("the end of backward()", [each is not None for each in gradients]))
        for outer in self._outer:
            if next(used):
                outer.reduce()
        for parameter in self._replicated:
            if next(used):  # Earlier passes have left the same gradient on all ranks, so the mean keeps it.
                self._collectives.average(dense_gradient(parameter))

    def finish(self, buffers: Sequence[Tensor]) -> None:
        """Complete the gradients, and make the buffers equal if there has been a backward pass."""
        # An exception may have ended a pass, and left gathered copies that the update would make stale.
        self._is_in_backward = self._will_align = False
        self._release()
        for block in self._blocks:
            block.check_reduced()
            block.module.reshard()
        self._reduce_outside_blocks()
        if self._has_stale_buffers and buffers:
            self._collectives.unify_buffers(buffers)
        self._has_stale_buffers = False

    def _shard_blocks(self, blocks: Mapping[str, nn.Module], slots: Sequence[Slot]) -> None:
        for name, block in blocks.items():
            own = [slot for slot in slots if _can_shard(slot) and all(n.startswith(f"{name}.") for n in slot.names)]
            # `fully_shard` reduces a block's gradients in one dtype.
            if dtypes := Counter(slot.dtype for slot in own if slot.parameter.requires_grad).most_common(1):
                own = [slot for slot in own if slot.dtype == dtypes[0][0] or not slot.parameter.requires_grad]
            if own:
                for slot in own:
                    slot.materialize(self._collectives.device, is_sharded=True)
                self._blocks.append(ShardedBlock(name, block, own, self._mesh, self._collectives, self._on_block))
                self.sharded.update(slot.name for slot in own)
        # Blocks under one root share their streams and buffers, and prefetch during backward. Its call sets that up.
        self._root = nn.Identity()
        self._root.add_module("blocks", nn.ModuleList(block.module for block in self._blocks))
        fully_shard(self._root, mesh=self._mesh)
        self._root(None)

    def _shard_others(self, slots: Sequence[Slot]) -> None:
        for slot in slots:
            is_sharded = _can_shard(slot) and not self._is_pipelined and not _is_standalone(slot)
            slot.materialize(self._collectives.device, is_sharded)
            if is_sharded:
                self._outer.append(OuterParameter(slot, self._mesh, self._collectives, self._on_backward))
                self.sharded.add(slot.name)
            elif slot.dtype.is_floating_point or slot.dtype.is_complex:
                self._replicated.append(slot.parameter)
                on_gradient(slot.parameter, self._on_backward)

    def _watch_calls(self, model: nn.Module) -> None:
        outer = {each.slot.parameter: each for each in self._outer}
        in_blocks = {module for block in self._blocks for module in block.module.modules()}
        for name, module in model.named_modules():
            needed = [outer[parameter] for parameter in module.parameters() if parameter in outer]
            if needed or (module not in in_blocks and any(True for _ in module.parameters())):
                module.register_forward_pre_hook(functools.partial(self._enter, name, needed), prepend=True)
                module.register_forward_hook(self._leave, always_call=True)
        for block, following in zip(self._blocks, [*self._blocks[1:], None], strict=False):
            block.module.register_forward_pre_hook(functools.partial(self._prefetch, block, following))
        # PyTorch's default follows the history of forward passes, which `generate` leaves different on each rank.
        for block, previous in zip(self._blocks, [*self._blocks[:1], *self._blocks], strict=False):
            block.module.set_modules_to_backward_prefetch([previous.module])

    def _with_uneven_lengths(self, generate: Callable[..., Any]) -> Callable[..., Any]:
        """Let `generate` end at another token on each rank.

        Transformers' `synced_gpus` uses the default process group, which may span workers that are not generating.
        Its idle passes also run beyond a finished rank's `max_length`, and so beyond a model's learned positions.
        """

        @functools.wraps(generate)
        def wrapped(*args: Any, **kwargs: Any) -> Any:
            if self._calls or self._collectives.is_generating:
                return generate(*args, **kwargs)
            with self._collectives.generating(self._serve):
                return generate(*args, **kwargs)

        return wrapped

    def _serve(self, call: str, outer_indices: list[int]) -> None:
        for index in outer_indices:
            self._outer[index].gather()
            self._outer[index].release()
        for block in self._blocks:
            if block.call == call:
                block.serve()

    @torch.compiler.disable
    def _enter(self, name: str, needed: list[OuterParameter], module: nn.Module, _: Any) -> None:
        self._calls.append(module)
        if missing := [each for each in needed if each not in self._gathered]:
            self._collectives.announce(f"a call of {name or 'the model'}", [*map(self._outer.index, missing)])
            for each in missing:
                each.gather()
                self._gathered.append(each)

    @torch.compiler.disable
    def _leave(self, module: nn.Module, _: Any, output: Any) -> None:
        if not self._calls or self._calls[-1] is not module:  # an earlier hook has raised
            return
        self._calls.pop()
        if self._calls:
            return
        self._release()
        for tensor in trees.tensors(output):
            if tensor.grad_fn is not None:
                tensor.register_hook(self._on_backward)
        if isinstance(error := sys.exception(), RuntimeError) and "DTensor" in str(error):
            error.add_note(OUTSIDE_BLOCK)

    @torch.compiler.disable
    def _prefetch(self, block: ShardedBlock, following: ShardedBlock | None, *_: Any) -> None:
        if block in self._prefetched:
            self._prefetched.remove(block)
        if following and self._calls and not self._is_in_backward and following not in self._prefetched:
            following.prefetch()
            self._prefetched.append(following)

    def _release(self) -> None:
        self._calls.clear()
        while self._prefetched:
            self._prefetched.pop().release()
        while self._gathered:
            self._gathered.pop().release()

    def _on_backward(self, *_: Any) -> None:
        if not self._is_in_backward:
            self._collectives.read_weight()
            self._is_in_backward = self._has_unreduced = self._has_stale_buffers = True
            queue_callback(self._end_backward)

    def _on_block(self) -> None:
        """PyTorch reduces a block whose inputs need no gradient in a final callback. Queue one that precedes it."""
        self._on_backward()
        if not self._will_align:
            self._will_align = True
            queue_callback(self._align_blocks)

    def _align_blocks(self) -> None:
        self._will_align = False
        for block in self._blocks:
            block.align_gradients()

    def _end_backward(self) -> None:
        self._is_in_backward = False
        if not self._is_pipelined:
            self._reduce_outside_blocks()


def _can_shard(slot: Slot) -> bool:
    return slot.dtype.is_floating_point and slot.parameter.ndim > 0 and slot.parameter.numel() > 0


def _is_standalone(slot: Slot) -> bool:
    in_layer = any(has_forward(module) and not list(module.children()) for module, _ in slot.owners)
    return not in_layer and slot.parameter.numel() <= MAX_STANDALONE_ELEMENTS
