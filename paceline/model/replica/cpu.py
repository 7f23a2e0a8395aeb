"""Read gradients from and load weights into a worker's model by chunk, with blocking copies."""

import contextlib
import functools
import hashlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.model.dirty_tracking import DirtyTracker
from paceline.model.layout import Chunk, Layout
from paceline.model.scratch import offload
from paceline.model.spec import FROZEN, BufferSpec, ModelSpec
from paceline.model.tensor_bytes import (
    Bytes,
    as_bytes,
    bytes_to_read,
    dtype_name,
    dtype_of,
    flat,
    from_bytes,
    same_bytes,
)
from paceline.model.tensor_hashes import FrozenDigests, digest_of
from paceline.utils.torch_private import foreach_copy_, own_buffers, own_modules, own_parameters


class Replica:
    """A view of `model` as the chunks of `layout`. Returned bytes may alias the model's memory, so they are valid only
    until it changes. With `remember`, the last loaded weights are kept for `edits`."""

    def __init__(self, model: nn.Module, layout: Layout, spec: ModelSpec, remember: bool = False) -> None:
        self.layout = layout
        self.spec = spec
        every = list(model.named_parameters(remove_duplicate=False))
        self._owners = [(name, *_owner(model, name), parameter) for name, parameter in every]
        named = dict(every)
        self._parameters = [named[tensor.name] for tensor in spec.tensors]
        pairs = zip(spec.tensors, self._parameters, strict=True)
        self._frozen = [(t.name, p) for t, p in pairs if t.group == FROZEN and not p.requires_grad]
        self._signatures = {id(p): (p.dtype, p.shape, p.device) for p in self._parameters}
        self._fast_checks = [(module, a, p, p.dtype, p.shape, p.is_cpu) for _, module, a, p in self._owners]
        self._model = model
        self._modules = _modules(model)
        self._added: list[tuple[str, nn.Parameter]] = []
        self._buffers = [_owner(model, buffer.name) for buffer in spec.buffers]
        self._last_buffers = [model.get_buffer(buffer.name) for buffer in spec.buffers]
        self._fused: dict[int, list[Tensor]] = {
            chunk.index: [self._parameters[span.tensor] for span in chunk.slices]
            for chunk in layout.chunks
            if chunk.kind != "buffer" and len(chunk.slices) > 1
        }
        self._views: dict[tuple[int, int], list[Tensor]] = {}
        self._loaded: dict[int, Tensor] | None = {} if remember else None
        buffers = [functools.partial(own_buffers(module).get, attribute) for module, attribute in self._buffers]
        self._tracker = DirtyTracker(self._parameters, buffers)
        self._frozen_indices = {t.name: index for index, t in enumerate(spec.tensors) if t.group == FROZEN}
        self._digests = FrozenDigests({i: self._parameters[i] for i in self._frozen_indices.values()}, self._tracker)

    @property
    def device(self) -> torch.device:
        """The first device other than the CPU that holds a trained parameter, or else the CPU."""
        trained = (p for t, p in zip(self.spec.tensors, self._parameters, strict=True) if t.group != FROZEN)
        return next((p.device for p in trained if not p.is_cpu), torch.device("cpu"))

    # To the servers ---------------------------------------------------------------------------------------------------

    def gradients(
        self, chunk: Chunk, instead: Mapping[str, Tensor] | None = None, out: Tensor | None = None
    ) -> tuple[tuple[int, ...] | None, Tensor]:
        """Return the positions of the slices that have a gradient (None means all), and their flat gradients.

        A buffer chunk gives its values. The result is written to the front of `out` if given, and may otherwise alias a
        gradient. `instead` replaces the gradients, by parameter name. All are made dense and cast to the chunk's dtype.
        """
        if chunk.index in self._fused and instead is None and out is not None:
            with torch.no_grad(), contextlib.suppress(TypeError, RuntimeError):  # a gradient is missing or sparse
                found_all: list[Any] = [p.grad for p in self._fused[chunk.index]]
                foreach_copy_(self._views_of(chunk, out), found_all)
                return None, out
        positions = []
        parts = []
        dtype = dtype_of(chunk.dtype)
        for position, span in enumerate(chunk.slices):
            if (found := self.contributed(chunk, span.tensor, instead)) is not None:
                whole = found.view(-1) if _is_plain(found, dtype) else flat(found).cpu().to(dtype)
                positions.append(position)
                parts.append(whole if span.numel == whole.numel() else whole[span.start : span.stop])
        present = None if len(positions) == len(chunk.slices) else tuple(positions)
        with torch.no_grad():
            if len(parts) == 1:
                return present, parts[0] if out is None else out[: parts[0].numel()].copy_(parts[0])
            total = sum(span.numel() for span in parts)
            if total == 0:
                return present, torch.empty(0, dtype=dtype, device="cpu")
            return present, torch.cat(parts, out=None if out is None else out[:total])

    def contributed(self, chunk: Chunk, index: int, instead: Mapping[str, Tensor] | None) -> Tensor | None:
        """Return the whole gradient or buffer that a slice refers to."""
        return self.tensor(chunk, index) if chunk.kind == "buffer" else self._gradient(index, instead)

    def gradient(self, index: int) -> Tensor | None:
        """The gradient of the parameter at `index` in the spec."""
        return self._parameters[index].grad

    def parameter(self, index: int) -> nn.Parameter:
        """The parameter at `index` in the spec."""
        return self._parameters[index]

    def values(self, chunk: Chunk) -> list[memoryview]:
        """Return the current bytes of each slice of a chunk."""
        return [bytes_to_read(flat(self.tensor(chunk, s.tensor))[s.start : s.stop]) for s in chunk.slices]

    def edited_parameters(self) -> dict[str, Tensor]:
        """Return the parameters that the script has written to since they were loaded, by name."""
        named = enumerate(zip(self.spec.tensors, self._parameters, strict=True))
        return {tensor.name: parameter for index, (tensor, parameter) in named if self._tracker.is_dirty(index)}

    def edits(self, buffers: bool) -> Iterator[tuple[Chunk, bool, list[memoryview]]]:
        """Yield (chunk, has_base, payload) for chunks that the script has modified since they were loaded.

        The payload has the current bytes and, if `has_base`, the loaded ones. Buffers change in forward passes, so they
        are included only on request. Raises ModelError for a write that bypassed dirty tracking.
        """
        if (hidden := self._tracker.untracked_write()) is not None:
            name = next(name for name, _, _, parameter in self._owners if parameter is hidden)
            raise ModelError(
                f"parameter {name} was changed through NumPy, or a .data from before prepare(): others do not see it",
                "change it in place under torch.no_grad(), or through its .data as it is after prepare()",
            )
        self._digests.clear_rewrites()
        buffers_changed = buffers and any(map(self._tracker.is_buffer_dirty, range(len(self._buffers))))
        for chunk in self.layout.chunks:
            if chunk.kind == "buffer":
                changed = buffers_changed  # batch norm increments only its counter's version
            else:
                changed = any(self._tracker.is_dirty(span.tensor) for span in chunk.slices)
            if changed and all(self._matches_spec(chunk, span.tensor) for span in chunk.slices):
                loaded = None if self._loaded is None else self._loaded.get(chunk.index)
                yield chunk, loaded is not None, self.values(chunk) + ([] if loaded is None else [as_bytes(loaded)])

    def _matches_spec(self, chunk: Chunk, index: int) -> bool:
        spec = self.spec.buffers[index] if chunk.kind == "buffer" else self.spec.tensors[index]
        tensor = self.tensor(chunk, index)
        return tuple(tensor.shape) == spec.shape and dtype_name(tensor.dtype) == spec.dtype

    def finish_load(self) -> None:
        """Call after loading all chunks of a version, to sample the weights for untracked writes."""
        self._tracker.sample()

    def mark_clean(self) -> None:
        """Accept the current parameters, so that only later writes count as edits."""
        for index in range(len(self._parameters)):
            self._tracker.mark_clean(index)
        self._tracker.sample()

    def first_nonfinite(self, instead: Mapping[str, Tensor] | None = None, optimizer_index: int = 0) -> str | None:
        """Return the name of an optimizer's first parameter whose gradient is not finite in its dtype, or None."""
        pending: dict[str, Tensor] = {}  # Reading each verdict by itself would wait for the device every time.
        for index, tensor in enumerate(self.spec.tensors):
            trained = tensor.optimizer_index == optimizer_index and tensor.group != FROZEN
            gradient = self._gradient(index, instead) if trained else None
            if gradient is None or gradient.numel() == 0:
                continue
            gradient = flat(gradient)
            low, high = torch.aminmax(torch.view_as_real(gradient) if gradient.is_complex() else gradient)
            limit = torch.finfo(dtype_of(tensor.dtype)).max
            if gradient.device.type != "cpu":
                pending[tensor.name] = torch.maximum(-low, high) <= min(limit, torch.finfo(high.dtype).max)
            elif not (-limit <= float(low) and float(high) <= limit):
                return tensor.name
        verdicts = list(pending.values())
        finite = torch.stack([each.to(verdicts[0].device) for each in verdicts]).cpu().tolist() if pending else []
        return next((name for name, is_finite in zip(pending, finite, strict=True) if not is_finite), None)

    def _gradient(self, index: int, instead: Mapping[str, Tensor] | None) -> Tensor | None:
        return self._parameters[index].grad if instead is None else instead.get(self.spec.tensors[index].name)

    def memory(self, chunk: Chunk) -> memoryview | None:
        """Return the model's own memory for a chunk, to receive into, or None unless it is one contiguous range."""
        if chunk.kind == "buffer" or len(chunk.slices) != 1 or chunk.nbytes == 0:
            return None
        span = chunk.slices[0]
        parameter = self._parameters[span.tensor].detach()
        if not _is_plain(parameter, dtype_of(chunk.dtype)):
            return None
        return as_bytes(parameter.view(-1)[span.start : span.stop])

    # From the servers -------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def load(self, chunk: Chunk, payload: Bytes) -> None:
        """Copy a chunk into the model. Unchanged weights are not rewritten, because a pending backward pass may need
        them. Raises FrameError if the payload has the wrong size."""
        values = from_bytes(payload, dtype_of(chunk.dtype), (chunk.numel,))
        for span in chunk.slices if chunk.kind == "frozen" else ():
            self._digests.forget(span.tensor)
        if chunk.index in self._fused:
            held = self._fused[chunk.index]
            new = self._views_of(chunk, values)
            if not all(_has_values(parameter, values) for parameter, values in zip(held, new, strict=True)):
                foreach_copy_(held, new)
        else:
            self._load_slices(chunk, values)
        self._mark_loaded(chunk, values)

    @torch.no_grad()
    def accept_edits(self, chunks: Sequence[Chunk]) -> None:
        """Treat the edited values of these chunks as loaded, after they have been sent."""
        for chunk in chunks:
            values = None
            if self._loaded is not None and chunk.kind != "frozen":
                values = torch.cat([flat(self.tensor(chunk, s.tensor))[s.start : s.stop] for s in chunk.slices])
            self._mark_loaded(chunk, values)
        if chunks:
            self.finish_load()

    def _mark_loaded(self, chunk: Chunk, values: Tensor | None) -> None:
        if self._loaded is not None and values is not None and chunk.kind != "frozen":
            if chunk.index in self._loaded:
                self._loaded[chunk.index].copy_(values)
            else:
                self._loaded[chunk.index] = offload(values.clone())
        mark_clean = self._tracker.mark_buffer_clean if chunk.kind == "buffer" else self._tracker.mark_clean
        for span in chunk.slices:
            mark_clean(span.tensor)

    def _load_slices(self, chunk: Chunk, values: Tensor) -> None:
        for span in chunk.slices:
            target = self.tensor(chunk, span.tensor)
            target = unversioned(target) if chunk.kind == "buffer" else target.detach()
            new = values[span.offset : span.offset + span.numel]
            if target.is_contiguous():
                into = target.view(-1)[span.start : span.stop]
                if not _has_values(into, new):
                    into.copy_(new)
            else:
                whole = flat(target)
                whole[span.start : span.stop].copy_(new)
                target.copy_(whole.view(target.shape))

    def _views_of(self, chunk: Chunk, memory: Tensor) -> list[Tensor]:
        """Return a view of `memory` for each tensor in a chunk. Views are cached, because a few buffers recur."""
        key = (chunk.index, memory.data_ptr())
        if key not in self._views:
            if len(self._views) > 8 * len(self._fused):
                self._views.clear()
            parts = zip(chunk.slices, self._fused[chunk.index], strict=True)
            self._views[key] = [memory[s.offset : s.offset + s.numel].view(p.shape) for s, p in parts]
        return self._views[key]

    # Checks -----------------------------------------------------------------------------------------------------------

    def check_identity(self) -> None:
        """Raise ModelError if a parameter was replaced, converted, moved, unfrozen or added since `prepare`, or a
        buffer was removed. Call this at each step."""
        self._check_parameters()
        for (module, attribute), spec in zip(self._buffers, self.spec.buffers, strict=True):
            if own_buffers(module).get(attribute) is None:
                what = f"buffer {spec.name} is gone now, and was there at prepare()"
                raise ModelError(what, "keep it until the last step, or register it with persistent=False")

    def _check_parameters(self) -> None:
        if any(
            own_modules(module) != children or _parameter_ids(module) != ids for module, children, ids in self._modules
        ):
            self._rescan()
        for name, parameter in self._added:
            if parameter.grad is not None:
                raise ModelError(f"parameter {name} was added after prepare()", _fix(name, "add it before prepare()"))
        if all(
            own_parameters(module).get(attribute) is parameter
            and parameter.dtype is dtype
            and parameter.shape == shape
            and parameter.is_cpu is is_cpu
            for module, attribute, parameter, dtype, shape, is_cpu in self._fast_checks
        ):
            self._check_frozen()
            return
        for name, module, attribute, parameter in self._owners:
            found = own_parameters(module).get(attribute)
            if found is not parameter:
                raise _replaced(name)
            dtype, shape, device = self._signatures[id(found)]
            if found.device != device:
                what = f"parameter {name} is on {found.device} now, and was on {device} at prepare()"
                raise ModelError(what, "move the model there before prepare()")
            if (found.dtype, found.shape) != (dtype, shape):
                raise ModelError(
                    f"parameter {name} is {found.dtype} of shape {tuple(found.shape)} now, and was {dtype} of shape "
                    f"{tuple(shape)} at prepare()",
                    "convert the model before prepare()",
                )
        self._check_frozen()

    def _rescan(self) -> None:
        """Find added and replaced parameters after the module tree has changed."""
        known = {name: parameter for name, _, _, parameter in self._owners}
        present = list(self._model.named_parameters(remove_duplicate=False))
        for name, parameter in present:
            if known.get(name, parameter) is not parameter:
                raise _replaced(name)
        self._added = [(name, parameter) for name, parameter in present if name not in known]
        self._modules = _modules(self._model)

    def _check_frozen(self) -> None:
        for name, parameter in self._frozen:
            if parameter.requires_grad:
                raise ModelError(
                    f"parameter {name} was frozen at prepare() and requires a gradient now",
                    "set requires_grad_(True) before prepare(); it may be False from time to time afterwards",
                )

    def digest(self) -> str:
        """Return one hash over all parameters and buffers."""
        return hashlib.blake2b("".join(self.digests().values()).encode(), digest_size=16).hexdigest()

    def digests(self, names: Collection[str] | None = None) -> dict[str, str]:
        """Return the hash of each tensor in `names` (default: all). Those of frozen parameters are cached."""
        return {
            name: self._digests.get(self._frozen_indices[name]) if name in self._frozen_indices else digest_of(tensor)
            for name, tensor in self.named_tensors().items()
            if names is None or name in names
        }

    def named_tensors(self) -> dict[str, Tensor]:
        """Return the parameters and buffers under their names in the spec."""
        tensors: dict[str, Tensor] = {t.name: p for t, p in zip(self.spec.tensors, self._parameters, strict=True)}
        return tensors | {buffer.name: self.buffer(index) for index, buffer in enumerate(self.spec.buffers)}

    def tensor(self, chunk: Chunk, index: int) -> Tensor:
        """A parameter, or a buffer."""
        return self._parameters[index] if chunk.kind != "buffer" else self.buffer(index)

    def buffer(self, index: int) -> Tensor:
        """Look up a buffer by name each time, because modules may replace their buffers.

        One that the script removes after its last step, as `prune.remove` does, keeps its last tensor here.
        """
        module, attribute = self._buffers[index]
        if (found := own_buffers(module).get(attribute)) is not None:
            self._last_buffers[index] = found
        check_buffer(self._last_buffers[index], self.spec.buffers[index])
        return self._last_buffers[index]


