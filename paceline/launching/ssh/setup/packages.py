"""List the packages of this Python environment, and compare them with those of another machine."""

import dataclasses
import functools
import importlib.util
import json
import os
import re
import shutil
import sys
import sysconfig
from collections.abc import Iterator, Mapping
from importlib import metadata
from pathlib import Path

import xxhash

import paceline
from paceline.launching.project import gitignore, rules
from paceline.launching.ssh.setup.installer import canonical, record_digest

PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}{'t' * bool(sysconfig.get_config_var('Py_GIL_DISABLED'))}"
"""This interpreter's version, as uv writes it. Its patch number changes no result."""

GPU_LIBRARY = re.compile(
    r"nvidia-(?!ml-py|modelopt|dali).*|cuda-(toolkit|bindings|pathfinder)|(pytorch-)?triton(-rocm|-xpu)?"
)

IN_PROJECT = "project"

CODE = (".py", ".pyi", ".so", ".dylib")


@dataclasses.dataclass(frozen=True)
class Package:
    """An installed package.

    Attributes:
        version: It has no suffix of a build, such as +cpu.
        distribution: Its metadata. A paceline that is only on PYTHONPATH has none.
        is_from_source: Whether it came from a folder, a file or a repository. An index's namesake is a stranger's.
        sources: For an editable install, the packages and modules that it provides.
        is_in_project: Whether those travel with the project.
    """

    name: str
    version: str
    distribution: metadata.Distribution | None
    is_from_source: bool = False
    sources: tuple[Path, ...] = ()
    is_in_project: bool = False

    @functools.cached_property
    def digest(self) -> str:
        """A hash of its files, or "" if those are not recorded."""
        if not self.sources:
            return record_digest(self.distribution) if self.distribution else ""
        digest = xxhash.xxh3_64()
        if self.is_in_project and self.distribution:
            digest.update(repr([self.version, self.distribution.read_text("entry_points.txt")]).encode())
        for name, path in () if self.is_in_project else self.source_files():
            digest.update(os.fsencode(name) + xxhash.xxh3_64_digest(path.read_bytes()))
        return digest.hexdigest()

    @property
    def is_compiled(self) -> bool:
        """Whether its `sources` have machine code."""
        return any(name.endswith((".so", ".dylib")) for name, _ in self.source_files())

    def source_files(self) -> Iterator[tuple[str, Path]]:
        """Yield the files of its `sources`, each with its path in site-packages. Keys and large data stay here."""
        for source in self.sources:
            paths = [source] if source.is_file() else sorted(_files_below(source))
            for path in paths:
                name = path.relative_to(source.parent).as_posix()
                if name.endswith(CODE) or not (rules.path_problem(name) or path.stat().st_size > rules.MAX_FILE_BYTES):
                    yield name, path


def _files_below(folder: Path) -> Iterator[Path]:
    for parent, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if name != "__pycache__" and not name.startswith(".")]
        yield from filter(Path.is_file, (Path(parent, name) for name in names))


class Inventory:
    """The packages that a program here can import.

    Args:
        project: The folder that the hosts get.

    Attributes:
        packages: By their canonical names.
        gpu_libraries: The names of those that have come with this build of PyTorch. Another build brings its own.
        wanted: What a host's environment must have: each other name, with its version or the digest of its source.
        identity: A hash of `wanted`, which names the environment that paceline builds.
    """

    def __init__(self, project: Path | None = None) -> None:
        self.packages = {"paceline": _paceline()}
        for distribution in metadata.distributions():
            if (package := _package(distribution)) is not None and package.name not in self.packages:
                is_in_project = project is not None and _travels_with(project, package)
                self.packages[package.name] = dataclasses.replace(package, is_in_project=is_in_project)
        torch = self.packages.get("torch")
        required = (torch.distribution.requires if torch and torch.distribution else None) or ()
        is_gpu_build = any(map(GPU_LIBRARY.match, required))
        self.gpu_libraries = {name for name in self.packages if is_gpu_build and GPU_LIBRARY.fullmatch(name)}

        self.wanted = {"python": PYTHON}
        for name in sorted(self.packages.keys() - self.gpu_libraries):
            package = self.packages[name]
            origin = IN_PROJECT if package.is_in_project else "source"
            self.wanted[name] = f"{origin} {package.digest}" if package.is_from_source else package.version
        self.identity = xxhash.xxh32_hexdigest(json.dumps(self.wanted).encode())

    def project_folders(self) -> list[str]:
        """Return the folders of the project from which editable installs are imported, as relative paths."""
        sources = (source for package in self.packages.values() if package.is_in_project for source in package.sources)
        folders = (source.parent for source in sources)
        return sorted({os.path.relpath(folder) for folder in folders})


