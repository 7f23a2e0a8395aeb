"""`--send`: copy files and folders of the project to a host with rsync, whatever their size and whatever git says.

They arrive in the folder `SENT`, and each copy of the project links to them. rsync does not start an ssh of its own. It
is joined to a `Login`, so that it has the same routes and errors, and a login shell that prints does no harm.
"""

import contextlib
import functools
import logging
import os
import re
import select
import shutil
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import xxhash

from paceline.costs.units import Bytes
from paceline.errors import AddressError, JobError, PacelineError, SaveError, TimedOut
from paceline.launching.project import rules
from paceline.launching.project.rules import SENT, printable, shortened
from paceline.launching.ssh.failures import FULL_DISK, FULL_DISK_FIX, last_line
from paceline.launching.ssh.login import POLL_S, SILENCE_S, Login
from paceline.launching.ssh.route import Route
from paceline.launching.ssh.scripts import script
from paceline.launching.ssh.setup.installer import try_lock
from paceline.launching.ssh.setup.tools import Tools
from paceline.supervisor.child import Subprocess
from paceline.supervisor.output import Output
from paceline.utils.log import TransferProgress, notice
from paceline.utils.phrases import plural

logger = logging.getLogger(__name__)

OPTIONS = (
    "--recursive", "--relative", "--copy-links", "--times", "--compress", "--delete", "--backup", "--progress",
    "--partial-dir=.paceline-partial", "--blocking-io", f"--timeout={SILENCE_S:.0f}",
)  # fmt: skip
"""The old rsync of macOS knows all of these. rsync verifies each file's checksum before it gives the file its name."""

JOINED = """sh -c 'shift 2; echo "$*" >&3; exec 4<&0; cat <&4 >&3 & exec cat <&3' sh"""
"""rsync's remote shell. It sends the arguments of the remote rsync to descriptor 3, and then joins itself to that."""

RECEIVE = """
rsync="$software/tools/rsync/rsync"
[ -x "$rsync" ] || rsync=$(command -v rsync) || { answer lacking; exit; }
mkdir -p "$sent" && chmod 700 "$sent" && cd "$sent" || exit
# After an outage, the earlier rsync still waits. Once it has lost its turn, it ends, and saves its part of a file.
turn=.paceline-turn
own="$(uname -n) $$"
if [ -f $turn ]; then pause=3; else pause=0; fi
echo "$own" >$turn && sleep $pause || exit
answer ready
read -r words
set -f
exec 3<&0
"$rsync" $words <&3 &
pid=$!
while kill -0 $pid && sleep 1; do [ "$(cat $turn)" = "$own" ] || kill $pid; done <&- >/dev/null 2>&1 3<&- &
wait $pid || exit
kill $!
rm -f $turn
# A replaced file that is older than the last transfer has come from the first machine, so it need not be kept.
if [ -d "$replaced" ]; then
  [ ! -f "$stamp" ] || find "$replaced" -type f ! -newer "$stamp" -exec rm -f {} +
  find "$replaced" -depth -type d -exec rmdir {} + 2>/dev/null
fi
touch "$stamp"
"""

PROGRESS = re.compile(rb"\s*([\d,.]+) +\d+% +\S+/s +\S+ *(\(xfe?r#)?")
"""A line of `--progress`: the bytes of the current file, and whether that is complete."""

OTHER_RUN_S = 24 * 3600.0

DROPPED_CODES = (10, 12, 30, 35, 255)
VANISHED_CODE = 24
KEPT_OUTPUT_BYTES = 1 << 14


class Data:
    """The files of `--send`, as this machine has them.

    Args:
        paths: Those of the job, relative to the project.

    Raises:
        JobError: One of them is missing, or this machine has no rsync.
    """

    def __init__(self, paths: Sequence[str]) -> None:
        if shutil.which("rsync") is None:
            raise JobError("--send needs the command `rsync`, which is not on PATH", "install it on this machine")
        self._paths = rules.outermost(paths)
        self._total_bytes = 0
        self._count = 0
        self._secrets: list[str] = []
        self._dead_links: list[str] = []
        for path in paths:
            if not os.path.exists(path):
                fix = "check its spelling. A resumed run keeps --send, unless you give --no-send"
                if "," in path:
                    fix = "repeat the flag for each path, as in --send data --send model"
                raise JobError(f"--send names {printable(path)}, which does not exist in {Path.cwd()}", fix)
        for path in self._paths:
            self._add(path, paths, above=())
        if self._secrets:
            notice(f"--send leaves {shortened(self._secrets, 5)} here (keys or credentials). To send one, name it")

    def _add(self, path: str, named: Sequence[str], above: tuple[tuple[int, int], ...]) -> None:
        """Count a file or folder. Links are followed, as by rsync, and `above` identifies the folders around it."""
        name = os.path.basename(path)
        if path not in named and (rules.SECRET_NAME.fullmatch(name) or name.startswith((".env", ".ssh"))):
            self._secrets.append(path)
            return
        try:
            status = os.stat(path)
            identity = (status.st_dev, status.st_ino)
            if identity in above:
                self._dead_links.append(path)
            elif os.path.isdir(path):
                for entry in os.listdir(path):
                    self._add(f"{path}/{entry}", named, (*above, identity))
            else:
                self._count += 1
                self._total_bytes += status.st_size
        except FileNotFoundError:
            self._dead_links.append(path)
        except OSError as error:
            raise JobError(f"--send cannot read {printable(path)}: {error.strerror}", "check its permissions") from None

    def send(self, route: Route, folder: str, software: str) -> None:
        """Bring the host's files up to date. `folder` is the project's there. Raises PacelineError."""
        what = shortened(self._paths, 3)
        transfer = _Transfer(f"sending {what} to {route.host.text}", self._total_bytes)
        step = functools.partial(self._run, folder, software, transfer)
        with _alone(route):
            if not route.run(step):
                Tools(route, software).provide_rsync()
                route.run(step)
        whole = f"{plural(self._count, 'file')}, {Bytes(self._total_bytes)}"
        changed = f"sent {plural(transfer.files, 'new or changed file')}" if transfer.files else "nothing has changed"
        logger.info("%s has %s (%s): %s", route.host.text, what, whole, changed)

    def _run(self, folder: str, software: str, transfer: _Transfer, login: Login) -> bool:
        """Run rsync once. Return False if the host has none."""
        sent = f"{folder}/{SENT}"
        replaced = f"{rules.REPLACED}/{time.strftime('%Y%m%d-%H%M%S')}"
        stamp = f"{sent}/.paceline-{xxhash.xxh32_hexdigest(os.fsencode(repr(self._paths)))}"
        login.send(script(RECEIVE, software=software, sent=sent, replaced=f"{sent}/{replaced}", stamp=stamp))
        if login.answer() == "lacking":
            return False

        login.sock.setblocking(True)
        with tempfile.NamedTemporaryFile(prefix="paceline-") as excluded:
            excluded.write(
                os.fsencode("".join(f"- /{_literally(each)}\0" for each in self._secrets + self._dead_links))
            )
            excluded.flush()
            flags = [*OPTIONS, f"--backup-dir={replaced}", "--from0", f"--exclude-from={excluded.name}"]
            words = ["rsync", *flags, "--rsh", JOINED, *(f"./{path}" for path in self._paths), "host:."]
            code = _run_joined(words, login, transfer)
        if code not in (0, VANISHED_CODE):
            raise _error(login, code, transfer.messages.decode(errors="replace"))
        return True