def check_buffer(buffer: Tensor, spec: BufferSpec) -> None:
    """Raise ModelError if a buffer's shape or dtype has changed since `prepare`."""
    if tuple(buffer.shape) != spec.shape or buffer.dtype != dtype_of(spec.dtype):
        now = f"{buffer.dtype} of shape {tuple(buffer.shape)}"
        raise ModelError(
            f"buffer {spec.name} is {now} now, and was {spec.dtype} of shape {spec.shape} at prepare()",
            "if a forward pass gives it its shape, as in a quantization observer, run the model on one batch before "
            "prepare(). Otherwise keep its shape and dtype, or register it with persistent=False",
        )


def _is_plain(tensor: Tensor, dtype: torch.dtype) -> bool:
    """Return whether the tensor's raw CPU memory holds its elements in logical order, as `dtype`."""
    return (
        tensor.layout is torch.strided
        and tensor.device.type == "cpu"
        and tensor.dtype == dtype
        and tensor.is_contiguous()
        and not tensor.is_conj()
        and not tensor.is_neg()
    )


def unversioned(buffer: Tensor) -> Tensor:
    """Return an alias whose writes do not invalidate a pending backward pass. A GAN critic's step, for example, loads
    the running statistics of the generator, whose graph already exists and does not use them."""
    return buffer.data


