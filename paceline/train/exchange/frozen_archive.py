"""A worker's side of the frozen-weight archive; see `protocol/backends/initial_weights.py`."""

import threading
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Protocol

import msgspec
import torch
from torch import Tensor

from paceline.client.connection import Client
from paceline.errors import SaveError
from paceline.model.layout import Layout
from paceline.model.serialization.base_weights import References
from paceline.model.serialization.frozen_archive import header_reserve, start_writeback
from paceline.model.serialization.tensor_file import write_tensors
from paceline.model.spec import ModelSpec
from paceline.protocol import messages as m
from paceline.protocol.backends.initial_weights import archivable
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.checkpoints.transfer import Downloader
from paceline.utils.atomic_files import ARCHIVE
from paceline.utils.log import notice


class Archivable(Protocol):
    """The members of a `Replica` that the archive uses."""

    spec: ModelSpec
    layout: Layout

    def digests(self, names: Collection[str] | None = None) -> dict[str, str]: ...

    def named_tensors(self) -> dict[str, Tensor]: ...


class FrozenArchive:
    """Compares a replica with the archive, and writes the archive when the coordinator asks for it.

    `find_references` returns the tensors that the archive can leave to the pretrained model's files.
    """

    def __init__(
        self, client: Client, replica: Archivable, find_references: Callable[[], References] = References
    ) -> None:
        self._find_references = find_references
        self._client = client
        self._replica = replica
        client.request_handlers[m.WriteArchive] = self._write

    def with_digests(self, register: m.Register) -> m.Register:
        """Add the model's current hashes and this worker's location to its registration."""
        client = self._client
        replica = self._replica
        near = tuple(filter(client.is_local, range(replica.layout.shards)))
        cores = torch.get_num_threads() if client.devices is None else 1
        return msgspec.structs.replace(
            register, digests=replica.digests(), near=near, cores=cores, has_folder=client.folder.is_local
        )

    def unchanged(self, layout: Layout) -> set[int]:
        """Return the chunks whose values in the model equal those in the archive."""
        archived = self._client.folder.archived
        digests = self._replica.digests(archived)
        return {chunk.index for chunk in layout.chunks if chunk.matches(self._replica.spec, digests, archived)}

    def download(self, path: Path) -> None:
        """Copy the archive of the resumed checkpoint from server 0 to `path`."""
        client = self._client
        part = checkpoint_folder.load(path.parent).part(ARCHIVE)
        downloader = Downloader(client.send, lambda: client.wait_for(m.FileData))
        client.retry(lambda: downloader.fetch(part, path.parent))

    def _write(self, _: m.WriteArchive) -> None:
        references = self._find_references()
        if (problem := self._try_writing(references)) and references.tensors and not self._client.folder.is_local:
            notice(
                f"the frozen weights are uploaded, because the server cannot read {references.bases[0]}; "
                "download that model there too, or pass --copy-base never"
            )
            problem = self._try_writing(References())
        self._client.send(m.ArchiveWritten(problem))

    def _try_writing(self, references: References) -> str:
        """Return the problem, if there is one."""
        tensors = self._replica.named_tensors()
        frozen = {name: tensors[name] for name in archivable(self._replica.spec) if name not in references.tensors}
        folder = self._client.folder
        header = references.metadata or header_reserve(tensors)
        try:
            folder.store(ARCHIVE, lambda file: write_tensors(frozen, file, header, synced=False))
        except SaveError as error:
            return error.what
        path = folder.path / ARCHIVE
        threading.Thread(target=start_writeback, args=(path,), name="paceline-archive", daemon=True).start()
        return ""
