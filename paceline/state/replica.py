"""A worker's copy of the model, seen as the pieces of its layout."""

from __future__ import annotations

import contextlib
import functools
import hashlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.state.digests import FrozenDigests, digest_of
from paceline.state.layout import Layout, Piece
from paceline.state.spec import FROZEN, ModelSpec
from paceline.state.tensors import Bytes, as_bytes, dtype_name, dtype_of, flat, from_bytes, same_bytes
from paceline.state.traces import Traces


class Replica:
    """The tensors of `model`, which `spec` describes and `layout` cuts in pieces. Their bytes are given without a copy
    where they are contiguous CPU memory of the right dtype, and are good until the model changes.

    With `remember`, a copy is kept of what was loaded last, for `edits`.
    """

    def __init__(self, model: nn.Module, layout: Layout, spec: ModelSpec, remember: bool = False) -> None:
        self.layout = layout
        self.spec = spec
        every = list(model.named_parameters(remove_duplicate=False))
        self._places = [(name, *_place(model, name), parameter) for name, parameter in every]
        named = dict(every)
        self._parameters = [named[tensor.name] for tensor in spec.tensors]
        pairs = zip(spec.tensors, self._parameters, strict=True)
        self._frozen = [(t.name, p) for t, p in pairs if t.group == FROZEN and not p.requires_grad]
        self._signs = {id(p): (p.dtype, p.shape, p.device) for p in self._parameters}
        self._quick = [(module, a, p, p.dtype, p.shape, p.is_cpu) for _, module, a, p in self._places]
        self._model = model
        self._modules = _modules(model)
        self._added: list[tuple[str, nn.Parameter]] = []
        self._buffers = [_place(model, buffer.name) for buffer in spec.buffers]
        self._fused: dict[int, list[Tensor]] = {
            piece.index: [self._parameters[part.tensor] for part in piece.slices]
            for piece in layout.pieces
            if piece.kind != "buffer" and len(piece.slices) > 1
        }
        self._views: dict[tuple[int, int], list[Tensor]] = {}
        self._loaded: dict[int, Tensor] | None = {} if remember else None
        buffers = [functools.partial(module._buffers.get, attribute) for module, attribute in self._buffers]
        self._traces = Traces(self._parameters, buffers)
        self._frozen_indices = {t.name: index for index, t in enumerate(spec.tensors) if t.group == FROZEN}
        self._digests = FrozenDigests({i: self._parameters[i] for i in self._frozen_indices.values()}, self._traces)

    @property
    def device(self) -> torch.device:
        """The first device other than the CPU that holds a trained parameter, or else the CPU."""
        trained = (p for t, p in zip(self.spec.tensors, self._parameters, strict=True) if t.group != FROZEN)
        return next((p.device for p in trained if not p.is_cpu), torch.device("cpu"))

    # To the servers ---------------------------------------------------------------------------------------------------

    def gradients(
        self, piece: Piece, instead: Mapping[str, Tensor] | None = None, out: Tensor | None = None
    ) -> tuple[tuple[int, ...] | None, Tensor]:
        """What this worker contributes to a piece: the positions of the slices that have a gradient (None: all), and
        their elements in that order, flat. A piece of buffers gives their values.

        They are written to the front of `out`, where that is given; else, one slice alone may be the gradient's own
        memory. `instead` gives gradients by parameter name, in place of the parameters' own. Gradients of another dtype
        are cast to the parameter's, sparse ones made dense.
        """
        if piece.index in self._fused and instead is None and out is not None:
            with torch.no_grad(), contextlib.suppress(TypeError, RuntimeError):  # where one is missing, or sparse
                found_all: list[Any] = [p.grad for p in self._fused[piece.index]]
                torch._foreach_copy_(self._views_of(piece, out), found_all)
                return None, out
        positions, parts = [], []
        dtype = dtype_of(piece.dtype)
        for position, part in enumerate(piece.slices):
            if (found := self.contributed(piece, part.tensor, instead)) is not None:
                whole = found.view(-1) if _is_plain(found, dtype) else flat(found).cpu().to(dtype)
                positions.append(position)
                parts.append(whole if part.numel == whole.numel() else whole[part.start : part.stop])
        present = None if len(positions) == len(piece.slices) else tuple(positions)
        with torch.no_grad():
            if len(parts) == 1:
                return present, parts[0] if out is None else out[: parts[0].numel()].copy_(parts[0])
            total = sum(part.numel() for part in parts)
            if total == 0:
                return present, torch.empty(0, dtype=dtype)
            return present, torch.cat(parts, out=None if out is None else out[:total])

    def contributed(self, piece: Piece, index: int, instead: Mapping[str, Tensor] | None) -> Tensor | None:
        """The whole tensor of which a piece takes elements: a gradient, or a buffer itself."""
        return self.tensor(piece, index) if piece.kind == "buffer" else self._gradient(index, instead)

    def gradient(self, index: int) -> Tensor | None:
        """The gradient of the parameter at `index` in the spec."""
        return self._parameters[index].grad

    def parameter(self, index: int) -> nn.Parameter:
        """The parameter at `index` in the spec."""
        return self._parameters[index]

    def values(self, piece: Piece) -> list[memoryview]:
        """The bytes of a piece's slices as the model holds them, in order."""
        return [as_bytes(flat(self.tensor(piece, s.tensor))[s.start : s.stop]) for s in piece.slices]

    def edits(self, buffers: bool) -> Iterator[tuple[Piece, bool, list[memoryview]]]:
        """The pieces that hold a tensor written to since it was loaded; buffers, which forward passes write to, only on
        demand. With each, whether what was loaded is known, and the bytes: as they are, then as they were loaded.

        Raises ModelError for a parameter that was written to without a trace.
        """
        if (hidden := self._traces.untraced()) is not None:
            name = next(name for name, _, _, parameter in self._places if parameter is hidden)
            raise ModelError(
                f"parameter {name} was changed through NumPy, or a .data from before prepare(): others do not see it",
                "change it in place under torch.no_grad(), or through its .data as it is after prepare()",
            )
        self._digests.clear_rewrites()
        passed = buffers and any(map(self._traces.changed_buffer, range(len(self._buffers))))
        for piece in self.layout.pieces:
            if piece.kind == "buffer":
                changed = passed  # batch norm leaves a trace in its count alone
            else:
                changed = any(self._traces.changed(part.tensor) for part in piece.slices)
            if changed and all(self._fits(piece, part.tensor) for part in piece.slices):
                loaded = None if self._loaded is None else self._loaded.get(piece.index)
                yield piece, loaded is not None, self.values(piece) + ([] if loaded is None else [as_bytes(loaded)])

    def _fits(self, piece: Piece, index: int) -> bool:
        """Whether a tensor is still of the shape and dtype that it was prepared with."""
        spec = self.spec.buffers[index] if piece.kind == "buffer" else self.spec.tensors[index]
        tensor = self.tensor(piece, index)
        return tuple(tensor.shape) == spec.shape and dtype_name(tensor.dtype) == spec.dtype

    def came(self) -> None:
        """All values of a version are loaded."""
        self._traces.look()

    def note(self) -> None:
        """The values are as they should be: what changes from now on is an edit."""
        for index in range(len(self._parameters)):
            self._traces.note(index)
        self._traces.look()

    def finite(self, instead: Mapping[str, Tensor] | None = None, part: int = 0) -> str | None:
        """The name of the first parameter of a part whose gradient has a NaN, an infinity, or a value beyond the
        parameter's dtype; None when there is none."""
        for index, tensor in enumerate(self.spec.tensors):
            trained = tensor.part == part and tensor.group != FROZEN
            gradient = self._gradient(index, instead) if trained else None
            if gradient is None or gradient.numel() == 0:
                continue
            gradient = flat(gradient)
            low, high = torch.aminmax(torch.view_as_real(gradient) if gradient.is_complex() else gradient)
            limit = torch.finfo(dtype_of(tensor.dtype)).max
            if not (-limit <= float(low) and float(high) <= limit):
                return tensor.name
        return None

    def _gradient(self, index: int, instead: Mapping[str, Tensor] | None) -> Tensor | None:
        return self._parameters[index].grad if instead is None else self._instead(index, instead)

    def _instead(self, index: int, instead: Mapping[str, Tensor]) -> Tensor | None:
        return instead.get(self.spec.tensors[index].name)

    def memory(self, piece: Piece) -> memoryview | None:
        """The bytes of a piece in the model itself, where they are one plain memory: to write there is to load it."""
        if piece.kind == "buffer" or len(piece.slices) != 1 or piece.nbytes == 0:
            return None
        part = piece.slices[0]
        parameter = self._parameters[part.tensor].detach()
        if not _is_plain(parameter, dtype_of(piece.dtype)):
            return None
        return as_bytes(parameter.view(-1)[part.start : part.stop])

    # From the servers -------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def load(self, piece: Piece, payload: Bytes) -> None:
        """Copy a piece's bytes into the model, in place; one that has them already is not written to, as a graph may
        need it that waits for its backward pass. Raises FrameError when they are too few or too many."""
        values = from_bytes(payload, dtype_of(piece.dtype), (piece.numel,))
        for part in piece.slices if piece.kind == "frozen" else ():
            self._digests.forget(part.tensor)
        if piece.index in self._fused:
            held, new = self._fused[piece.index], self._views_of(piece, values)
            if not all(_holds(parameter, values) for parameter, values in zip(held, new, strict=True)):
                torch._foreach_copy_(held, new)
        else:
            self._load_slices(piece, values)
        self._note(piece, values)

    @torch.no_grad()
    def keep(self, pieces: Sequence[Piece]) -> None:
        """What the script has made of these pieces is handed in, and counts as loaded."""
        for piece in pieces:
            values = None
            if self._loaded is not None and piece.kind != "frozen":
                values = torch.cat([flat(self.tensor(piece, s.tensor))[s.start : s.stop] for s in piece.slices])
            self._note(piece, values)
        if pieces:
            self.came()

    def _note(self, piece: Piece, values: Tensor | None) -> None:
        """A piece holds these values, as others know."""
        if self._loaded is not None and values is not None and piece.kind != "frozen":
            if piece.index in self._loaded:
                self._loaded[piece.index].copy_(values)
            else:
                self._loaded[piece.index] = values.clone()
        note = self._traces.note_buffer if piece.kind == "buffer" else self._traces.note
        for part in piece.slices:
            note(part.tensor)

    def _load_slices(self, piece: Piece, values: Tensor) -> None:
        for part in piece.slices:
            target = self.tensor(piece, part.tensor)
            target = unseen(target) if piece.kind == "buffer" else target.detach()
            new = values[part.offset : part.offset + part.numel]
            if target.is_contiguous():
                into = target.view(-1)[part.start : part.stop]
                if not _holds(into, new):
                    into.copy_(new)
            else:
                whole = flat(target)
                whole[part.start : part.stop].copy_(new)
                target.copy_(whole.view(target.shape))

    def _views_of(self, piece: Piece, memory: Tensor) -> list[Tensor]:
        """A view of a piece's memory for each of its whole tensors. A memory is one of few, which come again."""
        key = (piece.index, memory.data_ptr())
        if key not in self._views:
            if len(self._views) > 8 * len(self._fused):
                self._views.clear()
            parts = zip(piece.slices, self._fused[piece.index], strict=True)
            self._views[key] = [memory[s.offset : s.offset + s.numel].view(p.shape) for s, p in parts]
        return self._views[key]

    # Checks -----------------------------------------------------------------------------------------------------------

    def check_identity(self) -> None:
        """Raise ModelError, which names it, if a parameter is not the one that was prepared any more, has another shape
        or dtype, was frozen then and is not now, or is trained and was not there."""
        if any(module._modules != parts or _own(module) != own for module, parts, own in self._modules):
            self._look_through()
        for name, parameter in self._added:
            if parameter.grad is not None:
                raise ModelError(f"parameter {name} was added after prepare()", "add it before prepare()")
        if all(
            module._parameters.get(attribute) is parameter
            and parameter.dtype is dtype
            and parameter.shape == shape
            and parameter.is_cpu is is_cpu
            for module, attribute, parameter, dtype, shape, is_cpu in self._quick
        ):
            self._check_frozen()
            return
        for name, module, attribute, parameter in self._places:
            found = module._parameters.get(attribute)
            if found is not parameter:
                raise _replaced(name)
            dtype, shape, device = self._signs[id(found)]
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

    def _look_through(self) -> None:
        """The model has other parts than before: find the parameters that are new."""
        known = {name: parameter for name, _, _, parameter in self._places}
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

    def tensor(self, piece: Piece, index: int) -> Tensor:
        """A parameter, or a buffer."""
        return self._parameters[index] if piece.kind != "buffer" else self.buffer(index)

    def buffer(self, index: int) -> Tensor:
        """The buffer that stands under its name now: modules may replace buffers."""
        module, attribute = self._buffers[index]
        buffer, spec = module._buffers.get(attribute), self.spec.buffers[index]
        if buffer is None or tuple(buffer.shape) != spec.shape or buffer.dtype != dtype_of(spec.dtype):
            now = "gone" if buffer is None else f"{buffer.dtype} of shape {tuple(buffer.shape)}"
            raise ModelError(
                f"buffer {spec.name} is {now} now, and was {spec.dtype} of shape {spec.shape} at prepare()",
                "keep its shape and dtype, or register it with persistent=False",
            )
        return buffer


