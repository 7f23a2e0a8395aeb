"""Compress the buckets of the machines' gradient sum, with error feedback."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from paceline.codecs import label, parse, sums
from paceline.model.tensor_bytes import dtype_name
from paceline.split.link_mesh import LinkMesh
from paceline.split.sharing.buckets import BucketCoder, Contents, by_dtype_and_device, frame
from paceline.sums.residuals import Key, Residual, Residuals, is_reset


class _SentBucket(NamedTuple):
    """A compressed bucket of this machine's. Its `payload` is still on the device."""

    part: int
    indices: list[int]
    payload: Tensor


class CompressingCoder(BucketCoder):
    """Rounds each term to the bits of `codec`, and adds the rounding error to that tensor's term in the next sum.

    The residuals of a sum take effect only when it finishes. A term that is sent again after a further pass therefore
    starts from the same residual, and the result does not depend on which pass was taken for the last one.

    Args:
        is_replicated: Returns whether every machine holds the whole model. The few sums of a pipeline stay exact.

    Attributes:
        residuals: By a parameter's index and the number of its slice, what compression has rounded off.
    """

    def __init__(self, mesh: LinkMesh, codec: str, is_replicated: Callable[[], bool]) -> None:
        self.residuals = Residuals()
        self._mesh = mesh
        self._is_replicated = is_replicated
        self._place = [mesh.rank, mesh.size]
        """The rank and the number of machines for which the residuals were made."""
        self._sent: list[_SentBucket] = []
        self._new_residuals: dict[Key, Residual] = {}
        self._sparse: set[int] = set()
        self._is_active = False
        self.use(codec)

    def use(self, codec: str) -> None:
        """Compress the following sums with this codec, which may be "none"."""
        self.codec = codec
        self._codec = parse(codec)
        self._applies: dict[int, bool] = {}
        """By index, whether the codec applies to a parameter's gradient."""
        if codec == "none":
            self.residuals.clear()

    # A sum ------------------------------------------------------------------------------------------------------------

    @property
    def is_exact(self) -> bool:
        return not self._is_active

    def begin(self, leaves: Mapping[int, Tensor]) -> None:
        self._is_active = self.codec != "none" and self._is_replicated()
        place = [self._mesh.rank, self._mesh.size]
        if not self._is_active or place != self._place:
            self.residuals.clear()
            self._place = place
        # A script that has reset a gradient without a step has rejected it, and with it its rounding error.
        pending = self.residuals.pending_indices
        self.residuals.roll_back({index for index in pending if index not in leaves or is_reset(leaves[index])})
        self.residuals.rescale()

    def group(
        self, tensors: Mapping[int, Tensor], leaves: Mapping[int, Tensor], sparse: Iterable[int]
    ) -> list[dict[int, Tensor]]:
        # Error feedback would give a sparse gradient rows that the batch has not used.
        self._sparse.update(sparse)
        for index in tensors.keys() - self._applies.keys():
            self._applies[index] = sums.compresses(self._codec, leaves[index])
        compressed = {index: each for index, each in tensors.items() if self._is_compressed(index)}
        exact = {index: each for index, each in tensors.items() if index not in compressed}
        return [*by_dtype_and_device(compressed), *by_dtype_and_device(exact)]

    def _is_compressed(self, index: int) -> bool:
        return self._is_active and self._applies[index] and index not in self._sparse

    @torch.no_grad()
    def pack(self, bucket: Mapping[int, Tensor], part: int) -> memoryview:
        if not self._is_compressed(next(iter(bucket))):
            return super().pack(bucket, part)
        codec = self._codec
        terms = list(bucket.values())
        keys = [(index, part) for index in bucket]
        carried, source_norms = self.residuals.carry(keys, terms)
        payload, residuals = sums.encode_terms(codec, terms, carried)
        self._new_residuals.update(zip(keys, map(Residual, residuals, source_norms), strict=True))
        self._sent.append(_SentBucket(part, list(bucket), payload))
        lengths = [term.numel() for term in terms]
        return frame([payload], Contents(dtype_name(terms[0].dtype), list(bucket), lengths, label(codec)))

    @torch.no_grad()
    def round_as_sent(self, tensors: Mapping[int, Tensor], part: int) -> None:
        for sent in self._sent:  # A later bucket replaces an earlier one, as it does for the peers.
            if sent.part == part:
                sums.decode_terms(self._codec, sent.payload, [tensors[index] for index in sent.indices])

    def finish(self) -> None:
        self.residuals.propose(self._new_residuals)

    def discard(self) -> None:
        self._sent = []
        self._sparse = set()
        self._new_residuals = {}

    # Checkpoints ------------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        return {"place": self._place, **self.residuals.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """The next sum drops the residuals if they are another rank's, as after a resume on more or fewer machines."""
        self._place = list(state["place"])
        self.residuals.load_state_dict(state)
