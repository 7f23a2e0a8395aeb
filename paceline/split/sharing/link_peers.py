"""Carry the buckets of a gradient sum over the links between joined machines.

Machines need not have terms for the same leaves, nor get them in the same order. Each bucket therefore describes
itself, and a *manifest* tells the peers that a machine's terms are final. With leaves a, b and c, one machine's
messages to a peer may be:

    last backward pass:   bucket {c, b}, bucket {a}
    one more pass:        bucket {b}                  It replaces the first term of b.
    `finish`:             manifest: 3 buckets, with terms of a, b and c
"""

import functools
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence

import msgspec
import torch
from torch import Tensor

from paceline.codecs import label, parse
from paceline.errors import ScriptError
from paceline.model.tensor_bytes import Bytes, as_bytes, dtype_name, dtype_of, from_bytes
from paceline.split.link_mesh import LinkMesh
from paceline.split.sharing.link_meter import LinkMeter
from paceline.split.sharing.messages import LENGTH_BYTES
from paceline.split.sharing.sum_check import Samples
from paceline.sums.peers import Bucket, Tensors, read_bucket
from paceline.utils.program_line import at_line, program_line

_parse_codec = functools.lru_cache(16)(parse)
"""Every message names its codec."""


class Manifest(msgspec.Struct, array_like=True):
    """What a machine tells each peer when its terms are final.

    Attributes:
        passes: The number of backward passes that the sum covers.
        buckets: The number of buckets for that peer, including those that follow this message.
        dense: The leaves for which the machine has a dense term.
        sparse: The leaves for which it has a sparse term.
        line: The line at which the machine's program needs the sum, for error messages.
        samples: What the `SumCheck` has noted of its gradients.
        norm: That of its estimate of the sum, if it keeps its terms to itself.
    """

    passes: int
    buckets: int
    dense: list[int]
    sparse: list[int]
    line: str = ""
    samples: Samples = {}
    norm: float = 0.0


