"""Keep the batches and random numbers of pipeline and tensor ranks identical, and check what the model receives."""

import contextlib
import copy
import zlib
from collections.abc import Iterator, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from paceline.errors import DataError
from paceline.model import trees
from paceline.model.serialization import state_dicts
from paceline.model.serialization.state_dicts import EncodedState
from paceline.model.tensor_bytes import as_bytes, own_hook
from paceline.split.mesh import RankMesh
from paceline.split.sharing import input_differences
from paceline.split.sharing.common_draws import drawing_alike
from paceline.split.sharing.input_differences import SEED_FIX, Inputs
from paceline.split.sharing.lazy_tensor import UnknownShape, key_of_values
from paceline.train import rng_state
from paceline.utils.log import notice
from paceline.utils.torch_private import current_graph_task_id

FIRST_STEPS = 10
EVERY_STEPS = 100
"""Model inputs are compared in the first steps and then now and again, because reading a GPU tensor stalls the host."""

DUPLICATE_STEPS = 3


class DifferenceHandler(Protocol):
    """Acts on a difference between `rank` and the first rank, in place of the usual warning or error."""

    def __call__(self, rank: int, predicate: str, last_right_step: int, detail: str = "", fix: str = "") -> None: ...


def checksum(data: Any) -> int:
    """Hash the tensors in nested data. The result is 0 if there are none."""
    result = 0
    for tensor in trees.dense_tensors(data):
        key = key_of_values(tensor)  # Reading such a tensor would make a call that this machine has skipped.
        values = as_bytes(tensor) if key is None else key.encode()
        result = zlib.crc32(values, zlib.crc32(str(tensor.shape).encode(), result))
    return result


def first_readers(mesh: RankMesh) -> list[int]:
    """Return the lowest rank of each fsdp index."""
    indices = [mesh.index("fsdp", rank) for rank in range(mesh.size)]
    return [indices.index(index) for index in range(mesh.parallel.fsdp)]


def mismatch(mesh: RankMesh, values: Sequence[Any]) -> tuple[int, int] | None:
    """Return two ranks that share a batch and have different values, if there are any."""
    firsts = first_readers(mesh)
    pairs = ((firsts[mesh.index("fsdp", rank)], rank) for rank in range(mesh.size))
    return next(((first, rank) for first, rank in pairs if values[first] != values[rank]), None)


def align_rng(mesh: RankMesh) -> None:
    """Take the CPU's random states from the first rank that shares this one's batch. All ranks call this."""
    rng_state.restore(_from_first_reader(mesh, host_states()))


def align_batch(mesh: RankMesh, batch: Any) -> Any:
    """Return a copy of `batch` with the tensors of the first rank that shares it. All ranks call this."""
    return with_tensors(batch, _from_first_reader(mesh, trees.dense_tensors(batch)))


def host_states() -> rng_state.States:
    """Return the states of the CPU's random generators."""
    return rng_state.states(with_devices=False)


def with_tensors(batch: Any, shared: Sequence[Tensor]) -> Any:
    """Return a copy of `batch` with the tensors that another rank has loaded."""
    own = trees.dense_tensors(batch)
    if len(own) != len(shared):
        raise DataError(f"ranks that share a batch loaded {len(shared)} and {len(own)} tensors", SEED_FIX)
    _explain_sending(own, shared)
    return copy.deepcopy(batch, {id(old): new.to(old.device) for old, new in zip(own, shared, strict=True)})


_explained: list[str] = []


def _explain_sending(own: Sequence[Tensor], shared: Sequence[Tensor]) -> None:
    """Say once why batches are sent. The first rank cannot tell, because it has only its own."""
    if _explained or checksum(own) == checksum(shared):
        return
    if input_differences.is_rounding(own, shared):
        _explained.append("batches that their hardware has rounded differently")
        fix = "do that arithmetic in the training loop instead of the dataset"
    else:
        _explained.append("different batches")
        fix = SEED_FIX
    notice(f"processes that share their batches have loaded {_explained[0]}, so all get the first one's. Faster: {fix}")


def _from_first_reader(mesh: RankMesh, value: Any) -> Any:
    first = first_readers(mesh)[mesh.index("fsdp")]
    encoded = EncodedState(value, "batch").to_bytes() if mesh.rank == first else b""
    return state_dicts.from_bytes(mesh.all_gather("sharing a batch", encoded)[first])


