"""The messages of a federation, and their wire form. None of them carries a file, an event, code or client state.

Messages hold tensors by reference, so a simulation copies nothing. A receiver must not modify them.
"""

# ruff: noqa: RUF012 - msgspec copies an empty default for each instance.

from math import inf, prod
from typing import Annotated, Any

import msgspec
from msgspec import Meta
from torch import Tensor

from paceline.errors import FrameError, PacelineError
from paceline.federated.declaration import Declaration, Name
from paceline.model.tensor_bytes import as_bytes, dtype_name, dtype_of, from_bytes
from paceline.utils.records import Record

Tensors = dict[str, Tensor]
"""Tensors by their keys in the model's state dict."""

Metrics = dict[str, tuple[float, float]]
"""The mean and the weight of each metric that the script has declared with `worker.report`."""

Shape = Annotated[list[Annotated[int, Meta(ge=0)]], Meta(max_length=31)]
"""NumPy 1 allows 32 dimensions, and a complex tensor needs one more for its two parts."""

Count = Annotated[int, Meta(ge=0, le=2**53)]
LedgerRows = list[tuple[Annotated[float, Meta(ge=0, le=1e300)], Annotated[float, Meta(ge=0, le=1)], Count, Count]]
Ledgers = dict[Name, tuple[LedgerRows, LedgerRows]]
"""The example-level and client-level ledgers of each folder that a site has had, by a random id of that folder."""

Adapter = Annotated[str, Meta(max_length=1 << 20)]

ALIGNMENT_BYTES = 16
MAX_DETAIL = 500
MAX_ELEMENTS = 2**48
"""Limits the other dimensions of an empty tensor, which no payload does. NumPy refuses sizes that overflow."""


class Query(Record, forbid_unknown_fields=True):
    """A call of `worker.statistics` or `worker.class_counts`.

    Attributes:
        shape: The number of columns, or nothing for a single one.
        edges: The edges of the bins: one row for all columns, or one for each.
        digest: If it is set, the edges are only placeholders, and this is the hash of the real ones.
    """

    name: Name
    shape: Annotated[tuple[Count, ...], Meta(max_length=1)] = ()
    edges: tuple[tuple[float, ...], ...] = ()
    classes: tuple[Name, ...] = ()
    digest: Name = ""


class Pooled(Record):
    """The answer to a `Query` over all sites. `cells` has the counts of the classes, or of each column's bins."""

    query: Query
    clients: int
    withheld: int
    count: list[int]
    mean: list[float]
    variance: list[float]
    cells: list[int]


class Notice(Record):
    """Tells a site why the server has not used something. `is_refusal` means that the site's update was at fault."""

    text: str
    is_refusal: bool = False


class Traits(Record, forbid_unknown_fields=True):
    """What an update says about its site's script and limits. None of it depends on the site's rows.

    Attributes:
        has_budget: Whether training spends a privacy budget of the site's own.
        keeps_state: Whether the script has called `worker.keep`.
        digests: In a study without a check, the hashes of the "script", "function", "adapter" and "frozen" layers.
        ignored_args: The names of the server's arguments that the site has left out, because it has no rule for them.
    """

    has_budget: bool = False
    keeps_state: bool = False
    digests: dict[Name, Name] = {}
    ignored_args: tuple[str, ...] = ()


class Message(Record, tag=True, forbid_unknown_fields=True):
    """Base of every message. Each subclass names its wire `tag`."""