class LinkPeers:
    """The `Peers` of joined machines, for one sum after the other. Call `send_manifest` before receiving terms.

    Args:
        mesh: Its `post` queues a message for a peer, and its `take` waits for one.
        topic: Names these sums' messages, which keeps them apart from those of other sums.
        members: The mesh's ranks that take part, if not all do. A `peer` is then a position in this list.

    Attributes:
        early_buckets: The buckets sent since the last manifest, which the sender counts. Those of a discarded sum
            stay in the count, because the peers must still take them.
        leaves: Those of the current sum. An arriving tensor goes to its leaf's device.
        manifests: Those that have arrived for the current sum, by peer.
        held: By peer, the latest of its terms that `take_arrived` has taken. They outlast a discarded sum, as those
            that are still on the link do.
        meter: Posts buckets through the mesh, and times them on the links once it is turned on.
    """

    is_collective = False

    def __init__(self, mesh: LinkMesh, topic: str, members: Sequence[int] | None = None) -> None:
        self.topic = topic
        self.early_buckets = 0
        self.leaves: Mapping[int, Tensor] = {}
        self.manifests: dict[int, Manifest] = {}
        self.held = defaultdict[int, Tensors](dict)
        self.meter = LinkMeter(mesh)
        self._mesh = mesh
        self._members = members
        self._position = 0 if members is None else members.index(mesh.rank)
        self._manifest_topic = f"the last {topic}"
        self._sums_topic = f"the summed {topic}"
        self._passes: int | None = None
        """Those that the current sum covers on this machine, once its terms are final."""
        self._taken = Counter[int]()
        """By peer, the buckets that have been taken since its previous manifest."""

    @property
    def rank(self) -> int:
        return self._mesh.rank if self._members is None else self._position

    @property
    def size(self) -> int:
        return self._mesh.size if self._members is None else len(self._members)

    @property
    def _peers(self) -> list[int]:
        if self._members is None:
            return self._mesh.peers
        return [peer for peer in range(len(self._members)) if peer != self._position]

    def _in_mesh(self, peer: int) -> int:
        return peer if self._members is None else self._members[peer]

    # Terms ------------------------------------------------------------------------------------------------------------

    def send_terms(self, by_peer: Mapping[int, Bucket], own: Tensors) -> None:
        for peer, bucket in by_peer.items():
            self.meter.post(self._in_mesh(peer), self.topic, _pack(bucket))

    def send_manifest(self, manifest: Manifest, further_buckets: int) -> None:
        """Send the manifest with the count of all buckets: the early ones, and those that will follow it."""
        self._passes = manifest.passes
        buckets = self.early_buckets + further_buckets
        self.early_buckets = 0
        payload = msgspec.msgpack.encode(msgspec.structs.replace(manifest, buckets=buckets))
        for peer in self._peers:
            self._mesh.post(self._in_mesh(peer), self._manifest_topic, payload)

    def find_manifest(self, peer: int) -> Manifest | None:
        """Return the peer's manifest for the current sum, or None if it has not arrived. This never waits."""
        if peer not in self.manifests and self._mesh.has_message(self._in_mesh(peer), self._manifest_topic):
            payload = self._mesh.take(self._in_mesh(peer), self._manifest_topic)
            self.manifests[peer] = msgspec.msgpack.decode(payload, type=Manifest)
        return self.manifests.get(peer)

    def take_arrived(self) -> set[int]:
        """Add the buckets that have arrived to `held`, without waiting. Return their leaves."""
        arrived: set[int] = set()
        for peer in self._peers:
            held = self.held[peer]
            while (bucket := self._take_bucket(peer)) is not None:
                held.update(bucket)
                arrived.update(bucket)
        return arrived

    def wait_for_terms(self) -> bool:
        """Wait until a peer has sent more, and return True. Return False at once if all terms have been taken."""
        awaited = [peer for peer in self._peers if not self._has_all_terms(peer)]
        if awaited:
            self._wait_for_news(awaited)
        return bool(awaited)

    def wait_for_manifests(self) -> None:
        """Wait for all peers' manifests, in a sum for which they send no terms. Any that they have sent are dropped."""
        for peer in self._peers:
            deque(self.receive_terms(peer), maxlen=0)

    def receive_terms(self, peer: int) -> Iterator[Tensors]:
        # A peer that is further on may have sent the term of a leaf that the script had yet to unfreeze here.
        held = self.held.pop(peer, {})
        yield {index: term.to(self.leaves[index].device) for index, term in held.items() if index in self.leaves}
        while not self._has_all_terms(peer):
            self._wait_for_news([peer])
            if (bucket := self._take_bucket(peer)) is not None:
                yield bucket
        del self._taken[peer]

    def _take_bucket(self, peer: int) -> Tensors | None:
        # A link keeps its order. So if a bucket is of the next sum, the manifest is here by the time that it is seen.
        if not self._mesh.has_message(self._in_mesh(peer), self.topic) or self._has_all_terms(peer):
            return None
        self._taken[peer] += 1
        return _unpack(self._mesh.take(self._in_mesh(peer), self.topic), self.leaves)

    def _has_all_terms(self, peer: int) -> bool:
        """Only the manifest says how many buckets there are. It may come before the last ones."""
        manifest = self.find_manifest(peer)
        if manifest is None:
            return False
        if self._passes is not None and manifest.passes != self._passes:
            self._mesh.fail_diverged(self._unequal_passes_error(peer, manifest))
        return self._taken[peer] == manifest.buckets

    def _wait_for_news(self, peers: Sequence[int]) -> None:
        mesh = self._mesh
        topics = [(self._in_mesh(peer), self.topic) for peer in peers]
        topics += [(self._in_mesh(peer), self._manifest_topic) for peer in peers if peer not in self.manifests]
        mesh.wait(lambda: any(mesh.has_message(*each) for each in topics))

    def forget_sum(self) -> None:
        """End the current sum. If it is discarded before its manifest, those of faster peers are for the next one."""
        self.leaves = {}
        if self._passes is not None:
            self.manifests = {}
        self._passes = None

    def _unequal_passes_error(self, peer: int, manifest: Manifest) -> ScriptError:
        mesh = self._mesh
        theirs = f"machine {mesh.machines[self._in_mesh(peer)]} reads gradients after {manifest.passes} backward passes"
        own = f"machine {mesh.machines[mesh.rank]} after {self._passes}"
        return ScriptError(
            f"{at_line(theirs, manifest.line)}, and {at_line(own, program_line())}",
            "read .grad on all machines or on none, and not under `if worker.process_rank == 0`",
        )

    def final_terms(self, peer: int) -> Manifest:
        return self.manifests[peer]

    # Summed slices ----------------------------------------------------------------------------------------------------

    def send_sums(self, bucket: Bucket, by_peer: Mapping[int, Tensors]) -> None:
        payload = _pack(bucket)
        for peer in by_peer:
            self.meter.post(self._in_mesh(peer), self._sums_topic, payload, begins_sum=False)

    def end_sums(self) -> None:
        for peer in self._peers:
            self._mesh.post(self._in_mesh(peer), self._sums_topic, b"")

    def receive_sums(self, peer: int) -> Iterator[Tensors]:
        while payload := self._mesh.take(self._in_mesh(peer), self._sums_topic):
            yield _unpack(payload, self.leaves)


