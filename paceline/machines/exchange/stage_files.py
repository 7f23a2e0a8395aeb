"""The checkpoints of `machines`: each machine saves and loads its own stage."""

import threading
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor

from paceline.client.connection import Client
from paceline.errors import SaveError
from paceline.job import Job
from paceline.machines.choice.ways import Way
from paceline.machines.model import MachinesModel
from paceline.model import dirty_tracking
from paceline.model.dirty_tracking import WriteStamp
from paceline.model.serialization.model_checkpoint import ModelWriter, SavedModel
from paceline.model.serialization.optimizer_state import State
from paceline.model.spec import FROZEN
from paceline.model.tensor_hashes import digest_of
from paceline.protocol import messages as m
from paceline.protocol.manifest import STAGE_PREFIX, stage_file
from paceline.split.exchange import checkpoints
from paceline.split.exchange.commands import Commands
from paceline.split.exchange.whole_model import WholeModel
from paceline.split.sharing.messages import LinkChannel
from paceline.store.checkpoints import checkpoint_folder
from paceline.train.exchange.checkpoint_restore import shaped_state
from paceline.utils.atomic_files import ARCHIVE


@dataclass(frozen=True)
class ModelMark:
    """The model at one moment: the write counters of its parameters, and copies of its buffers."""

    stamps: list[WriteStamp]
    buffers: dict[str, Tensor]