class Task(Message):
    """Base of the server's requests to run the client's script.

    Attributes:
        settings: The result of `Settings.for_clients`.
        round: The round, counted from 1.
        index: The client's index in the federation.
        weights: The global model, without frozen parameters and local layers.
        accepted: The round of this client's last update that the server has applied, or 0.
        run: Identifies the federation across resumes, so that a client never mixes the state of two.
        frozen: The hash of the frozen parameters that every client must have, if the server knows it.
        agreed: The digests of the declaration, adapter and script on which the checked sites have agreed.
        statistics: The pooled statistics by name.
        study: The name of the server's run folder.
        args: The values that the server asks to put in `worker.args`.
        attempt: The number of earlier attempts at the current round.
        accepted_at_best: The value that `accepted` had after the best round.
        ledgers: The server's copy of this client's ledgers. It can only add to the client's own.
        local_from: If the run only evaluates an earlier run's model, that run and this client's `accepted` in it.
        notices: What the server has not used of this client's earlier answers.
        can_opt_in: Whether the study has no check, and gets one if the client answers `WantsCheck`.
    """

    settings: dict[str, Any]
    round: int = 0
    index: int = 0
    weights: Tensors = {}
    accepted: int = 0
    run: str = ""
    frozen: str = ""
    agreed: dict[str, str] = {}
    statistics: dict[str, Pooled] = {}
    study: str = ""
    args: dict[str, Any] = {}
    attempt: int = 0
    accepted_at_best: int = 0
    ledgers: Ledgers = {}
    local_from: tuple[str, int] | None = None
    notices: tuple[Notice, ...] = ()
    can_opt_in: bool = False


class Check(Task, tag="check"):
    """Asks for a dry run and a `Description`. `cohort` is the number of clients that a round will ask."""

    cohort: int = 1


class Summarize(Task, tag="summarize"):
    """Asks for the `Sums` of the script's next statistic, which must be `query`. The other fields are as in `Train`."""

    query: Query | None = None
    cohort: int = 1
    shares: dict[int, bytes] = {}


class Initialize(Task, tag="initialize"):
    """Asks for the untrained model as an `Initial`. A server that has initial weights asks for `shapes_only`."""

    shapes_only: bool = False


class Train(Task, tag="train"):
    """Asks for an `Update`. `extras` are the algorithm's tensors, and `cohort` is the number of clients asked.

    With secure aggregation, `shares` are the peers' encrypted shares by position, and the answer is a `MaskedUpdate`.
    """

    extras: Tensors = {}
    cohort: int = 1
    shares: dict[int, bytes] = {}


class Evaluate(Task, tag="evaluate"):
    """Asks for an `Evaluation` of the global model."""


class Finish(Task, tag="finish"):
    """Delivers the final model, or the reason for a pause. It has no answer.

    Attributes:
        paused: Why the run has paused. There are no weights then.
        blamed: Whether this client is a cause of the pause.
        best: The weights after `best_round`, if the run has chosen a best model.
    """

    paused: str = ""
    blamed: bool = False
    best: Tensors = {}
    best_round: int = 0


class WantsCheck(Message, tag="wants_check"):
    """The script has stopped at `declare` or at a statistic, in a task with `can_opt_in`."""

    round: int


class Description(Message, tag="description"):
    """What must be the same at all sites. None of it depends on the batch of the dry run.

    Attributes:
        script, function: The hashes of the script's file and of the train function's source, where they are known.
        query: The statistic at which the script has stopped. Then the model is not described.
        tensors: The type and shape of each shared tensor.
        frozen: The digest of each frozen parameter.
        adapter: The configuration of a PEFT adapter, as JSON.
        has_budget: Whether training spends a privacy budget of the site's own.
        own_args: The names of the server's arguments for which this site has its own value.
        has_other_rows: Whether the site's share of a statistic is no longer the one that it has sent.
    """

    round: int
    declaration: Declaration = Declaration()
    script: Name = ""
    function: Name = ""
    query: Query | None = None
    tensors: dict[str, Name] = {}
    frozen: dict[str, Name] = {}
    adapter: Adapter = ""
    own_args: tuple[str, ...] = ()
    has_budget: bool = False
    has_other_rows: bool = False


class Sums(Message, tag="sums"):
    """A site's share of a statistic, as the int64 words of `statistics.sums`. `edges` are those of the query."""

    round: int
    words: Tensor
    is_masked: bool = False
    edges: tuple[tuple[float, ...], ...] = ()


