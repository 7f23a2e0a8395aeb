"""Give followers on other hosts the checkpoint files that they read. The leader alone reads the model's files."""

from __future__ import annotations

import contextlib
import tempfile
from pathlib import Path

from paceline.artifacts.checkpoints import checkpoint_folder
from paceline.parallel.mesh import RankMesh


def copy_to_followers(mesh: RankMesh, folder: str, worker: int, cleanup: contextlib.ExitStack) -> str:
    """Copy the manifest and the worker's state from the leader's `folder`, and return this rank's folder."""
    if mesh.is_leader:
        checkpoint = checkpoint_folder.load(Path(folder))
        for name in (checkpoint_folder.MANIFEST, *([checkpoint.state_file_for(worker)] if checkpoint.workers else [])):
            with checkpoint.open(name) as source:
                while data := source.read(checkpoint_folder.CHUNK_BYTES):
                    mesh.broadcast((name, data), name="checkpoint files")
        mesh.broadcast(None, name="checkpoint files")
        return folder
    copy = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="paceline-rank-"))
    while chunk := mesh.broadcast(name="checkpoint files"):
        name, data = chunk
        with Path(copy, Path(name).name).open("ab") as target:
            target.write(data)
    return copy