class StageFiles(checkpoints.ShardedFiles):
    """A checkpoint that has no stage files is restored through the leader, like that of any split worker."""

    def __init__(self, job: Job, client: Client, whole: WholeModel, commands: Commands) -> None:
        super().__init__(job, client, whole, commands)
        model = whole.shards.split
        assert isinstance(model, MachinesModel)
        self._placement = model.shared.placement
        self._mesh = model.mesh
        self._pipeline = model.pipeline
        self._adaptive = model.adaptive
        self._late = model.late
        self._resumed: checkpoint_folder.Checkpoint | None = None
        """The resumed checkpoint, if it has stage files."""
        self._own_files: SavedModel | None = None
        self._writing = threading.Lock()
        self._has_saved_alone = False
        self._save_all = commands.register("save stages", self._on_save)
        self._open_all = commands.register("open stages", self._on_open)
        self._load_all = commands.register("load stages", self._on_load)

    # The leader -------------------------------------------------------------------------------------------------------

    def save(self, number: int) -> m.CheckpointSaved:
        """Let each machine write its stage file of a checkpoint."""
        self._whole.refresh()
        try:
            parts = self._save_all(number, sorted(self._still_archived()))
        except SaveError as error:
            return m.CheckpointSaved(number, problem=error.what)
        return m.CheckpointSaved(number, msgspec.convert(parts, tuple[m.CheckpointFile, ...]))

    def open(self, model: Sequence[Path]) -> SavedModel:
        """Take the model files of the resumed checkpoint. Return what the leader reads of them, for `restore`."""
        if any(path.name.startswith(STAGE_PREFIX) for path in model):
            self._resumed = checkpoint_folder.load(model[0].parent)
            model = [path for path in model if path.name == ARCHIVE]
        return SavedModel(model)

    def restore(self, saved: SavedModel) -> None:
        if self._resumed is None:
            super().restore(saved)
            return
        stored = self._open_all(self._resumed.manifest.number, self._resumed.stages)
        self._load_all(stored)
        saved.download = self.archive.download
        loaded = {name for names, *_ in stored for name in names}
        checkpoints.restore(self._whole, saved, loaded | self._still_archived())
        assert self._own_files is not None
        checkpoints.restore_snapshots(self._whole, self._own_files)

    # The leader, without the others -----------------------------------------------------------------------------------

    def obstacle_to_saving_alone(self) -> str:
        """Return why the leader could not write a checkpoint by itself, or "". Every machine gets the same answer."""
        if not self._placement.sharers:
            return "each machine holds only a part of the model"
        if self._late.lateness is not None:
            return "the other machines' latest updates were still on their way"
        if not dirty_tracking.is_access_reported:
            return "patch_torch = false hides writes to the weights"
        return ""

    def mark(self) -> ModelMark:
        """Copy the buffers, because forward passes change them, and note the parameters' write counters."""
        whole = self._whole
        buffers = {each.name: whole.shard(each.name).value.detach().clone() for each in whole.spec.buffers}
        return ModelMark(whole.shards.write_stamps(), buffers)

    def is_unchanged(self, mark: ModelMark) -> bool:
        """Return whether no parameter has been written to or moved since `mark`."""
        return self._whole.shards.write_stamps() == mark.stamps

    def save_alone(self, number: int, mark: ModelMark) -> m.CheckpointFile:
        """Write the whole model as of `mark` into one stage file. Any thread may call this. Raises SaveError.

        The script's thread may still be running, so the file only counts if `is_unchanged` holds afterwards.
        """
        whole = self._whole
        values = {each.name: whole.shard(each.name).value for each in whole.spec.tensors} | mark.buffers
        for name, digest in self._client.folder.archived.items():
            if name in values and digest_of(values[name]) == digest:
                del values[name]
        with self._writing:
            self._has_saved_alone = True
            return self._write(number, ModelWriter(whole.spec, is_lazy=True), values)

    # All ranks --------------------------------------------------------------------------------------------------------

    def _on_save(self, number: int, archived: Collection[str]) -> m.CheckpointFile:
        """Write at once, because a copy for a background thread would double the stage's memory."""
        whole = self._whole
        shards = [whole.shard(name) for name in whole.specs.keys() - set(archived)]
        way = "" if self._adaptive is None else self._adaptive.arrangement.stored_way
        writer = ModelWriter(whole.spec, self._placement.cuts, way, is_lazy=True)
        values = {shard.name: shard.value for shard in shards if shard.is_primary}
        with self._writing:
            if self._has_saved_alone:  # That file has the same name, and must stay.
                raise SaveError("a machine was lost")
            return self._write(number, writer, values)

    def _write(self, number: int, writer: ModelWriter, values: Mapping[str, Tensor]) -> m.CheckpointFile:
        whole = self._whole
        file = stage_file(self._mesh.machines[self._mesh.rank])
        checkpoints.add_tensors(writer, whole.spec, values, whole.shards.state)
        if self._mesh.is_leader:
            checkpoints.add_snapshots(writer, whole)
        return m.CheckpointFile(file, *writer.write(self._client.folder.stages.path(number, file)))

    def _on_open(self, number: int, stages: object) -> tuple[list[str], tuple[int, ...], str, bool]:
        """Get this rank's files. Return their tensors' names, their cuts and way, and whether this machine had them."""
        parts = msgspec.convert(stages, dict[int, m.CheckpointFile], from_attributes=True)
        own = [part for rank, part in parts.items() if rank % self._mesh.size == self._mesh.rank]
        if self._own_files is None:
            fetched = [self._client.folder.stages.fetch(number, part) for part in own]
            self._own_files = SavedModel([path for path, _ in fetched])
            self._had_files = all(had_file for _, had_file in fetched)
        return self._own_files.names, self._own_files.cuts, self._own_files.way, self._had_files

    @torch.no_grad()
    def _on_load(self, stored: Sequence[tuple[list[str], Sequence[int], str, bool]]) -> None:
        """Return to the saved cuts, so that few tensors travel. A new machine may differ, so it is timed again."""
        whole = self._whole
        _, cuts, way, _ = stored[0]
        has_same_machines = all(had_files for *_, had_files in stored)
        if self._mesh.circumstances.precautions:  # The saved way may be the one that has failed a check.
            way = ""
        if self._adaptive is not None:
            self._adaptive.restore(msgspec.json.decode(way, type=Way) if way else None, has_same_machines)
        elif self._pipeline is not None and self._pipeline.restore_cuts(tuple(cuts)) and has_same_machines:
            self._pipeline.disable_balancing()
        whole.refresh_locally()
        owners = {tensor.name: tensor.optimizer_index for tensor in whole.spec.tensors if tensor.group != FROZEN}
        for source, (names, *_) in enumerate(stored):
            for name in (name for name in names if name in whole.specs):
                self._load_tensor(name, source, owners.get(name))

    def _load_tensor(self, name: str, source: int, optimizer_index: int | None) -> None:
        """The weight and each part of its state travel apart, so that a rank needs spare room for only one."""
        whole = self._whole
        saved = self._own_files
        channel = LinkChannel(self._mesh)
        shard = whole.shard(name)
        receivers = whole.receivers(name)
        is_source = source == self._mesh.rank
        assert saved is not None
        if not (is_source or channel.rank in receivers):
            return

        def share(value: Any) -> Any:
            for holder in set(receivers) - {source} if is_source else ():
                channel.send(value, holder)
            return value if is_source else channel.receive(source)

        whole.load_values(name, share(saved.values(name, 0, shard.numel).view(shard.shape) if is_source else None))
        if optimizer_index is None:
            return
        state: State = {}
        if channel.rank in receivers and optimizer_index not in whole.shards.custom:
            whole.load_state(name, {})  # A resume loads twice.
        if is_source:
            like = torch.empty((), device="cpu").expand(shard.shape)
            is_elementwise = whole.spec.optimizers[optimizer_index].elementwise
            state = shaped_state(saved.state(name, 0, shard.numel), like, is_elementwise)
        state = {key: share(state.get(key)) for key in share(list(state))}
        if channel.rank in receivers:
            whole.load_state(name, state)