class _Contents(msgspec.Struct, array_like=True):
    """Describes a bucket's message: the tensors' dtype, their leaves, their lengths, and the codec of the values."""

    dtype: str
    indices: list[int]
    lengths: list[int]
    codec: str | None


@torch.no_grad()
def _pack(bucket: Bucket) -> memoryview:
    """Copy a bucket into a message, with one transfer from the device.

    The values come first, so that they are aligned. Their description and its length follow.
    """
    tensors = list(bucket.tensors.values())
    if not tensors:  # Every peer gets the same number of buckets, even if it adds up nothing of one.
        return memoryview(b"")
    codec = None if bucket.codec is None else label(bucket.codec)
    contents = _Contents(dtype_name(tensors[0].dtype), list(bucket.tensors), list(map(Tensor.numel, tensors)), codec)
    description = msgspec.msgpack.encode(contents)
    trailer = description + len(description).to_bytes(LENGTH_BYTES, "little")

    parts = list(bucket.parts)
    value_bytes = sum(map(Tensor.numel, parts)) * parts[0].itemsize
    message = torch.empty(value_bytes + len(trailer), dtype=torch.uint8, device="cpu")
    values = message[:value_bytes].view(parts[0].dtype)
    if parts[0].is_cpu:
        torch.cat(parts, out=values)
    else:
        values.copy_(torch.cat(parts) if len(parts) > 1 else parts[0])
    payload = as_bytes(message)
    payload[value_bytes:] = trailer
    return payload


def _unpack(payload: Bytes, leaves: Mapping[int, Tensor]) -> Tensors:
    """Return a message's flat tensors, with one transfer to each device of the `leaves`, where they are decoded."""
    view = memoryview(payload)
    if not view:
        return {}
    value_bytes = len(view) - LENGTH_BYTES - int.from_bytes(view[-LENGTH_BYTES:], "little")
    contents = msgspec.msgpack.decode(view[value_bytes:-LENGTH_BYTES], type=_Contents)
    raw = from_bytes(view[:value_bytes], torch.uint8, [value_bytes])
    codec = None if contents.codec is None else _parse_codec(contents.codec)

    def tensors_on(device: torch.device) -> Sequence[Tensor]:
        return read_bucket(raw.to(device), codec, dtype_of(contents.dtype), contents.lengths)

    devices = {index: leaves[index].device if index in leaves else raw.device for index in contents.indices}
    parts = {device: tensors_on(device) for device in set(devices.values())}
    return {index: parts[devices[index]][at] for at, index in enumerate(contents.indices)}
