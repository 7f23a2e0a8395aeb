"""Verify a listed script's hashes, and run exactly the bytes that were verified."""

import logging
import os
import sys
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType

from paceline.errors import JobError
from paceline.federated.deployment.site_file import ListedScript
from paceline.federated.site.script_hash import content_hash
from paceline.launching.script import loading

logger = logging.getLogger(__name__)


def verify(script: ListedScript) -> dict[Path, bytes]:
    """Return the content of a script's Python files. Raises JobError if any of its files has another hash."""
    sources = {}
    for path, listed in script.hashes.items():
        try:
            content = path.read_bytes()
        except OSError as error:
            what = f"cannot read {path} of the script {script.name!r}: {error.strerror}"
            raise JobError(what, "give a path relative to the site file") from None
        actual = content_hash(content)
        if actual != listed.strip().lower():
            problem = f"does not have the listed hash {listed}" if listed else "has no listed hash"
            fix = f'review the file, and approve it with its sha256, "{actual}"'
            raise JobError(f"{path} of the script {script.name!r} {problem}", fix)
        if path == script.file or path.suffix == ".py":
            sources[path] = content
    return sources


def load(script: ListedScript, sources: dict[Path, bytes]) -> loading.TrainFunction:
    """Make a verified script this process's main module for good, and return its train function."""
    before = set(sys.modules)
    folder = script.file.parent
    sys.path.insert(0, str(folder))
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _VerifiedFinder(sources))
    sys.argv = [str(script.file), *script.argv]
    loading.run_as_main(loading.Script(path=str(script.file)), sources[script.file])
    function = loading.load(loading.Script(loading.SCRIPT_MODULE, script.function))
    for name in sorted(sys.modules.keys() - before):
        top = name.partition(".")[0]
        file = str(getattr(sys.modules[name], "__dict__", {}).get("__file__"))
        is_beside = Path(file).is_relative_to(folder / top) or Path(file).parent == folder
        if is_beside and Path(os.path.realpath(file)) not in sources:
            logger.warning("%s was imported without a hash; add it to the `files` of scripts.%s", file, script.name)
    return function


class _VerifiedFinder(MetaPathFinder):
    """Imports a listed file from its verified bytes, and never from the disk or a bytecode cache."""

    def __init__(self, sources: dict[Path, bytes]) -> None:
        self._sources = sources

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target)
        if spec and spec.origin and (source := self._sources.get(Path(os.path.realpath(spec.origin)))) is not None:
            spec.loader = _VerifiedLoader(name, spec.origin, source)
        return spec


class _VerifiedLoader(SourceFileLoader):
    def __init__(self, name: str, path: str, source: bytes) -> None:
        super().__init__(name, path)
        self._source = source

    def get_code(self, name: str) -> CodeType:
        return compile(self._source, self.path, "exec", dont_inherit=True)
