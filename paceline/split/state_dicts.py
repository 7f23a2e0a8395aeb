"""Make `state_dict`, `load_state_dict`, `save_pretrained` and `push_to_hub` of a split model mean the whole model."""

import contextlib
import functools
import inspect
import os
import weakref
from collections.abc import Callable, Mapping
from typing import Any, NoReturn, cast

import torch
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.model import scratch
from paceline.model.scratch import MIN_FILE_BYTES, temporary_file
from paceline.model.tensor_bytes import as_bytes
from paceline.split.mesh import RankMesh
from paceline.split.shards import BufferShard, ParameterShard, TensorShard
from paceline.split.spare_weights import SpareWeights
from paceline.split.state_stream import StateStream
from paceline.split.whole.parameter import WholeParameter
from paceline.split.whole.state_entry import entry_for
from paceline.utils.torch_private import own_buffers, own_parameters, state_dict_hooks

COPY_FIX = (
    "for a running average of the weights, call worker.average_weights(); otherwise save or copy model.state_dict(), "
    "or copy the model before prepare()"
)

Shards = Mapping[str, TensorShard]


class WholeStateDicts:
    """Hooks every module, so that submodules and wrappers work too. `shards` has all names of tied tensors."""

    def __init__(self, model: nn.Module, shards: Shards, mesh: RankMesh, spares: SpareWeights | None) -> None:
        self._shards = shards
        self._mesh = mesh
        self._spares = spares
        self._stream: StateStream | None = None
        self._latest: dict[TensorShard, tuple[str, weakref.ref[Tensor]]] = {}
        for path, module in model.named_modules():
            prefix = f"{path}." if path else ""
            keys = [key for key in (*own_parameters(module), *own_buffers(module)) if prefix + key in shards]
            if own := {key: shards[prefix + key] for key in keys}:
                handle = module.register_state_dict_post_hook(functools.partial(self._gather, own))
                # It runs first, so that the script's hooks get whole tensors.
                state_dict_hooks(module).move_to_end(handle.id, last=False)
                module.register_load_state_dict_pre_hook(functools.partial(self._load, own))
            save = getattr(type(module), "save_pretrained", None)
            if save is not None and "is_main_process" in inspect.signature(save).parameters:
                vars(module)["save_pretrained"] = functools.partial(self._save_pretrained, module, save.__get__(module))
            if inspect.isfunction(push := getattr(type(module), "push_to_hub", None)):
                vars(module)["push_to_hub"] = functools.partial(self._push_to_hub, push.__get__(module))
        # Copying and pickling visit the attributes in order, so this error precedes PyTorch's obscure ones.
        model.__dict__ = {"_whole_state_dicts": self, **vars(model)}

    def __reduce__(self) -> NoReturn:
        raise ModelError(
            "the model cannot be copied or pickled after prepare(), because `parallel` or `machines` may split it",
            COPY_FIX,
        )

    def write(self, module: nn.Module, write: Callable[[dict[str, Any]], Any], keeps_spares: bool = False) -> Any:
        """Let the leader `write` a module's state dict, whose tensors arrive as it reads them. All ranks call this."""
        self._stream = StateStream(self._shards, self._mesh, self._spares, self._entry, keeps_spares)
        try:
            return self._stream.serve(functools.partial(write, module.state_dict()))
        finally:
            self._stream = None

    def _gather(self, own: Shards, module: nn.Module, state: dict[str, Any], prefix: str, _: Any) -> None:
        for attribute, shard in own.items():
            key = prefix + attribute
            if key not in state or _is_open(shard) or state[key] is getattr(module, attribute):  # keep_vars=True
                continue
            if self._stream is not None:
                state[key] = self._stream.entry(shard)
                continue
            first_key, reference = self._latest.get(shard, (key, lambda: None))
            if (tied := reference()) is not None and state.get(first_key) is tied:
                state[key] = state[first_key].detach()
                continue
            state[key] = shard.maybe_solo("state_dict()", functools.partial(self._entry, shard))
            self._latest[shard] = key, weakref.ref(state[key])

    def _entry(self, shard: TensorShard) -> Tensor:
        is_collective = not (shard.is_replicated or self._mesh.meetings.is_solo)
        if is_collective and self._stream is None:
            self._mesh.closing_audits.run()
        with torch.inference_mode(False):
            if self._mesh.meetings.is_solo and not shard.is_replicated:
                return entry_for(shard, scratch.evict(scratch.empty(shard.shape, shard.dtype).copy_(shard.read_solo())))
            return entry_for(shard, gather_whole(shard) if self._spares is None else share_whole(shard, self._spares))

    def _load(
        self, own: Shards, module: nn.Module, state: dict[str, Any], prefix: str, metadata: dict[str, Any], *rest: Any
    ) -> None:
        if metadata.pop("assign_to_params_buffers", False):
            what = "load_state_dict(assign=True) would replace the shards of a split model"
            raise ModelError(what, "leave `assign` out, or load before prepare()")
        errors: list[str] = rest[-1]
        for attribute, shard in own.items():
            key = prefix + attribute
            current = getattr(module, attribute)
            if not isinstance(whole := state.get(key), Tensor) or whole is current or _is_open(shard):
                continue
            if whole.shape == shard.shape:
                shard.load(whole)
            if isinstance(shard, BufferShard) and not shard.is_held and whole.shape == current.shape:
                continue  # Other stages keep a copy that the script can read, and PyTorch loads it.
            if whole.shape != shard.shape:
                errors.append(f"size mismatch for {key}: got {tuple(whole.shape)}, but the model has {shard.shape}.")
            state[key] = current  # PyTorch goes on to copy it onto itself

    def _push_to_hub(self, push: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Only the leader writes the weights, so another machine would publish a model without them."""
        return self._mesh.meetings.run_once("push_to_hub()", functools.partial(push, *args, **kwargs))

    def _save_pretrained(self, module: nn.Module, save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        write = functools.partial(self._write_pretrained, module, save, args, kwargs)
        return self._mesh.meetings.run("save_pretrained()", write, can_repeat=True)

    def _write_pretrained(self, module: nn.Module, save: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
        """Let only the leader write, and keep the other ranks from reading the files before they are complete."""
        self._mesh.closing_audits.run()
        call = inspect.signature(save).bind(*args, **kwargs)
        call.arguments["is_main_process"] = self._mesh.is_leader and call.arguments.get("is_main_process", True)
        given = dict(call.arguments)
        given |= given.pop("kwargs", {})
        if _needs_only_state_dict(module, save, given):
            with contextlib.suppress(OSError):  # The script may put files beside the model on every host.
                os.makedirs(given["save_directory"], exist_ok=True)
            keeps_spares = "max_shard_size" not in given  # With it, temporary files hold only one shard at a time.
            result = self.write(module, lambda state: save(**given | {"state_dict": state}), keeps_spares)
        else:
            result = save(*call.args, **call.kwargs)
        if not self._mesh.meetings.is_solo:
            self._mesh.barrier("the end of save_pretrained()")
        return result


def _needs_only_state_dict(module: nn.Module, save: Callable[..., Any], given: Mapping[str, Any]) -> bool:
    """Return whether the leader can make this call alone. An override or another PEFT method may use the model."""
    if any(
        given.get(key) for key in ("state_dict", "path_initial_model_for_weight_conversion", "distributed_checkpoint")
    ):
        return False
    is_lora = all(each.peft_type == "LORA" for each in getattr(module, "peft_config", {}).values())
    return is_lora and save.__module__ in ("transformers.modeling_utils", "peft.peft_model")


def _is_open(shard: TensorShard) -> bool:
    """Return whether `worker.whole_parameters()` has made this an ordinary parameter."""
    is_bound = isinstance(shard, ParameterShard) and shard.handle is not shard.parameter
    return is_bound and not isinstance(cast(ParameterShard, shard).handle, WholeParameter)


def share_whole(shard: TensorShard, spares: SpareWeights) -> Tensor:
    """Like `gather_whole` for a pipeline between hosts. It sends a tensor only to ranks that lack its values."""
    mesh = shard.mesh
    holder = shard.holders[0]
    call = f"state_dict() of {shard.name}"
    known = set() if shard.is_replicated else spares.compare(call, [(shard.name, shard.value, holder)])[0]
    has_spare = shard.is_frozen and spares.equals(shard.name, shard.value) if shard.is_held else mesh.rank in known
    if has_spare and shard.is_frozen and scratch.is_whole_storage(spares.view(shard.name), shard.dtype):
        whole = spares.view(shard.name)  # Usually, it maps the pretrained file.
    else:
        whole = scratch.empty(shard.shape, shard.dtype)
        if shard.is_held or has_spare:
            whole.copy_(shard.value if shard.is_held else spares.view(shard.name))
    for rank in sorted({*range(mesh.size)} - known - {*shard.holders}):
        for start, stop in shard.chunks():
            if (values := shard.gather(shard.value, start, stop, rank)) is not None:
                whole.view(-1)[start:stop] = values
        if rank == mesh.rank:
            spares.keep({shard.name: whole})
    return scratch.evict(whole)


def gather_whole(shard: TensorShard) -> Tensor:
    """Return a CPU copy of the whole tensor on every rank. The ranks of a host map one file, copy-on-write."""
    mesh = shard.mesh
    call = f"state_dict() of {shard.name}"
    size_bytes = shard.nbytes
    local = shard.value if shard.is_held else None
    whole = None
    if size_bytes < MIN_FILE_BYTES:
        mesh.barrier(call)
        if (whole := shard.gather(local, 0, shard.numel)) is None:
            whole = torch.empty(shard.numel, dtype=shard.dtype, device="cpu")
        if size_bytes:
            mesh.broadcast_bytes(whole.view(torch.uint8))
        return whole.view(shard.shape)
    with contextlib.ExitStack() as files:
        while not all(has_copy := mesh.all_gather(call, whole is not None)):
            writer = has_copy.index(False)
            path = files.enter_context(temporary_file(size_bytes)) if mesh.rank == writer else os.devnull
            with open(path, "r+b") as file:
                for start, stop in shard.chunks():
                    if (values := shard.gather(local, start, stop, writer)) is not None:
                        file.write(as_bytes(values))
            path = mesh.broadcast(path, writer, name=call)
            if whole is None and os.access(path, os.R_OK):
                whole = torch.from_file(path, False, shard.numel, dtype=shard.dtype, device="cpu")
    assert whole is not None
    return whole.view(shard.shape)