def _is_plain(tensor: Tensor, dtype: torch.dtype) -> bool:
    """Whether its memory, as it is, is the elements in order."""
    return (
        tensor.layout is torch.strided
        and tensor.device.type == "cpu"
        and tensor.dtype == dtype
        and tensor.is_contiguous()
        and not tensor.is_conj()
        and not tensor.is_neg()
    )


def unseen(buffer: Tensor) -> Tensor:
    """A buffer, to write to where a graph may wait for its backward pass: a critic's step brings the running averages
    of the generator, whose graph was made before and has no use for them."""
    return buffer.data


def _holds(tensor: Tensor, values: Tensor) -> bool:
    """Whether a tensor in plain memory has these values, in every bit; where they differ, that is soon seen."""
    return _is_plain(tensor, values.dtype) and same_bytes(tensor, values)


def _place(model: nn.Module, name: str) -> tuple[nn.Module, str]:
    """The module that holds the tensor called `name`, and the attribute under which it does."""
    prefix, _, attribute = name.rpartition(".")
    return model.get_submodule(prefix), attribute


def _modules(model: nn.Module) -> list[tuple[nn.Module, dict[str, nn.Module | None], list[int]]]:
    """Each module, what is in it, and which parameters it has itself."""
    return [(module, dict(module._modules), _own(module)) for module in model.modules()]


def _own(module: nn.Module) -> list[int]:
    return list(map(id, dict.values(module._parameters)))  # as they are: a look through the module may wait


def _replaced(name: str) -> ModelError:
    return ModelError(
        f"parameter {name} was replaced after prepare()",
        "change it in place under torch.no_grad(), or replace it before prepare()",
    )
