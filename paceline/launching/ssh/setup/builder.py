"""Build an environment like this machine's on a host, from the first machine's side."""

import functools
import json
import logging
import os
import secrets
import shlex
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from packaging.requirements import InvalidRequirement, Requirement

from paceline.costs.units import Bytes
from paceline.errors import PacelineError, SaveError, VersionError
from paceline.launching.project.rules import printable, shortened
from paceline.launching.project.variables import is_secret
from paceline.launching.project.versions import LIBRARIES
from paceline.launching.ssh.failures import FULL_DISK, FULL_DISK_FIX
from paceline.launching.ssh.login import SILENCE_S, Login
from paceline.launching.ssh.messages import REPORT, Installed, Progress
from paceline.launching.ssh.route import Route
from paceline.launching.ssh.scripts import SESSION, built_environment, script
from paceline.launching.ssh.setup import installer, wheels
from paceline.launching.ssh.setup.packages import PYTHON, Inventory, Package
from paceline.launching.ssh.setup.tools import Tools
from paceline.launching.ssh.setup.upload import upload
from paceline.utils.phrases import plural

logger = logging.getLogger(__name__)

CHECK = f"import torch, {SESSION}, paceline.cli.commands"

INDEX_VARIABLES = ("UV_", "PIP_")
"""Those of `--env` that begin so are the installer's too."""

MAX_ROUNDS = 8
SHOW_S = 3.0
SHOWN_NAMES = 8

BATCH_BYTES = 100_000_000
"""So much is sent in one login, which is what an outage can cost. A larger package travels alone."""


