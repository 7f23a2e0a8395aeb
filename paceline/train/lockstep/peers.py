"""Exchange values, tensors and files among the processes that divide the data, through `worker.all_gather`."""

import contextlib
import hashlib
import itertools
import os
import socket
import tempfile
import zipfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
from torch.utils.serialization import config as serialization

from paceline.client.all_gather import ROUND_BYTES
from paceline.errors import DataError, SaveError, WorkerLost
from paceline.protocol import messages as m
from paceline.protocol.agreement import setups
from paceline.protocol.agreement.mismatch import Difference
from paceline.train.base_worker import BaseWorker
from paceline.train.data.data_fingerprint import DataFingerprint
from paceline.train.lockstep.objects import decode, encode
from paceline.utils.log import notice

TIMEOUT_S = 1800.0

SETUP_TIMEOUT_S = 86_400.0
"""Before training, a worker may download or tokenize for hours. Its heartbeats show that it is alive."""


class Peers:
    """One of `world` data ranks. All must make the same calls in the same order.

    A data rank is a worker, or one of its fsdp ranks. Its pipeline stages and tensor ranks make each call together, and
    the value of the first one counts.

    Attributes:
        is_writer: Whether this is the one process of the run that writes a library's files.
        helps_writer: Whether this process is the writer, or holds a part of the writer's model.
    """

    def __init__(self, worker: BaseWorker, timeout_s: float = TIMEOUT_S) -> None:
        self.worker = worker
        self.loop = worker.library_loop()
        self.rank = self.loop.rank
        self.world = self.loop.world
        self.timeout_s = timeout_s
        self.steps = 0
        self.helps_writer = self.world == 1 or worker.rank == 0
        self.is_writer = self.helps_writer and worker.process_rank == 0
        self._is_alone = self.world == 1 and worker.job.parallel.ranks == 1
        hosts = self.gather("start", socket.gethostname())
        self.local_rank = sum(rank < self.rank and host == hosts[self.rank] for rank, host in hosts.items())
        self.node_rank = list(dict.fromkeys(hosts.values())).index(hosts[self.rank])

    def gather(self, name: str, value: Any = None) -> dict[int, Any]:
        """Return the small, plain `value` of every rank that is still in the run."""
        if self._is_alone:
            return {0: value}
        timeout_s = self.timeout_s if self.steps else max(self.timeout_s, SETUP_TIMEOUT_S)
        return self.worker.all_gather(f"{name}, step {self.steps}", value, timeout_s, per_rank=True)

    def gather_bytes(self, name: str, data: bytes) -> dict[int, bytes]:
        """Like `gather`, for any number of bytes."""
        size = ROUND_BYTES // self.world
        parts: dict[int, list[bytes]] = {}
        for start in itertools.count(0, size):
            found = self.gather(name, [data[start : start + size], len(data) > start + size])
            parts = {rank: [*parts.get(rank, ()), part] for rank, (part, _) in found.items()}
            if not any(has_more for _, has_more in found.values()):
                break
        return {rank: b"".join(each) for rank, each in parts.items()}

    def gather_state(self, name: str, value: Any) -> dict[int, Any]:
        """Like `gather`, for nested tensors, arrays and plain values. Raises ScriptError for other objects."""
        found = self.gather_bytes(name, encode(name, value))
        return {rank: decode(data, lambda: self.worker.device) for rank, data in found.items()}

    @staticmethod
    def are_equal(values: Sequence[Any]) -> bool:
        """Return whether the results of `gather_state` are bitwise identical."""
        return len({encode("a value", each) for each in values}) == 1

    def broadcast(self, name: str, value: Any, source: int = 0) -> Any:
        """Return the small, plain `value` of rank `source`."""
        return of_source(name, self.gather(name, value if self.rank == source else None), source)

    def compare_data(self, loader: Any) -> None:
        """Warn on all ranks, or raise DataError, unless they have the same dataset, which they are about to divide."""
        job = self.worker.job
        if job.on_mismatch == "ignore" or self.world * job.machines == 1:
            return
        data = DataFingerprint(loader, job=job, is_saved=False, can_refuse=False).sample
        own = m.Setup(string_hash=hash("paceline"), data=data, may_differ=True)  # Libraries hand out the rank freely.
        found = []
        if job.machines > 1:
            machines = msgspec.convert(self.loop.from_all_ranks(own), list[m.Setup])
            for rank in range(1, len(machines)):
                found += setups.differences(machines[0], machines[rank], (0, rank), "machine")
        if first := self.gather("the training data", msgspec.to_builtins(own) if self.rank == 0 else None).get(0):
            role = "worker" if job.parallel.fsdp == 1 else "data rank"
            found += setups.differences(msgspec.convert(first, m.Setup), own, (0, self.rank), role)
        verdict = [[each.error.what, each.error.fix, each.is_fatal] for each in found]
        for rank, differences in self.gather("the differences in the training data", verdict).items():
            for what, fix, is_fatal in differences:
                notice(Difference(DataError(what, fix), (0, rank), is_fatal).warning(job.on_mismatch))

    def writers_choice(self, checkpoint: Any) -> Any:
        """Return the checkpoint to resume from. A program may have searched for it, and only the writer's disk counts.

        A process keeps its own path to a checkpoint of the same name, because it may have a copy there.
        """
        own = os.fspath(checkpoint) if isinstance(checkpoint, os.PathLike) else checkpoint
        if not isinstance(own, str | bool | None):  # an open file
            return checkpoint
        chosen = self.broadcast("the checkpoint to resume from", own)
        return checkpoint if Path(str(own)).name == Path(str(chosen)).name else chosen

    @contextlib.contextmanager
    def writers_copy(self, path: str | os.PathLike[str], wanted: Callable[[str], bool] | None = None) -> Iterator[Path]:
        """Provide the writer's file or folder to all processes, including those that do not share its disk.

        Args:
            path: The path on the writer's host.
            wanted: Selects a folder's files by their relative paths. By default, all are provided.

        Yields:
            `path` if every process has the same files there or the writer has none, and otherwise a temporary copy.
        """
        path = Path(path)
        # Wait for all processes, since one that shares the writer's disk may still be saving into this folder.
        self.loop.from_all_ranks(None)
        self.gather("a checkpoint to load")
        own = {} if self._is_alone else _hashes(path, wanted or (lambda _: True))
        files = self.broadcast("the files of a checkpoint", own)
        missing = self.loop.from_all_ranks([name for name, digest in files.items() if own.get(name) != digest])
        needed = self.gather("the missing files", [name for names in missing for name in names])
        if not (names := sorted({name for each in needed.values() for name in each})):
            yield path
            return
        if any(".." in Path(name).parts or Path(name).is_absolute() for name in names):
            raise SaveError(f"worker 0 offered files outside {path}", "run the same script on all workers")
        with tempfile.TemporaryDirectory(prefix="paceline-copy-") as folder:
            copy = Path(folder, path.name)
            for name in names:
                self._receive(path / name, copy / name if own.get(name) != files[name] else Path(os.devnull))
            for name in (name for name in own if not (copy / name).exists()):
                (copy / name).parent.mkdir(parents=True, exist_ok=True)
                (copy / name).symlink_to((path / name).resolve())
            yield path if self.is_writer else copy

    def mapping_files(self, folder: str | Path | None) -> contextlib.AbstractContextManager[object]:
        """Let `torch.load` map a checkpoint's files on a split worker, whose ranks may lack the memory to read them."""
        files = [each for each in Path(folder).glob("*") if each.suffix in (".pt", ".bin", ".pkl")] if folder else []
        is_mappable = all(map(zipfile.is_zipfile, files))  # PyTorch's old format is not.
        if is_mappable and self.worker.job.parallel.ranks > 1:
            return serialization.patch({"load.mmap": True})  # type: ignore[attr-defined]
        return contextlib.nullcontext()

    def _receive(self, source: Path, target: Path) -> None:
        target.parent.mkdir(parents=True, exist_ok=True)
        with open(source if self.is_writer else os.devnull, "rb") as original, open(target, "wb") as copy:
            while data := self.broadcast("a file of a checkpoint", original.read(ROUND_BYTES)):
                copy.write(data)


def of_source(name: str, values: dict[int, Any], source: int) -> Any:
    """Return the gathered value of rank `source`. Raises WorkerLost if that has left the run."""
    if source not in values:
        fix = "start a new run from the last saved weights"
        raise WorkerLost(f"The others need worker {source} for {name!r}, but it has left the run", fix)
    return values[source]


def _hashes(path: Path, wanted: Callable[[str], bool]) -> dict[str, str]:
    """Hash the files of a folder by their relative paths. A single file has the path "."."""
    found = {}
    for file in path.rglob("*") if path.is_dir() else [path]:
        if file.is_file() and wanted(name := str(file.relative_to(path))):
            with file.open("rb") as opened:
                found[name] = hashlib.file_digest(opened, "sha256").hexdigest()
    return found
