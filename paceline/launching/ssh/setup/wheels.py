"""Pack an installed package as a wheel, for a host that cannot download it."""

import base64
import csv
import hashlib
import io
import os
import re
import sysconfig
import zipfile
from collections.abc import Iterator
from pathlib import Path

from paceline.launching.project import gitignore, rules
from paceline.launching.ssh.setup.installer import tags_of
from paceline.launching.ssh.setup.packages import CODE, Package
from paceline.utils.log import notice

PURE = "py3-none-any"
READ_BYTES = 1 << 20

WRITTEN_AT_INSTALL = ("RECORD", "INSTALLER", "REQUESTED", "direct_url.json", "uv_cache.json", "uv_build.json")
"""These files of the metadata describe this machine. A recorded URL may hold a password."""

BARE_PACELINE = {
    "METADATA": "Metadata-Version: 2.1\nName: paceline\nVersion: {version}\n",
    "entry_points.txt": "[console_scripts]\npaceline = paceline.cli:main\n",
}


def tags(package: Package) -> list[str]:
    """Return the tags of its wheel, such as "py3-none-any". Without any, it cannot be packed."""
    if not package.sources:
        return tags_of(package.distribution) if package.distribution and package.digest else []
    return [f"py3-none-{re.sub(r'[-.]', '_', sysconfig.get_platform())}" if package.is_compiled else PURE]


def size_bytes(package: Package) -> int:
    """Return about how large its wheel is."""
    if package.sources and not package.is_in_project:
        return sum(path.stat().st_size for _, path in package.source_files())
    return sum(int(row[2] or 0) for row in _record(package) if len(row) > 2)


def pack(package: Package, folder: Path) -> Path:
    """Write the wheel into `folder`, and return its path. It is not compressed, because the transfer is."""
    version = package.distribution.version if package.distribution else package.version
    stem = f"{package.name.replace('-', '_')}-{version}"
    own_tags = tags(package)
    parts = zip(*(tag.split("-") for tag in own_tags), strict=True)
    wheel = folder / f"{stem}-{'-'.join('.'.join(sorted(set(part))) for part in parts)}.whl"
    lines = ["Wheel-Version: 1.0", "Root-Is-Purelib: true", *(f"Tag: {tag}" for tag in own_tags), ""]
    rows = [(f"{stem}.dist-info/RECORD", "", "")]
    with zipfile.ZipFile(wheel, "w", strict_timestamps=False) as archive:
        rows.append(_add(archive, f"{stem}.dist-info/WHEEL", "\n".join(lines).encode()))
        rows += (_add(archive, name, content) for name, content in _contents(package, stem))
        record = io.StringIO()
        csv.writer(record, lineterminator="\n").writerows(rows)
        archive.writestr(rows[0][0], record.getvalue())
    return wheel


def _add(archive: zipfile.ZipFile, name: str, content: Path | bytes) -> tuple[str, str, str]:
    """Add a file, and return its row of RECORD."""
    entry = zipfile.ZipInfo(name)
    is_program = ".data/scripts/" in name or (isinstance(content, Path) and os.access(content, os.X_OK))
    entry.external_attr = (0o100755 if is_program else 0o100644) << 16
    entry.file_size = len(content) if isinstance(content, bytes) else content.stat().st_size
    digest = hashlib.sha256()
    with (
        io.BytesIO(content) if isinstance(content, bytes) else content.open("rb") as file,
        archive.open(entry, "w") as to,
    ):
        while data := file.read(READ_BYTES):
            digest.update(data)
            to.write(data)
    return name, f"sha256={base64.urlsafe_b64encode(digest.digest()).decode().rstrip('=')}", str(entry.file_size)


def _contents(package: Package, stem: str) -> Iterator[tuple[str, Path | bytes]]:
    if not package.is_in_project:
        yield from _shareable_sources(package)
    distribution = package.distribution
    if distribution is None:
        for name, text in BARE_PACELINE.items():
            yield f"{stem}.dist-info/{name}", text.format(version=package.version).encode()
        return
    commands = {entry.name for entry in distribution.entry_points if entry.group.endswith("_scripts")}
    for name in dict.fromkeys(row[0] for row in _record(package)):
        path = Path(os.path.abspath(str(distribution.locate_file(name))))
        top, _, rest = name.partition("/")
        if name.endswith(".pyc") or not path.is_file():
            continue
        if top.endswith(".dist-info"):
            if rest not in (*WRITTEN_AT_INSTALL, "WHEEL"):
                yield f"{stem}.dist-info/{rest}", path
        elif top != "..":
            if not package.sources:  # The files of an editable install only point to this machine's source.
                yield name, path
        elif path.parent.name != "bin":
            yield f"{stem}.data/data/{name.lstrip('./')}", path
        elif path.name not in commands:  # The installer writes those.
            yield f"{stem}.data/scripts/{path.name}", re.sub(rb"\A#![^\n]*python[^\n]*", b"#!python", path.read_bytes())


def _shareable_sources(package: Package) -> Iterator[tuple[str, Path]]:
    """As in a project, files with a token stay here, and so does what git ignores, unless it is code."""
    files = dict(package.source_files())
    ignored: set[Path] = set()
    for source in package.sources:
        others = [path for path in files.values() if path.is_relative_to(source) and not path.name.endswith(CODE)]
        if others and not {"site-packages", "dist-packages"} & set(source.parts):
            ignored |= gitignore.rules_above(source).inside(source).ignored(others)
    for name, path in files.items():
        if path in ignored:
            continue
        if rules.holds_secret(path.read_bytes()):
            notice(f"{rules.printable(str(path))} stays here, because it has a key or a token")
        else:
            yield name, path


def _record(package: Package) -> list[list[str]]:
    text = package.distribution.read_text("RECORD") if package.distribution else ""
    return list(filter(None, csv.reader((text or "").splitlines())))