class Builder:
    """Builds the environment on one host. The host downloads what it can, and this machine sends the rest.

    Args:
        software: The result of `folders.software_folder`.
        named: The variables of `--env`.
    """

    def __init__(self, route: Route, software: str, inventory: Inventory, named: Sequence[str]) -> None:
        self._route = route
        self._host = route.host.text
        self._software = software
        self._inventory = inventory
        self._tools = Tools(route, software)
        self._variables = {name: os.environ[name] for name in named if name.startswith(INDEX_VARIABLES)}
        self._shown = ""
        self._shown_s = 0.0

    def build(self) -> None:
        """Return once the environment is complete. Raises PacelineError."""
        packages = self._inventory.packages
        known = [f"{name} {packages[name].version}" for name in LIBRARIES if name in packages][:SHOWN_NAMES]
        others = plural(len(self._inventory.wanted) - len(known) - 2, "other package")
        listed = ", ".join([f"Python {PYTHON}", "this paceline", *known])
        logger.info(
            "%s has no environment like this one. Installing %s and %s in %s",
            self._host,
            listed,
            others,
            self._software,
        )

        prelude = self._tools.provide_uv_and_python()
        request = self._request()
        for _ in range(MAX_ROUNDS):
            outcome = self._route.run(functools.partial(self._run_installer, prelude, request))
            if outcome.lacks_index:  # This answer shows that the link is up again, so the next failure is no outage.
                request["may_lack_index"] = True
            elif outcome.wheels:
                self._send([packages[name] for name in outcome.wheels])
            else:
                self._report(outcome.missing)
                return
        raise VersionError(f"other runs keep replacing the environment on {self._host}", "start one run at a time")

    def _request(self) -> dict[str, Any]:
        """Return the installer's input. Only this machine knows which package is which."""
        packages = self._inventory.packages
        required = {"torch", "paceline", *(name for name, _ in _requirements(packages["paceline"], {}))}
        return {
            "report": REPORT,
            "attempt": secrets.token_hex(8),
            "packages": {
                name: self._describe(each) | {"is_required": name in required} for name, each in packages.items()
            },
            "further": sorted(set(self._further_requirements())),
            "variables": self._variables,
            "has_secrets": bool(self._variables),
            "may_lack_index": False,
            "check": CHECK,
            "full_disk": FULL_DISK,
            "full_disk_fix": FULL_DISK_FIX.format(host=self._host),
        }

    def _describe(self, package: Package) -> dict[str, Any]:
        tags = wheels.tags(package)
        runs_there = self._tools.survey.is_like_this_machine or any(tag.endswith("-any") for tag in tags)
        # A wheel that was compiled on this machine, as by conda, may need its libraries. A download is the safer one.
        is_portable = not any("-linux_" in tag for tag in tags)
        return {
            "version": package.version,
            "digest": package.digest,
            "tags": tags if is_portable else [],
            "can_be_sent": bool(tags) and runs_there,
            "unpublished": "it was installed from source for another kind of machine" * package.is_from_source,
            "is_gpu_library": package.name in self._inventory.gpu_libraries,
        }

    def _further_requirements(self) -> Iterator[str]:
        """Yield what this machine's packages require only on a system such as the host's. PyTorch's come with it."""
        system, _, machine = self._tools.survey.system.partition(" ")
        markers = {"platform_system": system, "sys_platform": system.lower(), "platform_machine": machine}
        packages = self._inventory.packages
        for package in () if self._tools.survey.is_like_this_machine else packages.values():
            here = dict(_requirements(package, {}))
            for name, text in _requirements(package, markers):
                if not (name in here or name in packages or package.name == "torch"):
                    yield text

    def _run_installer(self, prelude: str, request: Mapping[str, Any], login: Login) -> Installed:
        source = shlex.quote(Path(installer.__file__).read_text())
        environment = built_environment(self._inventory.identity)
        body = f'umask 077\n{prelude}\nanswer ready\nexec "$python" -I -B -c {source} "$uv" {environment}'
        login.send(script(body, software=self._software))
        login.answer()
        login.send(f"{json.dumps(request)}\n")  # It may hold secrets, so it is in no command line.
        try:
            while not isinstance(report := login.report(SILENCE_S), Installed):
                if isinstance(report, Progress):
                    self._show(report.text)
        except PacelineError as error:
            raise type(error)(self._without_secrets(error.what), error.fix) from None
        return report

    def _without_secrets(self, text: str) -> str:
        for name, value in self._variables.items():
            if is_secret(name, value) or "INDEX" in name:
                for word in value.split():
                    text = text.replace(word.rstrip("/"), "***")
        return text

    def _show(self, text: str) -> None:
        if text and text != self._shown and time.monotonic() - self._shown_s >= SHOW_S:
            self._shown = text
            self._shown_s = time.monotonic()
            logger.info("%s: %s%s", self._host, text[0].lower(), printable(text[1:]))

    def _send(self, packages: Sequence[Package]) -> None:
        sizes = {package.name: wheels.size_bytes(package) for package in packages}
        names = shortened(sorted(sizes, key=sizes.__getitem__, reverse=True), SHOWN_NAMES)
        logger.info("sending %s (%s) to %s, which cannot download them", names, Bytes(sum(sizes.values())), self._host)
        batch: list[Package] = []
        for package in sorted(packages, key=lambda each: sizes[each.name]):
            if batch and sum(sizes[each.name] for each in [*batch, package]) > BATCH_BYTES:
                self._send_batch(batch)
                batch = []
            batch.append(package)
        self._send_batch(batch)

    def _send_batch(self, packages: Sequence[Package]) -> None:
        what = shortened([each.name for each in reversed(packages)], 1)
        with tempfile.TemporaryDirectory(prefix="paceline-") as scratch:
            try:
                paths = {f"{each.name}-{each.digest}": wheels.pack(each, Path(scratch)) for each in packages}
            except OSError as error:
                fix = "free disk space on this machine, or set TMPDIR to a larger disk"
                raise SaveError(f"cannot pack {what} for {self._host}: {error}", fix) from None
            files = {f"{folder}/{path.name}": path for folder, path in paths.items()}
            self._route.run(functools.partial(upload, self._software, "wheels", files, what))

    def _report(self, missing: Mapping[str, str]) -> None:
        for reason in dict.fromkeys(missing.values()):
            names = printable(", ".join(name for name in missing if missing[name] == reason))
            logger.warning(
                "%s lacks %s, because %s. That matters only if the program imports it",
                self._host,
                names,
                printable(reason),
            )


def _requirements(package: Package, markers: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of what a package requires without extras, on this system changed by `markers`."""
    for text in (package.distribution.requires if package.distribution else None) or ():
        try:
            requirement = Requirement(text)
        except InvalidRequirement:
            continue
        if not requirement.url and (
            requirement.marker is None or requirement.marker.evaluate({**markers, "extra": ""})
        ):
            yield installer.canonical(requirement.name), f"{requirement.name}{requirement.specifier}"
