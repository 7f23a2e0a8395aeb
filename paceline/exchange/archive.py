"""A worker's side of the frozen-weight archive; see `protocol/initial_weights.py`."""

from __future__ import annotations

import threading
from pathlib import Path

import msgspec

from paceline.client.client import Client
from paceline.errors import SaveError
from paceline.files import ARCHIVE, whole
from paceline.protocol import messages as m
from paceline.protocol.initial_weights import archivable
from paceline.state.archive_reuse import header_reserve, start_writeback
from paceline.state.layout import Layout
from paceline.state.replica import Replica
from paceline.state.tensor_file import write_tensors


class Archive:
    """Compares a replica with the archive, and writes the archive when the coordinator asks for it."""

    def __init__(self, client: Client, replica: Replica) -> None:
        self._client = client
        self._replica = replica
        client.duties[m.WriteArchive] = self._write

    def with_digests(self, register: m.Register) -> m.Register:
        """Add the model's current hashes and this worker's location to its registration."""
        client, replica = self._client, self._replica
        near = tuple(filter(client.is_near, range(replica.layout.shards)))
        return msgspec.structs.replace(
            register, digests=replica.digests(), near=near, has_folder=client.folder.is_local
        )

    def unchanged(self, layout: Layout) -> set[int]:
        """Return the pieces whose values in the model equal those in the archive."""
        archived = self._client.folder.archived
        digests = self._replica.digests(archived)
        return {piece.index for piece in layout.pieces if piece.matches(self._replica.spec, digests, archived)}

    def download(self, path: Path) -> None:
        """Copy the archive of the resumed checkpoint from server 0 to `path`."""

        def read(start: int) -> m.Found:
            self._client.tell(m.Read(ARCHIVE, start))
            found: m.Found = self._client.wait_for(m.Found)
            return found

        with whole(path, synced=False) as aside, aside.open("wb") as copy:
            while data := self._client.persist(lambda: read(copy.tell())).data:
                copy.write(data)

    def _write(self, _: m.WriteArchive) -> None:
        tensors, problem = self._replica.named_tensors(), ""
        try:
            with self._client.folder.whole(ARCHIVE, rejoin=False) as path:
                frozen = {name: tensors[name] for name in archivable(self._replica.spec)}
                write_tensors(frozen, path, header_reserve(tensors), synced=False)
            threading.Thread(target=start_writeback, args=(path,), name="paceline-archive", daemon=True).start()
        except SaveError as error:
            problem = error.what
        self._client.tell(m.ArchiveWritten(problem))