class Initial(Message, tag="initial"):
    """The untrained model.

    Attributes:
        weights: Trained parameters and buffers.
        buffers: The names of the buffers among them.
        aliases: Maps each further name of a tied tensor to its name in `weights`.
        frozen: The hash of the frozen parameters.
        adapter: The configuration of a PEFT adapter, as JSON.
    """

    weights: Tensors
    buffers: tuple[str, ...] = ()
    aliases: dict[str, str] = {}
    frozen: str = ""
    adapter: Adapter = ""


class Update(Message, tag="update"):
    """The result of local training.

    Attributes:
        weight: The client's number of examples or tokens.
        delta: Local minus global parameters, as `compression.compress` encodes them.
        buffers: The values of the buffers.
        extras: The algorithm's tensors.
        epsilon: The example-level ε of all updates of this site. It is infinite without Opacus.
        ledgers: The site's privacy ledgers, of which the server keeps a copy.
    """

    round: int
    weight: float
    delta: Tensors
    buffers: Tensors = {}
    extras: Tensors = {}
    metrics: Metrics = {}
    epsilon: float = inf
    ledgers: Ledgers = {}
    traits: Traits = Traits()


class Evaluation(Message, tag="evaluation"):
    """The global model's metrics on the client's data. `arrays` is the result of `ArrayReports.tensors`."""

    round: int
    metrics: Metrics = {}
    arrays: Tensors = {}


class Failure(Message, tag="failure"):
    """The client has failed or refused a task. `error` is the exception's class, and `detail` explains a refusal."""

    round: int
    error: Annotated[str, Meta(pattern=r"\A\w{1,80}\Z")]
    detail: Annotated[str, Meta(max_length=MAX_DETAIL)] = ""


class RequestKeys(Message, tag="request_keys"):
    """Starts a round of secure aggregation."""

    round: int


class Keys(Message, tag="keys"):
    """The client's two public keys for this round."""

    round: int
    keys: tuple[bytes, bytes]


class RequestShares(Message, tag="request_shares"):
    """Delivers the cohort's public keys. A client's position is the index of its keys."""

    round: int
    keys: list[tuple[bytes, bytes]]
    threshold: int


class Shares(Message, tag="shares"):
    """Shares of the client's two secrets, encrypted for each position."""

    round: int
    shares: list[bytes]


class MaskedUpdate(Message, tag="masked_update"):
    """An update with its weight, buffers and extras, as masked int64 words."""

    round: int
    words: Tensor
    epsilon: float = inf
    ledgers: Ledgers = {}
    traits: Traits = Traits()


class Unmask(Message, tag="unmask"):
    """Names the positions whose masked updates are in the sum."""

    round: int
    survivors: list[int]


class Revealed(Message, tag="revealed"):
    """One share for each peer: of a survivor's self-mask seed, or of a dropout's mask key."""

    round: int
    shares: list[bytes]


SecureRequest = RequestKeys | RequestShares | Unmask
ToSite = Check | Summarize | Initialize | Train | Evaluate | Finish | SecureRequest
SecureAnswer = Keys | Shares | MaskedUpdate | Revealed
ToServer = WantsCheck | Description | Sums | Initial | Update | Evaluation | Failure | SecureAnswer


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
        if prod(filter(None, shape)) > MAX_ELEMENTS:
            raise FrameError(f"a tensor has the shape {shape}")
        nbytes = prod(shape) * dtype_of(name).itemsize
        values = rest[:nbytes]
        rest = rest[nbytes + -nbytes % ALIGNMENT_BYTES :]
        return from_bytes(values, dtype_of(name), shape)

    try:
        message = msgspec.msgpack.decode(meta, type=kinds, dec_hook=take)
    except (msgspec.DecodeError, PacelineError, RuntimeError, ValueError) as error:
        raise FrameError(f"invalid federated message: {error}") from None
    if rest.nbytes:
        raise FrameError(f"{type(message).__name__} has {rest.nbytes} payload bytes that belong to no tensor")
    return message