class ModelCalls:
    """The forward hooks of a split model. They hash each step's first input, and count the script's backward passes."""

    def __init__(self, mesh: RankMesh) -> None:
        self.inputs = self.rows = 0
        self.passes: set[object] = set()
        """The ids of the backward passes that reached a model's output."""
        self._mesh = mesh
        self._steps = self._duplicates = 0
        self._is_shared = mesh.size > mesh.parallel.fsdp
        self._copies: list[Tensor] = []
        """The tensors that `inputs` is the hash of. They are read only if the ranks' hashes differ."""
        self._unlike_draws = ""
        self._agreed_at: int | None = None
        """The run's steps after the latest step whose inputs were compared."""
        self._solo_calls: int | None = None
        """The number of solo calls before the current call, if that has set `inputs`."""

    @property
    def have_like_devices(self) -> bool:
        """Whether the ranks' devices draw the same numbers from the same state."""
        return not self._unlike_draws

    @contextlib.contextmanager
    def drawing_alike(self) -> Iterator[None]:
        """Make the ranks that share a batch draw the same random numbers on any devices. All ranks call this."""
        with drawing_alike(self._mesh) if self._is_shared else contextlib.nullcontext("") as self._unlike_draws:
            if self._unlike_draws:  # Earlier draws may have advanced their generators differently.
                torch.set_rng_state(_from_first_reader(self._mesh, torch.get_rng_state()))
            yield

    def before(self, _model: object, args: Any, kwargs: Any) -> None:
        self.rows = trees.count_examples((args, kwargs))
        is_compared = self._steps < FIRST_STEPS or self._steps % EVERY_STEPS == 0
        self._solo_calls = None
        if is_compared and not self.inputs and torch.is_grad_enabled():
            self._solo_calls = self._mesh.meetings.solo_calls
            tensors = [each.detach().to("cpu", copy=self._is_shared) for each in trees.dense_tensors((args, kwargs))]
            self.inputs = checksum(tensors)
            self._copies = tensors if self._is_shared else []

    def after(self, _model: object, _args: Any, _kwargs: Any, output: Any) -> None:
        if self._solo_calls not in (None, self._mesh.meetings.solo_calls):  # The other ranks have not made this call.
            self.inputs = 0
            self._copies = []
        for tensor in trees.dense_tensors(output):
            if not isinstance(tensor, UnknownShape) and tensor.grad_fn is not None:
                tensor.register_hook(own_hook(self._on_gradient))

    @contextlib.contextmanager
    def as_one_pass(self, batch: Any) -> Iterator[None]:
        """Record one call on `batch` for this block, in which each stage calls the model in its own way."""
        self.before(None, batch, {})
        inputs = self.inputs
        copies = self._copies
        passes = set(self.passes)
        yield
        self.inputs = inputs
        self._copies = copies
        self.passes = passes | {object()}

    def _on_gradient(self, _: Tensor) -> None:
        self.passes.add(current_graph_task_id())

    def on_step(self, inputs: Sequence[int], steps: int, on_difference: DifferenceHandler | None) -> None:
        """Compare all ranks' hashes in the step that follows so many `steps`.

        Raises:
            DataError: Ranks that share a batch have computed on different data, and there is no handler.
        """
        copies = self._copies
        self.inputs = 0
        self._steps += 1
        self._copies = []
        if mismatch(self._mesh, inputs) is not None:
            self._compare(copies, steps if self._agreed_at is None else self._agreed_at, on_difference)
        if any(inputs):
            self._agreed_at = steps + 1
        self._duplicates += bool(inputs[0]) and self._mesh.parallel.fsdp > 1 and len(set(inputs)) == 1
        if self._duplicates == self._steps == DUPLICATE_STEPS:
            notice(
                "all fsdp ranks of a worker train on identical data. Pass the loader to prepare(), or select data by "
                "worker.data_rank and worker.data_world"
            )

    def _compare(
        self, tensors: Sequence[Tensor], last_right_step: int, on_difference: DifferenceHandler | None
    ) -> None:
        mesh = self._mesh
        firsts = first_readers(self._mesh)
        ranks = mesh.all_gather("comparing the model's inputs", Inputs.summarize(tensors, mesh.device), Inputs)
        for rank, own in enumerate(ranks):
            first = firsts[mesh.index("fsdp", rank)]
            if on_difference is None:
                input_differences.compare(ranks[first], own, (first, rank), self._unlike_draws)
            elif (found := input_differences.find_difference(ranks[first], own, self._unlike_draws)) is not None:
                on_difference(rank, "gives the model different inputs", last_right_step, found.detail, found.fix)
