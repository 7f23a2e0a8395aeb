"""Give followers on other hosts the checkpoint files that they read. The leader alone reads the model's files."""

import contextlib
import tempfile
from collections import deque
from pathlib import Path

from paceline.protocol import messages as m
from paceline.split.mesh import RankMesh
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.checkpoints.checkpoint_folder import MANIFEST
from paceline.store.checkpoints.transfer import MAX_CHUNK_BYTES, Downloader, Pace


def copy_to_followers(mesh: RankMesh, folder: str, worker: int, cleanup: contextlib.ExitStack) -> str:
    """Copy the manifest and the worker's state from the leader's `folder`, and return this rank's folder.

    All ranks make the same requests, so none has to travel. The leader answers its own, and broadcasts the replies.
    """
    source = checkpoint_folder.load(Path(folder)) if mesh.is_leader else None
    requests = deque[m.ReadFile]()

    def receive() -> m.FileData:
        request = requests.popleft()
        if source is None:
            data, size = mesh.broadcast(name="checkpoint files")
            return m.FileData(data, size, request.attempt)
        reply = source.read_chunk(request)
        mesh.broadcast((reply.data, reply.size), name="checkpoint files")
        return reply

    downloader = Downloader(requests.append, receive, Pace(MAX_CHUNK_BYTES, MAX_CHUNK_BYTES))
    manifest = downloader.read(MANIFEST)
    if source is None:
        folder = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="paceline-rank-"))
        Path(folder, MANIFEST).write_bytes(manifest)
    if (checkpoint := source or checkpoint_folder.load(Path(folder))).workers:
        part = checkpoint.part(checkpoint.state_file_for(worker))
        if source is None:
            downloader.fetch(part, checkpoint.folder)
        else:
            for _ in downloader.chunks(part.file, 0, part.nbytes):
                pass  # The leader has the file already.
    return folder
