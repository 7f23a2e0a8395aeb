"""Messages between pipeline ranks: a MessagePack header with structure and shapes, then the raw tensors.

`Channel` sends them untagged over `torch.distributed`. Between joined machines, `LinkChannel` sends each as one frame,
without waiting.
"""

import dataclasses
import functools
import queue
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor

from paceline.errors import ModelError
from paceline.model.tensor_bytes import as_bytes, dtype_name, dtype_of, flat, from_bytes
from paceline.model.trees import Placeholder
from paceline.split.link_mesh import TENSORS, LinkMesh
from paceline.split.mesh import RankMesh
from paceline.split.sharing.huggingface import MissingCache
from paceline.split.sharing.loss_record import LossRecord
from paceline.split.torch_mesh import TorchMesh

FRAME_BYTES = 4096
"""A receiver must know a size in advance, so a header is padded to this size. A longer one takes a second transfer."""

LENGTH_BYTES = 4

BLOCK = 32
"""The number of neighbouring channels that share a scale. A few channels can be far larger than the rest."""

INT8_SCALE = (1 + 4 / BLOCK) / 4
"""The share of a float32 tensor's bytes that remains."""

MIN_COMPRESSED_ELEMENTS = 256

MASK_MAGNITUDE = 1e8
"""A tensor with such values holds an additive mask, beside which its other values would be rounded to zero."""

_DECODER = msgspec.msgpack.Decoder(tuple[Any, list[tuple[memoryview, memoryview]]])


class Channel:
    """Blocking transfers within this rank's pipeline group, which time out with the group. Ranks are its indices.

    Attributes:
        loss_record: Gets what the script's loss does with the outputs that the ranks have shared.
    """

    def __init__(self, mesh: RankMesh) -> None:
        assert isinstance(mesh, TorchMesh)
        self.mesh: RankMesh = mesh
        self.device = mesh.device
        self.group = mesh.group("pipeline")
        self.rank = mesh.index("pipeline")
        self.loss_record = LossRecord()

    def send(self, tree: Any, peer: int) -> None:
        self._write(tree, lambda tensor: dist.send(tensor, group=self.group, group_dst=peer))

    def receive(self, peer: int) -> Any:
        return self._read(lambda tensor: dist.recv(tensor, group=self.group, group_src=peer))

    def broadcast(self, tree: Any, source: int) -> Any:
        """Return the `tree` of rank `source` on all ranks."""
        transfer = functools.partial(dist.broadcast, group=self.group, group_src=source)
        if source != self.rank:
            return self._read(transfer)
        self._write(tree, transfer)
        return tree

    def _write(self, tree: Any, transfer: Callable[[Tensor], Any]) -> None:
        payload: list[Tensor] = []
        body = msgspec.msgpack.encode(encode(tree, payload, self.device))
        padded = (len(body).to_bytes(LENGTH_BYTES, "little") + body).ljust(FRAME_BYTES, b"\0")
        header = torch.frombuffer(bytearray(padded), dtype=torch.uint8)
        for tensor in (header[:FRAME_BYTES], header[FRAME_BYTES:], *payload):
            if size := tensor.numel():
                transfer(flat(tensor).as_strided((size,), (1,)).view(torch.uint8).to(self.device))

    def _read(self, transfer: Callable[[Tensor], Any]) -> Any:
        def read(shape: list[int], dtype: torch.dtype) -> Tensor:
            with torch.inference_mode(False):  # Gloo's threads cannot write to inference tensors.
                tensor = torch.empty(shape, dtype=dtype, device=self.device)
                if tensor.numel():
                    transfer(tensor.view(-1).view(torch.uint8))
            return tensor

        header = bytes(as_bytes(read([FRAME_BYTES], torch.uint8)))
        end = LENGTH_BYTES + int.from_bytes(header[:LENGTH_BYTES], "little")
        if end > FRAME_BYTES:
            header += as_bytes(read([end - FRAME_BYTES], torch.uint8))
        return decode(msgspec.msgpack.decode(header[LENGTH_BYTES:end]), read)


