"""Save and restore a split model in the checkpoints of an unsplit one. Only the leader reads and writes them."""

from collections.abc import Callable, Collection, Mapping

from torch import Tensor

from paceline.client.connection import Client
from paceline.job import Job
from paceline.model.layout import Chunk, Slice
from paceline.model.serialization.model_checkpoint import ModelWriter, SavedModel
from paceline.model.serialization.optimizer_state import State
from paceline.model.spec import FROZEN, ModelSpec
from paceline.split.exchange.commands import Commands
from paceline.split.exchange.frozen_weights import FrozenWeights
from paceline.split.exchange.whole_model import WholeModel
from paceline.train.exchange.checkpoint_restore import shaped_state
from paceline.train.exchange.frozen_archive import FrozenArchive


class ShardedFiles:
    """The checkpoints of a worker whose ranks step their own shards. All ranks construct it."""

    def __init__(self, job: Job, client: Client, whole: WholeModel, commands: Commands) -> None:
        self._client = client
        self._whole = whole
        self._frozen = FrozenWeights(job, whole, commands)
        self.archive = FrozenArchive(client, self._frozen, self._frozen.references)

    def restore(self, saved: SavedModel) -> None:
        saved.download = self.archive.download
        self._whole.refresh()
        restore(self._whole, saved, self._still_archived())
        restore_snapshots(self._whole, saved)

    def _still_archived(self) -> set[str]:
        archived = self._client.folder.archived
        return {name for name, digest in self._frozen.digests(archived).items() if digest == archived[name]}

    def snapshot(self, member: int = 0, members: int = 1) -> ModelWriter:
        """Copy one member's share of the tensors. Dealing them out by size keeps the shares even."""
        self._whole.refresh()
        specs = self._whole.specs
        archived = self._still_archived()
        names = sorted(specs, key=lambda name: -specs[name].numel)[member::members]
        return snapshot(self._whole, [name for name in names if name not in archived])


def snapshot(whole: WholeModel, names: Collection[str]) -> ModelWriter:
    """Copy these tensors and their optimizer state to temporary files, from which another thread can write them."""
    writer = ModelWriter(whole.spec)
    values = whole.empty(names)
    whole.read_into(values)
    add_tensors(writer, whole.spec, values, whole.read_state)
    add_snapshots(writer, whole)
    return writer


def add_tensors(
    writer: ModelWriter, spec: ModelSpec, values: Mapping[str, Tensor], state_of: Callable[[int], State]
) -> None:
    """Add whole tensors, and the optimizer state that `state_of` returns for a parameter's index."""
    for index, tensor in enumerate(spec.tensors):
        if (value := values.get(tensor.name)) is not None:
            chunk = Chunk(
                0, 0, "param", tensor.dtype, value.nbytes, (Slice(index, 0, tensor.numel, 0),), tensor.optimizer_index
            )
            writer.add_tensor(tensor, value)
            if tensor.group != FROZEN:
                writer.add_state(chunk, {0: state_of(index)})
    for buffer in spec.buffers:
        if (value := values.get(buffer.name)) is not None:
            writer.add_tensor(buffer, value)


def add_snapshots(writer: ModelWriter, whole: WholeModel) -> None:
    """Add what the custom optimizers hold apart from the state of their parameters. All ranks have the same."""
    for optimizer_index, custom in whole.shards.custom.items():
        writer.add_snapshot(optimizer_index, custom.snapshot())


def restore_snapshots(whole: WholeModel, saved: SavedModel) -> None:
    """Load what `add_snapshots` or an unsplit worker has saved. A server saves no snapshot, which counts as empty."""
    for optimizer_index in whole.shards.custom:
        whole.write_snapshot(optimizer_index, saved.snapshot(optimizer_index) or b"")


def restore(whole: WholeModel, saved: SavedModel, unchanged: Collection[str]) -> None:
    """Load one tensor at a time. The model already has the archive's values of `unchanged`. Raises SaveError."""
    trained = {t.name: (index, t.optimizer_index) for index, t in enumerate(whole.spec.tensors) if t.group != FROZEN}
    for name, tensor in whole.specs.items():
        if not tensor.numel or (name in unchanged and not saved.overrides(name, 0, tensor.numel)):
            continue
        values = saved.values(name, 0, tensor.numel).view(tensor.shape)
        whole.write({name: values})
        if name in trained:
            index, optimizer_index = trained[name]
            state = saved.state(name, 0, tensor.numel)
            whole.write_state(index, shaped_state(state, values, whole.spec.optimizers[optimizer_index].elementwise))