def _has_values(tensor: Tensor, values: Tensor) -> bool:
    """Return whether a contiguous CPU tensor is bitwise equal to `values`."""
    return _is_plain(tensor, values.dtype) and same_bytes(tensor, values)


def _owner(model: nn.Module, name: str) -> tuple[nn.Module, str]:
    """Return the module and attribute name of the tensor called `name`."""
    prefix, _, attribute = name.rpartition(".")
    return model.get_submodule(prefix), attribute


def _modules(model: nn.Module) -> list[tuple[nn.Module, dict[str, nn.Module | None], list[int]]]:
    """Record each module with its children and the ids of its parameters."""
    return [(module, dict(own_modules(module)), _parameter_ids(module)) for module in model.modules()]


def _parameter_ids(module: nn.Module) -> list[int]:
    return list(map(id, dict.values(own_parameters(module))))  # bypass lookups that may wait for weights


def _replaced(name: str) -> ModelError:
    return ModelError(
        f"parameter {name} was replaced after prepare()",
        _fix(name, "change it in place under torch.no_grad(), or replace it before prepare()"),
    )


def _fix(name: str, general: str) -> str:
    """Return the fix for a parameter that pruning or a parametrization has renamed, or else the general one."""
    if name.endswith("_orig"):
        return "to prune during training, call prune.identity before prepare(), and prune.remove after the last step"
    if ".parametrizations." in f".{name}":
        return "register parametrizations before prepare(), and remove them after the last step"
    return general