class TransferQueue:
    """Runs blocking transfers one at a time and in order, on a thread if they should overlap with computation."""

    def __init__(self, overlap: bool) -> None:
        self._overlap = overlap
        self._pending: queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = queue.SimpleQueue()
        self._error: Exception | None = None
        if overlap:  # An executor's thread would keep a failed rank from exiting.
            threading.Thread(target=self._serve, name="paceline-pipeline", daemon=True).start()

    def submit(self, transfer: Callable[..., Any], *args: Any) -> Future[Any]:
        """Queue a transfer. After one has failed, all later ones fail with its error."""
        future: Future[Any] = Future()
        if self._overlap:
            self._pending.put((future, functools.partial(transfer, *args)))
        else:
            future.set_result(transfer(*args))
        return future

    def flush(self) -> None:
        self.submit(lambda: None).result()

    def close(self) -> None:
        self._pending.put(None)

    def _serve(self) -> None:
        for future, transfer in iter(self._pending.get, None):
            try:
                if self._error is not None:
                    raise self._error
                future.set_result(transfer())
            except Exception as error:
                self._error = error
                future.set_exception(error)
            del future, transfer  # They hold activations.


def encode(tree: Any, payload: list[Tensor], device: torch.device | None = None) -> Any:
    """Return `tree` as plain values, and append its tensors to `payload`. Raises ModelError for other objects.

    Tensors arrive on the receiver's device, except those that the sender has kept off its own `device`.
    """
    kind = type(tree)
    if tree is None or kind in (bool, int, float, str, bytes):
        return tree
    if isinstance(tree, Tensor) and tree.layout is torch.strided:
        if tree.is_nested:  # nn.TransformerEncoder removes padding in this way when it evaluates.
            return ["nested", encode(list(tree.unbind()), payload, device)]
        payload.append(tree)
        stays_on_cpu = tree.is_cpu and device is not None and device.type != "cpu"
        return ["tensor", list(tree.shape), dtype_name(tree.dtype), tree.requires_grad, stays_on_cpu]
    if kind is MissingCache:
        return ["cache"]
    if kind is Placeholder:
        return ["placeholder", tree.shape, dtype_name(tree.dtype)]
    if kind in (tuple, list, dict, torch.Size):
        return [kind.__name__, *(encode(item, payload, device) for item in (tree.items() if kind is dict else tree))]
    if _is_record(kind):
        names = tree._fields if hasattr(tree, "_fields") else [field.name for field in dataclasses.fields(tree)]
        fields = {name: getattr(tree, name) for name in names}
        return ["record", kind.__module__, kind.__qualname__, encode(fields, payload, device)]
    found = "sparse or jagged tensor" if isinstance(tree, Tensor) else kind.__name__
    raise ModelError(
        f"a {found} cannot be sent between pipeline stages",
        "let blocks return dense tensors and numbers, alone or in tuples, lists, dicts or dataclasses",
    )


def decode(header: Any, read: Callable[[list[int], torch.dtype], Tensor]) -> Any:
    """Invert `encode`, calling `read` for each tensor in order."""
    match header:
        case ["tensor", shape, dtype, requires_grad, is_cpu]:
            tensor = read(shape, dtype_of(dtype))
            return (tensor.cpu() if is_cpu else tensor).requires_grad_(requires_grad)
        case ["cache"]:
            return MissingCache()
        case ["nested", rows]:
            return torch.nested.as_nested_tensor(decode(rows, read))
        case ["placeholder", shape, dtype]:
            return Placeholder(shape, dtype_of(dtype))
        case ["record", module, name, fields]:
            return _find_record(module, name)(**decode(fields, read))
        case [kind, *items]:
            container: Any = {"tuple": tuple, "list": list, "dict": dict, "Size": torch.Size}[kind]
            return container([decode(item, read) for item in items])
    return header


def _is_record(kind: type) -> bool:
    return dataclasses.is_dataclass(kind) or (issubclass(kind, tuple) and hasattr(kind, "_fields"))


@functools.cache
def _find_record(module: str, name: str) -> type:
    """Find a named tuple or dataclass that this process has already defined. A message never causes an import."""

    def subclasses(base: type) -> Iterator[type]:
        direct: list[type] = type.__subclasses__(base)
        for kind in reversed(direct):
            yield kind
            yield from subclasses(kind)

    for kind in subclasses(object):
        if kind.__qualname__ == name and kind.__module__ == module and _is_record(kind):
            return kind
    raise ModelError(f"a block returns a {name}, which another stage has not defined", "define it outside forward()")