def _run_joined(words: Sequence[str], login: Login, transfer: _Transfer) -> int:
    """Run rsync with the login's socket as descriptor 3, and return its exit code. It has its own time limit."""
    with contextlib.closing(Output()) as output:
        process = Subprocess(
            ["sh", "-c", 'exec "$@" 3<&0 </dev/null', "sh", *words],
            os.environ | {"LC_ALL": "C"},
            stdin=login.sock.fileno(),
            output=output,
            signals_group=True,
        )
        transfer.begin()
        try:
            while (code := process.poll()) is None:
                login.check_cancelled()
                select.select([output.reader], [], [], POLL_S)
                transfer.read(output.take())
            while printed := output.take():
                transfer.read(printed)
        finally:
            process.kill()
    return code


@contextlib.contextmanager
def _alone(route: Route) -> Iterator[None]:
    """Wait while another run sends this project's files to this host, because the two would take each other's turn."""
    key = xxhash.xxh32_hexdigest(os.fsencode(f"{route.host.text} {Path.cwd()}"))
    deadline_s = time.monotonic() + OTHER_RUN_S
    with Path(tempfile.gettempdir(), f"paceline-send-{os.geteuid()}-{key}.lock").open("a") as lock:
        while not try_lock(lock.fileno()):
            notice(f"waiting for another run, which is sending files to {route.host.text}")
            if route.is_cancelled.wait(POLL_S) or time.monotonic() > deadline_s:
                raise TimedOut(f"another run is still sending files to {route.host.text}", "wait for it, or stop it")
        yield


def _error(login: Login, code: int, printed: str) -> PacelineError:
    host = login.host.text
    printed = f"{login.printed}\n{printed}"
    if re.search(FULL_DISK, printed):
        return SaveError(f"the disk of {host} is too full for the files of --send", FULL_DISK_FIX.format(host=host))
    own_errors = [line for line in printed.splitlines() if re.match(r"rsync: .*failed: (?!Broken pipe)", line)]
    said = last_line(own_errors[0] if own_errors else printed)
    what = f"rsync cannot send the files to {host} ({said})"
    if code in DROPPED_CODES and not own_errors:
        return AddressError(what, "check the link")
    return SaveError(what, "check the permissions of that file here, and of the remote folder")


def _literally(path: str) -> str:
    r"""Write a path as a pattern of rsync, which reads backslashes as escapes only beside a wildcard.

    >>> print(_literally("a[1].key"), _literally("a\\b.key"))
    a\[1].key a\b.key
    """
    return re.sub(r"[*?[\\]", r"\\\g<0>", path) if re.search(r"[*?[]", path) else path


class _Transfer:
    """Follows rsync's output over all tries.

    Attributes:
        files: How many files it has completed.
        messages: The end of the current try's other output.
    """

    def __init__(self, what: str, total_bytes: int) -> None:
        self.files = 0
        self.messages = b""
        self._progress = TransferProgress(what, total_bytes)
        self._completed_bytes = 0
        self._reached_bytes = 0
        self._unfinished = b""

    def begin(self) -> None:
        self.messages = b""
        self._unfinished = b""

    def read(self, printed: bytes) -> None:
        *lines, self._unfinished = re.split(rb"[\r\n]", self._unfinished + printed)
        for line in filter(None, lines):
            if (found := PROGRESS.match(line)) is None:
                self.messages = self.messages[-KEPT_OUTPUT_BYTES:] + line + b"\n"
                continue
            position = self._completed_bytes + int(re.sub(rb"\D", b"", found[1]))
            self._reached_bytes = max(self._reached_bytes, position)  # A second try reads a file from its start.
            self._progress.reach(self._reached_bytes)
            if found[2]:
                self.files += 1
                self._completed_bytes = position