def first_difference(wanted: Mapping[str, str]) -> str:
    """Return how this environment differs from another's `Inventory.wanted`, or "". Further packages do not count."""
    if not wanted:
        return ""
    inventory = Inventory()
    for name, version in wanted.items():
        if name not in inventory.wanted:
            return f"no {name}"
        if inventory.wanted[name] != version and not version.startswith(IN_PROJECT):
            return f"another {name}"
    has_cpu_build = "torch" in inventory.packages and metadata.version("torch").endswith("+cpu")
    return "a PyTorch that cannot use the GPU" if has_cpu_build and shutil.which("nvidia-smi") else ""


def _travels_with(project: Path, package: Package) -> bool:
    """Return whether the project's copy will have all of an editable install. A clone may lie in an ignored folder."""
    if not package.sources or not all(each.is_relative_to(project) for each in package.sources) or package.is_compiled:
        return False
    for source in package.sources:
        ignore_rules = gitignore.rules_above(project)
        folder = project
        for name in source.relative_to(project).parts:
            ignore_rules = ignore_rules.inside(folder)
            folder /= name
            if name.startswith(".") or (folder / "pyvenv.cfg").exists() or ignore_rules.ignored([folder]):
                return False
    return True


def _paceline() -> Package:
    """Describe the code that is running, however it was installed."""
    distribution = next(iter(metadata.distributions(name="paceline")), None)
    source = Path(paceline.__file__).resolve().parent
    version = distribution.version if distribution else paceline.__version__
    return Package("paceline", version, distribution, is_from_source=True, sources=(source,))


def _package(distribution: metadata.Distribution) -> Package | None:
    text = distribution.read_text("METADATA") or distribution.read_text("PKG-INFO") or ""
    # Parsing all headers of all packages would delay each start.
    name, version = (re.search(rf"^{key}: *(\S+)", text, re.MULTILINE) for key in ("Name", "Version"))
    if name is None or version is None or _is_leftover_of_build(distribution):
        return None
    is_conda = (distribution.read_text("INSTALLER") or "").strip() == "conda"  # It records the folder of its build.
    origin = {} if is_conda else json.loads(distribution.read_text("direct_url.json") or "{}")
    is_editable = origin.get("dir_info", {}).get("editable", False)
    sources = tuple(_sources(distribution, canonical(name[1]))) if is_editable else ()
    return Package(canonical(name[1]), version[1].partition("+")[0], distribution, bool(origin), sources)


def _is_leftover_of_build(distribution: metadata.Distribution) -> bool:
    """setuptools leaves metadata beside the source, which counts as installed if that folder is on `sys.path`."""
    folder = Path(str(distribution.locate_file("")))
    return folder.name not in ("site-packages", "dist-packages") and not distribution.read_text("WHEEL")


def _sources(distribution: metadata.Distribution, name: str) -> Iterator[Path]:
    """Yield what an editable install provides. Most only add a folder to `sys.path`, which may have tests and data."""
    modules = (distribution.read_text("top_level.txt") or "").split()
    if not modules and importlib.util.find_spec(name.replace("-", "_")):
        modules = [name.replace("-", "_")]
    if not modules:
        files = (file for file in distribution.files or () if file.suffix == ".pth")
        folders = [Path(line) for file in files for line in file.read_text().splitlines() if os.path.isdir(line)]
        modules = [path.parent.name for folder in folders for path in sorted(folder.glob("*/__init__.py"))]
    for module in filter(str.isidentifier, modules):
        if (spec := importlib.util.find_spec(module)) is not None:
            locations = spec.submodule_search_locations or filter(None, [spec.origin])
            yield from (Path(each).resolve() for each in locations if os.path.exists(each))