class LinkChannel(Channel):
    """With `uses_int8`, the messages of `post` may be quantized. All others are exact."""

    mesh: LinkMesh

    def __init__(self, mesh: LinkMesh, uses_int8: bool = False) -> None:
        self.mesh = mesh
        self.device = mesh.device
        self.rank = mesh.rank
        self.uses_int8 = uses_int8
        self.loss_record = LossRecord()

    def send(self, tree: Any, peer: int) -> None:
        self.mesh.post(peer, TENSORS, self._pack(tree, False), waits_for_room=True)

    def receive(self, peer: int, topic: str = TENSORS) -> Any:
        header, parts = _DECODER.decode(self.mesh.take(peer, topic))
        remaining = iter(parts)

        def read(shape: list[int], dtype: torch.dtype) -> Tensor:
            data, scales = next(remaining)
            if not scales:
                return _aligned_copy(data, dtype, shape).to(self.device)
            steps = from_bytes(data, torch.int8, (len(data) // BLOCK, BLOCK)).to(self.device)
            values = steps * _aligned_copy(scales, torch.float32, [len(steps), 1]).to(self.device)
            tensor = torch.empty(shape, dtype=dtype, device=self.device)
            return tensor.copy_(values.view(-1)[: tensor.numel()].view(shape))

        return decode(header, read)

    def broadcast(self, tree: Any, source: int, topic: str = TENSORS) -> Any:
        if source != self.rank:
            return self.receive(source, topic)
        frame = self._pack(tree, False) if self.mesh.peers else b""
        for peer in self.mesh.peers:
            self.mesh.post(peer, topic, frame)
        return tree

    def spread(self, tree: Any, topic: str) -> None:
        """Send `tree` to all ranks with a few messages, as `LinkMesh.spread` does. `broadcast` has less latency."""
        if self.mesh.peers:
            self.mesh.spread(topic, self._pack(tree, False))

    def all_gather(self, tree: Any) -> list[Any]:
        """Return every rank's `tree`, ordered by rank."""
        self.broadcast(tree, self.rank)
        return [tree if rank == self.rank else self.receive(rank) for rank in range(self.mesh.size)]

    def post(self, tree: Any, peer: int, topic: str, is_exact: bool) -> None:
        """Send activations or their gradients, for `receive` with the same topic."""
        self.mesh.post(peer, topic, self._pack(tree, self.uses_int8 and not is_exact))

    def _pack(self, tree: Any, quantizes: bool) -> bytes:
        tensors: list[Tensor] = []
        header = encode(tree, tensors, self.device)
        parts = [(quantizes and quantize(each)) or (each, torch.empty(0, device="cpu")) for each in tensors]
        return msgspec.msgpack.encode((header, [(as_bytes(data), as_bytes(scales)) for data, scales in parts]))


def _aligned_copy(data: memoryview, dtype: torch.dtype, shape: list[int]) -> Tensor:
    """Copy a part of a message into a new CPU tensor. Some kernels round differently at unaligned addresses."""
    tensor = torch.empty(shape, dtype=dtype, device="cpu")
    if tensor.numel():
        tensor.view(-1).view(torch.uint8).copy_(from_bytes(data, torch.uint8, [tensor.nbytes]))
    return tensor


def quantize(tensor: Tensor) -> tuple[Tensor, Tensor] | None:
    """Return int8 values in rows of `BLOCK`, and each row's scale. Return None for a tensor that must stay exact.

    >>> steps, scales = quantize(torch.tensor([-254.0, 10.0] * 128))
    >>> steps[0, :2].tolist(), scales[0].item()
    ([-127, 5], 2.0)
    """
    if not tensor.is_floating_point() or tensor.numel() < MIN_COMPRESSED_ELEMENTS:
        return None
    values = tensor.detach().reshape(-1).float()
    blocks = torch.nn.functional.pad(values, (0, -len(values) % BLOCK)).view(-1, BLOCK)
    largest = blocks.abs().amax(1, keepdim=True)
    if not largest.max() < min(MASK_MAGNITUDE, torch.finfo(tensor.dtype).max / 4):  # also if it is not finite
        return None
    scales = (largest / 127).clamp_min_(torch.finfo(torch.float32).tiny)
    return (blocks / scales).round_().to(torch.int8), scales
