"""Say what a host lacks, when a program that works here has failed there: a file, a package or a token."""

import contextlib
import os
import re
import shlex
from collections import Counter
from collections.abc import Iterator, Sequence
from importlib import metadata
from pathlib import Path

from paceline.job import Job
from paceline.launching.program.files.journal import Journal, upwards
from paceline.launching.project import rules
from paceline.launching.project.listing import Listing
from paceline.launching.project.rules import Reason, printable
from paceline.launching.ssh.messages import Ready
from paceline.launching.ssh.setup.installer import canonical

GATED = re.compile(
    r"GatedRepoError|gated repo|gated dataset|RepositoryNotFoundError|401 (Client Error|Unauthorized)|hf auth login"
)
NOT_FOUND = re.compile(r"FileNotFoundError|No such file|does not exist|doesn't exist", re.IGNORECASE)
NO_MODULE = re.compile(r"No module named '(\w+)")
WORD = re.compile(r"""'([^'\n]+)'|"([^"\n]+)"|([^\s'"`,:;()\[\]]+)""")

DATA_REASONS = (Reason.IGNORED, Reason.TOO_LARGE, Reason.OUTSIDE, Reason.NEW)
TEXT_SUFFIXES = (".py", ".sh", ".yaml", ".yml", ".toml")
MAX_PATHS = 5


class Advice:
    """Explains the failures of one host. Each method returns a fix, or "".

    Args:
        listing: The project, if it is offered.
        run: The run folder, whose journal has the files that the program has read here.
    """

    def __init__(self, job: Job, host: str, ready: Ready, listing: Listing | None, run: Path) -> None:
        self._run = run
        self._job = job
        self._host = host
        self._ready = ready
        self._listing = listing or Listing("", [], {}, {})

    def for_failure(self, lines: Sequence[str]) -> str:
        """Read the error messages among the last `lines` of its output."""
        messages = "\n".join(line for line in lines if not line.startswith(("  ", "Traceback")))
        return self._for_package(messages) or self._for_files(messages) or self._for_token(messages)

    def guess(self) -> str:
        """Name the files that have stayed here although the program reads or mentions them, whatever the error."""
        if read := self._read_here():
            names = rules.shortened(read, MAX_PATHS)
            return f"the program reads {names}, which has stayed here, so add `{self._flags(read)}`"
        texts = list(self._job.command)
        for file in self._listing.files:
            if file.path.endswith(TEXT_SUFFIXES):
                with contextlib.suppress(OSError):
                    texts.append(Path(self._listing.root, file.path).read_text(errors="replace"))
        text = " ".join(f"'{each}'" for each in texts)
        stayed = self._stayed()
        paths = [path for path in stayed if re.search(rf"""(["'=/]|: ){re.escape(path)}["'/\n]""", text)][:MAX_PATHS]
        return f"if the program reads {printable(', '.join(paths))}, add `{self._flags(paths)}`" if paths else ""

    def _for_package(self, messages: str) -> str:
        modules = NO_MODULE.findall(messages)
        providers = metadata.packages_distributions() if modules and self._ready.missing else {}
        for module in modules:
            for name in map(canonical, providers.get(module, [module])):
                if name in self._ready.missing:
                    folder = f" --remote-folder {shlex.quote(self._job.remote_folder)}" * bool(self._job.remote_folder)
                    return (
                        f"{name} is not installed there, because {printable(self._ready.missing[name])}. Give that "
                        "host an index that has it, as with `--env UV_INDEX`, and run `paceline clean --hosts "
                        f"{self._host}{folder} --software`. Or install it yourself, for {printable(self._ready.python)}"
                    )
        return ""

    def _for_files(self, messages: str) -> str:
        named = set(self._paths_in(messages))
        for reason in (*DATA_REASONS, Reason.DOTFILE, Reason.SECRET, Reason.BAD_NAME):
            withheld = self._withheld(reason)
            missed = [path for path in withheld if any(rules.is_below(each, [path]) for each in named)]
            if missed:
                # The other files of its folder, such as the validation set, would be missed next.
                groups = self._grouped(withheld) if reason in DATA_REASONS else missed
                paths = [path for path in groups if any(rules.is_below(each, [path]) for each in missed)][:MAX_PATHS]
                names = rules.shortened(missed, MAX_PATHS)
                flags = self._flags([*paths, *self._read_here()])
                return f"{names} has stayed on this machine ({reason}), so add `{flags}`"
        outside = sorted(path for path in named if os.path.isabs(path) or path.startswith("../"))
        if outside and NOT_FOUND.search(messages):
            link = shlex.quote(os.path.basename(outside[0]))
            return printable(
                f"{outside[0]} is outside the project, so link it with `ln -s {shlex.quote(outside[0])} .`, let the "
                f"program read {link}, and add `--send {link}`"
            )
        return ""

    def _for_token(self, messages: str) -> str:
        if not GATED.search(messages) or "HF_TOKEN" in self._job.env:
            return ""
        flag = f"--env {','.join([*self._job.env, 'HF_TOKEN'])}"
        first = "" if "HF_TOKEN" in os.environ else "run `export HF_TOKEN=$(hf auth token)`, and "
        return f"a gated or private model needs your Hugging Face token there, so {first}add `{flag}`"

    def _paths_in(self, messages: str) -> Iterator[str]:
        """Yield the words that name something on this machine. Those in the host's copy become relative."""
        in_copy = re.compile(rf"{re.escape(self._ready.folder)}/[^/]+/")
        for groups in WORD.findall(messages):
            path = os.path.normpath(in_copy.sub("", "".join(groups), count=1).rstrip(".") or ".")
            path = os.path.dirname(path.partition("*")[0]) if "*" in path else path
            is_hosts_own = path.startswith((self._ready.folder, "/usr/", "/proc/", "/dev/")) or path == "/"
            if os.path.exists(path) and not is_hosts_own and not rules.is_below(path, self._job.send):
                yield path

    def _read_here(self) -> list[str]:
        """Return what has stayed here although the program has opened it. Native code, as of pyarrow, is not seen."""
        journal = Journal(str(self._run), self._listing.root)
        read = {each for path in journal.inputs for each in upwards(journal.stored(path))}
        return [path for path in self._stayed() if path in read][:MAX_PATHS]

    def _stayed(self) -> list[str]:
        return self._grouped([path for reason in DATA_REASONS for path in self._withheld(reason)])

    def _withheld(self, reason: Reason) -> list[str]:
        return [path.rstrip("/") for path in self._listing.withheld.get(reason, ())]

    def _grouped(self, paths: Sequence[str]) -> list[str]:
        """Replace the paths that share a folder by that folder."""
        counts = Counter(map(os.path.dirname, paths))
        return list(
            dict.fromkeys(
                os.path.dirname(each) if "/" in each and counts[os.path.dirname(each)] > 1 else each for each in paths
            )
        )

    def _flags(self, paths: Sequence[str]) -> str:
        return printable(" ".join(f"--send {shlex.quote(path)}" for path in dict.fromkeys([*self._job.send, *paths])))
