"""Build an environment on a host with uv: `python -c SOURCE UV ENVIRONMENT`, with a request on standard input.

The host has no paceline yet, so this file imports only the standard library. `builder.py` describes the request, and
`messages.py` the reports. The process ends with its session, and the next one continues from what is on the disk.
"""

import configparser
import contextlib
import csv
import fcntl
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib import metadata
from pathlib import Path
from typing import Any, NoReturn

COMPLETE = "paceline-complete.json"
"""Is written into an environment last. Each session that uses the environment holds a shared lock on it."""

DOWNLOADED = "paceline-downloaded.json"
"""Says for which attempt the downloads have ended, and which packages they have not brought."""

KEPT_ENVIRONMENTS = 3
HEARTBEAT_S = 1.0
COMMAND_S = 4 * 3600.0
IMPORT_S = 600.0

WITH_TORCH = ("torchvision", "torchaudio", "torchcodec", "xformers")
"""These are compiled for one build of PyTorch, and so come from its index."""

PIP_SETTINGS = {
    "index-url": "UV_DEFAULT_INDEX",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "find-links": "UV_FIND_LINKS",
    "no-index": "UV_NO_INDEX",
    "trusted-host": "UV_INSECURE_HOST",
    "cert": "SSL_CERT_FILE",
}
"""uv does not read pip's configuration, in which hospitals and rental services name their mirrors."""

PIP_FILES = ("/etc/xdg/pip/pip.conf", "/etc/pip.conf", "~/.pip/pip.conf", "~/.config/pip/pip.conf")
OWN_INDEX = ("UV_DEFAULT_INDEX", "UV_INDEX_URL", "UV_FIND_LINKS", "UV_NO_INDEX")

SHOWN = re.compile(r"\s*(Downloading|Downloaded|Prepared) ")
UNREACHABLE = re.compile("Request failed|Failed to (fetch|download)|error sending request|timeout")
OF_ONE_PACKAGE = re.compile(
    "No solution found|incompatible with the current platform|Failed to parse|wheel is invalid|HTTP status client error"
)

NO_INDEX = "no package index is reachable there"
NOT_OFFERED = "its package index has no wheel of this version"
DIFFERS = "its package index has other files under this name and version"

USE_GPU = "import torch; torch.ones(1, device='cuda').add(1).item()"


class Failure(Exception):
    """Has the fields of a `Failed` report."""


class NoIndex(Exception):
    """A download has failed for lack of a connection."""


