"""The messages of a federation, and their wire form. None of them carries a file, an event, code or client state.

Messages hold tensors by reference, so a simulation copies nothing. A receiver must not modify them.
"""

from __future__ import annotations

from math import inf, prod
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct
from torch import Tensor

from paceline.errors import FrameError, PacelineError
from paceline.model.tensor_bytes import as_bytes, dtype_name, dtype_of, from_bytes

Tensors = dict[str, Tensor]
"""Tensors by their keys in the model's state dict."""

Metrics = dict[str, tuple[float, float]]
"""The mean and the weight of each metric that the script has declared with `worker.report`."""

Shape = Annotated[list[Annotated[int, Meta(ge=0)]], Meta(max_length=64)]
"""The length is limited because the product of a long list takes quadratic time."""

ALIGNMENT_BYTES = 16


class Message(Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    """Base of every message. Each subclass names its wire `tag`."""


class Task(Message, frozen=True):
    """Base of the server's requests to run the client's script.

    Attributes:
        settings: The result of `Settings.for_clients`.
        round: The round, counted from 1.
        index: The client's index in the federation.
        weights: The global model, without frozen parameters and local layers.
        accepted: The round of this client's last update that the server has applied, or 0.
        run: Identifies the federation across resumes, so that a client never mixes the state of two.
        frozen: The hash of the frozen parameters that every client must have, if the server knows it.
    """

    settings: dict[str, Any]
    round: int = 0
    index: int = 0
    weights: Tensors = {}
    accepted: int = 0
    run: str = ""
    frozen: str = ""


class Initialize(Task, frozen=True, tag="initialize"):
    """Asks for the untrained model as an `Initial`. A server that has initial weights asks for `shapes_only`."""

    shapes_only: bool = False


class Train(Task, frozen=True, tag="train"):
    """Asks for an `Update`. `extras` are the algorithm's tensors, and `cohort` is the number of clients asked.

    With secure aggregation, `shares` are the peers' encrypted shares by position, and the answer is a `MaskedUpdate`.
    """

    extras: Tensors = {}
    cohort: int = 1
    shares: dict[int, bytes] = {}


class Evaluate(Task, frozen=True, tag="evaluate"):
    """Asks for an `Evaluation` of the global model."""


class Finish(Task, frozen=True, tag="finish"):
    """Delivers the final model. It has no answer."""


class Initial(Message, frozen=True, tag="initial"):
    """The untrained model.

    Attributes:
        weights: Trained parameters and buffers.
        buffers: The names of the buffers among them.
        aliases: Maps each further name of a tied tensor to its name in `weights`.
        frozen: The hash of the frozen parameters.
    """

    weights: Tensors
    buffers: tuple[str, ...] = ()
    aliases: dict[str, str] = {}
    frozen: str = ""


class Update(Message, frozen=True, tag="update"):
    """The result of local training.

    Attributes:
        weight: The client's number of examples or tokens.
        delta: Local minus global parameters, as `compression.compress` encodes them.
        buffers: The values of the buffers.
        extras: The algorithm's tensors.
        epsilon: The example-level ε of all updates of this site. It is infinite without Opacus.
    """

    round: int
    weight: float
    delta: Tensors
    buffers: Tensors = {}
    extras: Tensors = {}
    metrics: Metrics = {}
    epsilon: float = inf


class Evaluation(Message, frozen=True, tag="evaluation"):
    """The global model's metrics on the client's data."""

    round: int
    metrics: Metrics = {}


class Failure(Message, frozen=True, tag="failure"):
    """The client has failed or refused a task. `error` is the name of the exception's class."""

    round: int
    error: Annotated[str, Meta(pattern=r"\A\w{1,80}\Z")]


class RequestKeys(Message, frozen=True, tag="request_keys"):
    """Starts a round of secure aggregation."""

    round: int


class Keys(Message, frozen=True, tag="keys"):
    """The client's two public keys for this round."""

    round: int
    keys: tuple[bytes, bytes]


class RequestShares(Message, frozen=True, tag="request_shares"):
    """Delivers the cohort's public keys. A client's position is the index of its keys."""

    round: int
    keys: list[tuple[bytes, bytes]]
    threshold: int


class Shares(Message, frozen=True, tag="shares"):
    """Shares of the client's two secrets, encrypted for each position."""

    round: int
    shares: list[bytes]


class MaskedUpdate(Message, frozen=True, tag="masked_update"):
    """An update with its weight, buffers and extras, as masked int64 words."""

    round: int
    words: Tensor
    epsilon: float = inf


class Unmask(Message, frozen=True, tag="unmask"):
    """Names the positions whose masked updates are in the sum."""

    round: int
    survivors: list[int]


class Revealed(Message, frozen=True, tag="revealed"):
    """One share for each peer: of a survivor's self-mask seed, or of a dropout's mask key."""

    round: int
    shares: list[bytes]


SecureRequest = RequestKeys | RequestShares | Unmask
ToSite = Initialize | Train | Evaluate | Finish | SecureRequest
ToServer = Initial | Update | Evaluation | Failure | Keys | Shares | MaskedUpdate | Revealed


def pack(message: Message) -> tuple[bytes, list[memoryview]]:
    """Return a frame's metadata and the parts of its payload, which alias the message's tensors."""
    payload: list[memoryview] = []

    def describe(tensor: Tensor) -> tuple[str, list[int]]:
        payload.extend((view := as_bytes(tensor), memoryview(bytes(-view.nbytes % ALIGNMENT_BYTES))))
        return dtype_name(tensor.dtype), list(tensor.shape)

    return msgspec.msgpack.encode(message, enc_hook=describe), payload


def unpack(meta: bytes, payload: bytes | bytearray | memoryview | None, kinds: Any) -> Any:
    """Reverse `pack`. Raises FrameError unless the message is one of `kinds`: `ToSite` or `ToServer`."""
    rest = memoryview(payload or b"")

    def take(_: type, description: Any) -> Tensor:
        nonlocal rest
        name, shape = msgspec.convert(description, tuple[str, Shape])
        nbytes = prod(shape) * dtype_of(name).itemsize
        values, rest = rest[:nbytes], rest[nbytes + -nbytes % ALIGNMENT_BYTES :]
        return from_bytes(values, dtype_of(name), shape)

    try:
        message = msgspec.msgpack.decode(meta, type=kinds, dec_hook=take)
    except (msgspec.DecodeError, PacelineError, RuntimeError, ValueError) as error:
        raise FrameError(f"invalid federated message: {error}") from None
    if rest.nbytes:
        raise FrameError(f"{type(message).__name__} has {rest.nbytes} payload bytes that belong to no tensor")
    return message
