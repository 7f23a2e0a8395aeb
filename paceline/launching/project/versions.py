"""Compare installed libraries with the serving machine's, without importing them.

The agreement checks compare imported modules at `prepare`. A program that lacks a library never gets that far.
"""

import itertools
import os
import re
import shlex
from collections.abc import Iterator, Sequence
from importlib import metadata

from paceline.client.reconnection import ATTEMPT_S, UNREACHABLE
from paceline.launching.cluster.invitation import Invitation
from paceline.links import transport
from paceline.protocol import messages as m
from paceline.utils.log import notice

LIBRARIES = (
    "torch", "torchvision", "torchaudio", "transformers", "tokenizers", "accelerate", "peft", "trl", "datasets",
    "diffusers", "timm", "sentence-transformers", "lightning", "pytorch-lightning", "torchmetrics", "bitsandbytes",
    "keras",
)  # fmt: skip

MAX_LIBRARIES = 40
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")
VERSION = re.compile(r"(\d{1,4}!)?\d{1,14}(\.\d{1,14}){0,5}((a|b|rc|\.post|\.dev)\d{1,14}){0,3}", re.ASCII)

COMPARED = "PACELINE_VERSIONS_COMPARED"
"""Is set after the comparison, so that a command that runs itself again does not repeat the advice."""


def report_version_differences(invited: Invitation) -> None:
    """Print the `pip install` line that aligns this machine's libraries with the server's, if they differ.

    The run need not offer its project. If it is unreachable, nothing is printed, because joining reports that.
    """
    if os.environ.get(COMPARED):
        return
    try:
        with transport.connect_to_server(invited.address, invited.token, ATTEMPT_S) as sock:
            served = transport.ask(sock, m.RequestLibraries(), m.DECODER, (m.Libraries,), ATTEMPT_S)
    except UNREACHABLE:
        return
    os.environ[COMPARED] = "1"
    for line in advice(served):
        notice(line)


def advice(served: m.Libraries) -> Iterator[str]:
    """Yield what to install. Anything but a plain name and version is dropped, since the user will paste the line."""
    found = []
    requirements = []
    for name, full_version in itertools.islice(served.versions.items(), MAX_LIBRARIES):
        version = full_version.partition("+")[0]
        if not (NAME.fullmatch(name) and VERSION.fullmatch(version)) or (own := _version(name)) == version:
            continue
        state = f"{name} {own}" if own else f"no {name}"
        if name in served.from_source:  # On a package index, that name may be a stranger's.
            yield f"this machine has {state}; the serving machine has installed {version} from source, so do the same"
        else:
            found.append(state)
            requirements.append(f"{name}=={version}")
    if requirements:
        yield f"this machine has {', '.join(found)}. To match the first machine: pip install {shlex.join(requirements)}"


def installed_libraries(command: Sequence[str]) -> m.Libraries:
    """Return the versions of the training libraries, and of the distribution that provides `command`."""
    providers = sorted({re.sub(r"[-_.]+", "-", name).lower() for name in _providers(command)} - set(LIBRARIES))
    versions = {name: version for name in (*LIBRARIES, *providers) if (version := _version(name))}
    local = (name for name in providers if name in versions and _is_from_source(metadata.distribution(name)))
    return m.Libraries(versions, tuple(local))


def _is_from_source(distribution: metadata.Distribution) -> bool:
    return bool(distribution.read_text("direct_url.json") or distribution.read_text("PKG-INFO"))


def _providers(command: Sequence[str]) -> Iterator[str]:
    for program in command[:1]:
        entries = metadata.entry_points(group="console_scripts", name=os.path.basename(program))
        yield from (entry.dist.name for entry in entries if entry.dist is not None)
    for flag, module in itertools.pairwise(itertools.takewhile(lambda word: not word.endswith(".py"), command)):
        if flag == "-m":
            package = module.partition(".")[0]
            yield from (each.name for each in metadata.distributions() if _provides(each, package))
            return


def _provides(distribution: metadata.Distribution, package: str) -> bool:
    """`metadata.packages_distributions` would parse the path of every installed file, while a machine waits to join."""
    if declared := (distribution.read_text("top_level.txt") or "").split():
        return package in declared
    files = "\n" + (distribution.read_text("RECORD") or "")
    return re.search(rf"\n{re.escape(package)}(/.*)?\.py,", files) is not None


def _version(name: str) -> str:
    """Return the installed version without a build suffix such as +cpu, or "" if there is none."""
    try:
        return (metadata.version(name) or "").partition("+")[0]
    except metadata.PackageNotFoundError:
        return ""