def canonical(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def tags_of(distribution: metadata.Distribution) -> list[str]:
    """Return the tags of the wheel from which a package was installed."""
    return sorted(re.findall(r"^Tag: *(\S+)", distribution.read_text("WHEEL") or "", re.MULTILINE))


def record_digest(distribution: metadata.Distribution) -> str:
    """Hash the recorded hashes of a package's files in site-packages. Each install of one wheel has the same."""
    rows = csv.reader((distribution.read_text("RECORD") or "").splitlines())
    own = {tuple(row[:2]) for row in rows if row and not re.match(r"\.\./|[^/]*\.dist-info/|.*\.pyc$", row[0])}
    text = repr([distribution.name.lower(), distribution.version, sorted(own)])
    return hashlib.sha256(text.encode()).hexdigest()[:16] if distribution.read_text("RECORD") else ""


def uv_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return uv's variables for the package indexes that pip would use. uv's own variables come first."""
    parser = configparser.RawConfigParser(strict=False)
    parser.read([*map(os.path.expanduser, PIP_FILES), environment.get("PIP_CONFIG_FILE", "")])
    values = {
        key.replace("_", "-"): value
        for part in ("global", "install")
        if part in parser
        for key, value in parser[part].items()
    }
    settings = {}
    for key, name in PIP_SETTINGS.items():
        words = environment.get(f"PIP_{key.upper().replace('-', '_')}", values.get(key, "")).split()
        if words and name not in environment and not (key == "index-url" and "UV_INDEX_URL" in environment):
            settings[name] = ("," if key == "find-links" else " ").join(words)
    return settings


class Installer:
    """Builds one environment. Call `run` while holding the lock of the folder of software.

    Args:
        show: Gets each line of progress.
    """

    def __init__(self, uv: str, environment: Path, request: Mapping[str, Any], show: Callable[[str], object]) -> None:
        self.process: subprocess.Popen[str] | None = None
        self._uv = uv
        self._environment = environment
        self._python = environment / "bin" / "python"
        self._software = environment.parents[1]
        self._scratch = self._software / "scratch"
        self._request = request
        self._packages: dict[str, dict[str, Any]] = request["packages"]
        self._full_disk = re.compile(request["full_disk"])
        self._show = show
        self._has_index = True
        variables = {**os.environ, **request["variables"]}
        # An index's address may hold a token, and uv's cache would record it.
        cache = self._scratch / "cache" if request["has_secrets"] else self._software / "cache" / "uv"
        folders = {"UV_CACHE_DIR": str(cache), "TMPDIR": str(self._scratch), "CUDA_CACHE_DISABLE": "1"}
        self._variables = {"UV_INDEX_STRATEGY": "unsafe-best-match"} | variables | uv_settings(variables) | folders

    def run(self) -> dict[str, Any]:
        """Return the fields of an `Installed` report. Raises Failure or OSError, and then leaves no environment."""
        complete = _read(self._environment / COMPLETE)
        if complete and self._python.exists():
            return {"missing": complete["missing"]}
        self.remove_scratch()
        self._scratch.mkdir()
        try:
            return self._build()
        except NoIndex:
            return {"lacks_index": True}
        except Failure, OSError:
            shutil.rmtree(self._environment, ignore_errors=True)
            raise
        finally:
            self.remove_scratch()

    def remove_scratch(self) -> None:
        shutil.rmtree(self._scratch, ignore_errors=True)

    def _build(self) -> dict[str, Any]:
        downloaded = _read(self._environment / DOWNLOADED)
        if downloaded.get("attempt") != self._request["attempt"]:
            lacking = self._download()
            downloaded = {"attempt": self._request["attempt"], "lacking": lacking, "has_index": self._has_index}
            _write(self._environment / DOWNLOADED, downloaded)
        self._has_index = downloaded["has_index"]
        missing = downloaded["lacking"]
        sent = [name for name in missing if self._packages[name]["can_be_sent"]]
        if absent := [name for name in sent if not self._wheel_folder(name).is_dir()]:
            return {"wheels": absent}

        self._show("installing the packages from the first machine")
        wheels = {name: str(next(self._wheel_folder(name).glob("*.whl"))) for name in sent}
        unusable = self._install(wheels, "--no-deps", "--reinstall", "--offline")
        missing = {name: reason for name, reason in missing.items() if name not in sent or name in unusable}
        missing = {name: reason for name, reason in missing.items() if not self._packages[name]["is_gpu_library"]}
        if self._has_index:
            with contextlib.suppress(NoIndex):
                self._install({each: each for each in self._request["further"]})
        self._check(missing)
        _write(
            self._environment / COMPLETE,
            {"missing": missing, "wheels": [self._wheel_folder(name).name for name in sent]},
        )
        self._prune()
        return {"missing": missing}

    def _wheel_folder(self, name: str) -> Path:
        return self._software / "wheels" / f"{name}-{self._packages[name]['digest']}"

    # Downloads --------------------------------------------------------------------------------------------------------

    def _download(self) -> dict[str, str]:
        """Create the environment, and install what the indexes have. Return why each other package is lacking."""
        shutil.rmtree(self._environment, ignore_errors=True)  # An interrupted uv may have left half of a package.
        if problem := self._run_uv("venv", "--no-project", "--python", sys.executable, str(self._environment)):
            raise self._failure(problem)
        packages = self._packages
        of_torch = [name for name in packages if name in ("torch", *WITH_TORCH) or packages[name]["is_gpu_library"]]
        lacking = {
            name: each["unpublished"] for name, each in packages.items() if each["unpublished"] and name not in of_torch
        }
        pins = {name: self._pin(name) for name in packages if name not in lacking and name not in of_torch}
        try:
            lacking |= dict.fromkeys(self._install(pins, "--no-deps"), NOT_OFFERED)
        except NoIndex:
            if not self._request["may_lack_index"]:
                raise
            self._has_index = False
            installed = self._installed()
            lacking |= {name: NO_INDEX for name in pins if name not in installed}
        lacking |= dict.fromkeys(self._remove_impostors(), DIFFERS)
        if "torch" in packages:
            lacking |= self._download_torch(of_torch) if self._has_index else dict.fromkeys(of_torch, NO_INDEX)
        return lacking

    def _pin(self, name: str) -> str:
        return f"{name}=={self._packages[name]['version']}"

    def _remove_impostors(self) -> list[str]:
        """Remove what differs from the first machine's wheel, before any of it has run. Return the names.

        A package from a private index may have a namesake on the public one.
        """
        names = []
        for name, distribution in self._installed().items():
            wanted = self._packages[name]
            is_same_wheel = tags_of(distribution) == wanted["tags"] or any(
                tag.endswith("-any") for tag in wanted["tags"]
            )
            if is_same_wheel and wanted["digest"] not in ("", record_digest(distribution)):
                names.append(name)
        if names and (problem := self._run_uv("pip", "uninstall", "--python", str(self._python), *names)):
            raise self._failure(problem)
        return names

    def _download_torch(self, names: Sequence[str]) -> dict[str, str]:
        """Install the first build of PyTorch that computes on this host's GPU. Return what is lacking of `names`."""
        # With "auto", uv picks PyTorch's index by the host's driver. The general index has only one build.
        backends = [["--torch-backend", self._variables.get("UV_TORCH_BACKEND", "auto")], []]
        if any(name in self._variables for name in OWN_INDEX):
            backends.reverse()
        reason = NOT_OFFERED
        problem = ""
        for flags in backends:
            try:
                if self._install({"torch": self._pin("torch")}, *flags):
                    continue
                if not (problem := self._gpu_problem()):
                    pins = {name: self._pin(name) for name in names if name in WITH_TORCH}
                    return dict.fromkeys(self._install(pins, "--no-deps", *flags), NOT_OFFERED)
                self._run_uv("pip", "uninstall", "--python", str(self._python), "torch")
            except NoIndex:
                if not flags and not self._request["may_lack_index"]:
                    raise
                reason = reason if flags else NO_INDEX
        if problem:
            raise self._gpu_failure(problem)
        return dict.fromkeys(names, reason)

    def _install(self, requirements: Mapping[str, str], *flags: str) -> list[str]:
        """Install what can be had, and return the keys of the rest. uv installs all or nothing, so they are halved.

        Raises:
            NoIndex, Failure: The fault does not lie with one package.
        """
        if not requirements:
            return []
        if self._variables.get("UV_NO_INDEX", "").lower() in ("1", "true", "yes", "on"):
            flags = (*dict.fromkeys((*flags, "--no-index")),)
        # Building a package would run its code before it has been compared.
        words = ["pip", "install", "--python", str(self._python), "--no-build", *flags, *requirements.values()]
        problem = self._run_uv(*words)
        if not problem:
            return []
        if not OF_ONE_PACKAGE.search(problem) or self._full_disk.search(problem):
            is_offline = UNREACHABLE.search(problem) and not self._full_disk.search(problem)
            raise NoIndex if is_offline else self._failure(problem)
        items = list(requirements.items())
        if len(items) == 1:
            return list(requirements)
        middle = len(items) // 2
        return [*self._install(dict(items[:middle]), *flags), *self._install(dict(items[middle:]), *flags)]

    def _installed(self) -> dict[str, metadata.Distribution]:
        folders = [str(each) for each in self._environment.glob("lib/*/site-packages")]
        return {canonical(each.name): each for each in metadata.distributions(path=folders)}

    # The outcome ------------------------------------------------------------------------------------------------------

    def _check(self, missing: Mapping[str, str]) -> None:
        """Raise Failure unless paceline and PyTorch work. Other packages matter only if the program imports them."""
        self._show("trying the environment")
        if problem := self._run_python(self._request["check"]):
            required = [name for name in missing if self._packages[name]["is_required"]]
            fix = "give it a package index, as with UV_DEFAULT_INDEX there, or name an environment with --remote-python"
            if required:
                what = f"paceline needs {', '.join(map(self._pin, required[:3]))}, but {missing[required[0]]}"
                raise Failure("VersionError", what, fix)
            raise Failure("VersionError", f"the new environment does not work: {problem}", fix)
        if problem := self._gpu_problem():
            raise self._gpu_failure(problem)

    def _gpu_problem(self) -> str:
        has_gpu = shutil.which("nvidia-smi") and self._run(["nvidia-smi", "-L"], IMPORT_S)[1].startswith("GPU")
        is_wanted = self._variables.get("CUDA_VISIBLE_DEVICES") not in ("", "-1")
        return self._run_python(USE_GPU) if has_gpu and is_wanted and "torch" in self._packages else ""

    def _gpu_failure(self, problem: str) -> Failure:
        what = f"no build of {self._pin('torch')} that this host can get computes on its GPU: {problem}"
        fix = "let it reach download.pytorch.org, update its driver, or install a PyTorch here that its driver supports"
        return Failure("VersionError", what, fix)

    def _failure(self, problem: str) -> Failure:
        if self._full_disk.search(problem):
            return Failure("SaveError", f"the disk of {self._software} is full", self._request["full_disk_fix"])
        said = " ".join(line.strip() for line in problem[max(0, problem.find("error: ")) :].splitlines()[:4])
        return Failure("VersionError", f"uv has failed: {said}", "name an environment with --remote-python PATH")

    def _prune(self) -> None:
        """Remove the environments that were used longest ago, unless a run has them, and wheels that none needs."""
        marks = sorted(self._environment.parent.glob(f"*/{COMPLETE}"), key=os.path.getmtime, reverse=True)
        needed = set()
        for index, mark in enumerate(marks):
            with mark.open("r+") as file:
                if index >= KEPT_ENVIRONMENTS and try_lock(file.fileno()):
                    mark.unlink()
                    shutil.rmtree(mark.parent, ignore_errors=True)
                else:
                    needed.update(json.load(file)["wheels"])
        for folder in self._software.glob("wheels/*"):
            if folder.name not in needed:
                shutil.rmtree(folder, ignore_errors=True)

    # Commands ---------------------------------------------------------------------------------------------------------

    def _run_uv(self, *words: str) -> str:
        """Return its output if it fails, and otherwise ""."""
        code, output = self._run([self._uv, "--color", "never", *words], COMMAND_S)
        return (output or f"exit code {code}") if code else ""

    def _run_python(self, source: str) -> str:
        """Return the last line of its output if it fails, and otherwise ""."""
        code, output = self._run([str(self._python), "-P", "-c", source], IMPORT_S)
        if self._full_disk.search(output):
            raise self._failure(output)
        return (output.strip().rpartition("\n")[2] or f"exit code {code}") if code else ""

    def _run(self, words: Sequence[str], timeout_s: float) -> tuple[int, str]:
        lines = []
        with subprocess.Popen(
            words,
            env=self._variables,
            cwd=self._scratch,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        ) as self.process:
            limit = threading.Timer(timeout_s, self.process.kill)
            limit.start()
            for line in self.process.stdout or ():
                lines.append(line)
                if SHOWN.match(line):
                    self._show(line.strip())
            limit.cancel()
        return self.process.returncode, "".join(lines)


def _read(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes()))
    except FileNotFoundError:
        return {}


