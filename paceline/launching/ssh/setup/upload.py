"""Copy folders to a host that has only `sh` and `tar`. A folder appears there only once it is whole."""

import gzip
import socket
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import IO, cast

from paceline.launching.ssh.login import Login
from paceline.launching.ssh.scripts import script
from paceline.utils.log import TransferProgress

DRAIN_S = 180.0
"""At the end, ssh and TCP may still hold a few MB, which takes this long on a very slow link."""

COPY_BYTES = 1 << 18

RECEIVE = """
umask 077
mkdir -p "$software/incoming" "$target" && incoming=$(mktemp -d "$software/incoming/XXXXXX") || exit
trap 'rm -rf "$incoming"' EXIT
trap 'exit 1' HUP PIPE TERM
answer ready
tar -xzof - -C "$incoming" || exit
for each in "$incoming"/*; do
  [ -e "$target/${each##*/}" ] || mv "$each" "$target/" || exit
done
answer done
"""


def upload(software: str, kind: str, files: Mapping[str, Path], what: str, login: Login) -> None:
    """Send `files`, by their paths below the folder `kind` in `software`. `what` names them in the progress lines.

    Raises:
        PacelineError: The session has dropped, or the host cannot write them.
    """
    login.send(script(RECEIVE, software=software, target=f"{software}/{kind}"))
    login.answer()
    progress = TransferProgress(
        f"sending {what} to {login.host.text}", sum(each.stat().st_size for each in files.values())
    )
    # gzip's checksum covers the files.
    with (
        gzip.GzipFile(fileobj=cast(IO[bytes], login), mode="wb", compresslevel=1) as stream,
        tarfile.open(
            fileobj=cast(IO[bytes], _Counted(stream, progress)), mode="w|", dereference=True, bufsize=COPY_BYTES
        ) as archive,
    ):
        for name, path in files.items():
            archive.add(path, name)
    login.sock.shutdown(socket.SHUT_WR)
    login.answer(DRAIN_S)


class _Counted:
    """Counts what is written to a stream."""

    def __init__(self, stream: gzip.GzipFile, progress: TransferProgress) -> None:
        self._stream = stream
        self._progress = progress

    def write(self, data: bytes) -> int:
        self._progress.advance(len(data))
        return self._stream.write(data)
