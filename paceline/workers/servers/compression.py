"""Apply a codec to the chunks of a model, with error feedback."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from paceline.codecs import Codec, Form, Plain, label, parse
from paceline.codecs.error_feedback import FeedbackState, encode, limited
from paceline.errors import FrameError, JobError
from paceline.model.layout import ITEMSIZES, Chunk
from paceline.model.scratch import offload
from paceline.model.spec import ModelSpec
from paceline.model.tensor_bytes import Bytes, dtype_of, from_bytes

Residuals = Mapping[int, FeedbackState]
"""A chunk's error-feedback state, by slice position."""


def offloaded(residuals: Residuals) -> Residuals:
    """Move the errors to temporary files if this process leads a split worker."""
    return {
        position: each if each.error is None else replace(each, error=offload(each.error))
        for position, each in residuals.items()
    }


def _restored(saved: Mapping[str, Any], start: int, stop: int, keeps_codec_state: bool) -> FeedbackState:
    """Return the state of a slice from that of its tensor, which may have been saved with other slices."""
    # The checkpoints of earlier releases list no sources, so their residuals return in full.
    sources = [(norm, share) for first, end, norm, share in saved.get("sources", ()) if first < stop and start < end]
    source_norm, applied_share = max(sources, default=(0.0, 1.0))
    error = offload(saved["error"][start:stop].clone())
    return FeedbackState(error, saved["own"] if keeps_codec_state else None, source_norm, applied_share)


class ChunkCodec:
    """Encodes and decodes the parameter chunks of the model in `spec`. Buffers are not compressed."""

    def __init__(self, codec: Codec, spec: ModelSpec) -> None:
        self.name = "" if isinstance(codec, Plain) else label(codec)
        """The codec's name in messages, which is empty if it compresses nothing."""
        self._codec = codec
        self._tensors = spec.tensors
        self._forms: dict[int, list[Form | None]] = {}

    def forms(self, chunk: Chunk) -> list[Form | None]:
        """Return the encoding of each slice of a chunk, or None for an uncompressed slice."""
        if chunk.index not in self._forms:
            tensors = [self._tensors[part.tensor] for part in chunk.slices] if chunk.kind == "param" else []
            self._forms[chunk.index] = [
                self._codec.form(tensor.shape, tensor.dtype, part.numel)
                for tensor, part in zip(tensors, chunk.slices, strict=False)
            ] or [None] * len(chunk.slices)
        return self._forms[chunk.index]

    def encode(
        self, chunk: Chunk, present: Sequence[int] | None, values: Tensor, kept: Residuals
    ) -> tuple[list[Tensor], Residuals]:
        """Encode the concatenated slices at the positions `present`, or all slices if it is None.

        Return the payload, and the residuals to keep if the contribution is applied.
        """
        forms = self.forms(chunk)
        if not any(forms) and not kept:
            return [values], kept
        positions = range(len(forms)) if present is None else present
        blobs = []
        after = dict(kept)
        parts = values.split([chunk.slices[i].numel for i in positions])
        states = [after.pop(position, FeedbackState()) for position in positions]
        if self._codec.feedback:
            states = limited(states, parts)
        for position, part, state in zip(positions, parts, states, strict=True):
            if (form := forms[position]) is None:
                # An earlier codec may have left an error, which leaves with the first uncompressed gradient.
                blobs.append(part if state.error is None else (part + state.error).to(part.dtype))
            else:
                coded, after[position] = encode(self._codec, part, form, state)
                blobs += coded
        return blobs, after

    def pack(self, chunks: Sequence[Chunk], kept: Mapping[int, Residuals]) -> dict[str, Any]:
        """Return the residuals by parameter name, so that a checkpoint does not depend on the chunk layout."""
        found: dict[str, Any] = {}
        for chunk in chunks:
            for position, each in kept[chunk.index].items():
                part = chunk.slices[position]
                tensor = self._tensors[part.tensor]
                if each.error is not None:
                    if tensor.name not in found:
                        error = offload(torch.zeros(tensor.numel, dtype=each.error.dtype, device="cpu"))
                        found[tensor.name] = {"error": error, "own": each.codec_state, "sources": []}
                    found[tensor.name]["error"][part.start : part.stop] = each.error
                    found[tensor.name]["sources"].append([part.start, part.stop, each.source_norm, each.applied_share])
        return {"codec": label(self._codec), "kept": found}

    def unpack(self, chunks: Sequence[Chunk], state: Mapping[str, Any]) -> dict[int, Residuals]:
        """Invert `pack`. If the codec has changed, keep the residual errors and drop its other state."""
        same = state["codec"] == label(self._codec)
        found = state["kept"]
        return {
            chunk.index: {
                position: _restored(each, part.start, part.stop, same)
                for position, part in enumerate(chunk.slices)
                if chunk.kind == "param" and (each := found.get(self._tensors[part.tensor].name))
            }
            for chunk in chunks
        }

    def sizes(self, chunk: Chunk, positions: Sequence[int]) -> list[int]:
        """Return the encoded size of each slice in bytes."""
        return [
            chunk.slices[i].numel * ITEMSIZES[chunk.dtype] if form is None else self._codec.nbytes(form)
            for i in positions
            for form in [self.forms(chunk)[i]]
        ]

    def decode(self, payload: Bytes, chunk: Chunk, positions: Sequence[int]) -> Tensor:
        """Return the concatenated slices. Raises FrameError if the payload is malformed."""
        dtype = dtype_of(chunk.dtype)
        forms = self.forms(chunk)
        if not any(forms):
            return from_bytes(payload, dtype, (chunk.numel_of(positions),))
        sizes = self.sizes(chunk, positions)
        parts = []
        for i, data in zip(positions, from_bytes(payload, torch.uint8, (sum(sizes),)).split(sizes), strict=True):
            data = data.clone()  # aligns the data for any dtype
            form = forms[i]
            parts.append(data.view(dtype) if form is None else self._codec.decode(data, form).to(dtype))
        return torch.cat(parts) if parts else torch.empty(0, dtype=dtype, device="cpu")


class ChunkCodecs:
    """Finds the codec that a message names. The codec of a run may change while messages are in flight."""

    def __init__(self, spec: ModelSpec) -> None:
        self._spec = spec
        self._by_name: dict[str, ChunkCodec] = {}

    def for_setting(self, setting: str) -> ChunkCodec:
        """Return the codec of a job's setting. "auto" begins without compression."""
        codec = ChunkCodec(parse("none" if setting == "auto" else setting), self._spec)
        return self._by_name.setdefault(codec.name, codec)

    def named(self, name: str) -> ChunkCodec:
        """Return the codec with this `name`. Raises FrameError if there is none."""
        try:
            return self._by_name.get(name) or self.for_setting(name)
        except JobError:
            raise FrameError(f"there is no codec {name!r}") from None