def _write(path: Path, content: Mapping[str, Any]) -> None:
    draft = path.with_suffix(".draft")
    draft.write_text(json.dumps(content))
    draft.replace(path)


def try_lock(descriptor: int) -> bool:
    """Lock a file exclusively, and return False if another process has it."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:  # This file system has no locks.
        pass
    return True


class _Session:
    """Sends reports and heartbeats, and ends this process when the first machine closes its standard input."""

    def __init__(self, prefix: str) -> None:
        self.installer: Installer | None = None
        self._prefix = prefix
        self._lock = threading.Lock()
        for target in (self._beat, self._watch_input):
            threading.Thread(target=target, daemon=True).start()

    def report(self, kind: str, **fields: Any) -> None:
        with self._lock, contextlib.suppress(OSError):
            print(f"\n{self._prefix}{json.dumps({'type': kind, **fields})}", flush=True)

    def _beat(self) -> NoReturn:
        while True:
            self.report("Progress")
            time.sleep(HEARTBEAT_S)

    def _watch_input(self) -> NoReturn:
        with contextlib.suppress(OSError):
            os.read(0, 1)
        if self.installer is not None:
            if (process := self.installer.process) is not None:
                process.kill()
                process.wait()
            self.installer.remove_scratch()
        os._exit(1)


@contextlib.contextmanager
def _locked(software: Path, show: Callable[[str], object]) -> Iterator[None]:
    """Hosts may share the disk, and an earlier session may not have noticed that its link was cut."""
    software.mkdir(parents=True, exist_ok=True)
    deadline_s = time.monotonic() + COMMAND_S
    with (software / "lock").open("w") as lock:
        while not try_lock(lock.fileno()):
            if time.monotonic() > deadline_s:
                raise Failure("TimedOut", f"another installation has kept {software} for hours", "end that process")
            show("waiting for another installation")
            time.sleep(HEARTBEAT_S)
        yield


def main(uv: str, environment: str) -> None:
    request = json.loads(sys.stdin.buffer.readline())
    session = _Session(request["report"])

    def show(text: str) -> None:
        session.report("Progress", text=text)

    try:
        with _locked(Path(environment).parents[1], show):
            session.installer = Installer(uv, Path(environment), request, show)
            result = session.installer.run()
            session.installer = None  # The scratch folder is another process's once the lock is released.
        session.report("Installed", **result)
    except Failure as failure:
        session.report("Failed", **dict(zip(("error", "what", "fix"), failure.args, strict=True)))
    except OSError as error:
        what = f"cannot build the environment in {Path(environment).parent}: {error.strerror or error}"
        session.report("Failed", error="SaveError", what=what, fix=request["full_disk_fix"])
    os._exit(0)  # A heartbeat must not hold standard output while Python shuts down.


if __name__ == "__main__":
    main(*sys.argv[1:])
