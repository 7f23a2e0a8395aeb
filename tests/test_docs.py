"""Check the manual's links, anchors and paths."""

import re
from pathlib import Path

import pytest

import paceline

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
PAGES = sorted([*ROOT.glob("*.md"), ROOT / "benchmarks/README.md", ROOT / "examples/README.md", *DOCS.rglob("*.md")])
SOURCE_FOLDERS = ("paceline", "tests", "benchmarks", "examples", "docs")
CREATED_BY_THE_READER = {"paceline/policies/partial.py", "paceline/workers/KIND/worker.py"}

each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def prose(page: Path) -> str:
    return re.sub(r"^```.*?^```", "", page.read_text("utf-8"), flags=re.MULTILINE | re.DOTALL)


def links(page: Path) -> list[str]:
    return re.findall(r"\]\((?!\w+:)([^)\s]+)\)", prose(page))


def exists(target: str, page: Path) -> bool:
    """Return whether a link from `page` leads to a file and, if it has an anchor, to a heading there."""
    name, _, anchor = target.partition("#")
    path = page.parent / name if name else page
    if not (anchor and path.exists()):
        return path.exists()
    headings = re.findall(r"^#+ (.+)", prose(path), re.MULTILINE)
    return anchor in {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@each_page
def test_links_and_anchors_exist(page: Path) -> None:
    assert [target for target in links(page) if not exists(target, page)] == []


@each_page
def test_source_paths_exist(page: Path) -> None:
    """A path starts at the repository's root or, in inline code, at one of paceline's packages."""
    text = re.sub(r"examples/s\b|`run/\w+`", "", page.read_text("utf-8"))  # a unit and a tracker's tags, not paths
    packages = "|".join(path.parent.name for path in ROOT.glob("paceline/*/__init__.py"))
    paths = set(re.findall(rf"(?<![\w/.])(?:{'|'.join(SOURCE_FOLDERS)})/[\w./-]*\w", text))
    paths |= {f"paceline/{path}" for path in re.findall(rf"`((?:{packages})/[\w./]*)`", text)}
    assert {path for path in paths if not (ROOT / path).exists()} - CREATED_BY_THE_READER == set()


def test_docs_paths_in_the_source_exist() -> None:
    files = [
        path for folder in SOURCE_FOLDERS for kind in ("py", "toml") for path in ROOT.glob(f"{folder}/**/*.{kind}")
    ]
    missing = [
        (path, target)
        for path in [*files, ROOT / "Makefile", ROOT / "pyproject.toml"]
        for target in re.findall(r"(?<![\w/.])docs/[\w./#-]*\w", path.read_text("utf-8"))
        if not exists(target, ROOT / "README.md")
    ]
    assert missing == []


def test_the_index_lists_every_page() -> None:
    index = DOCS / "README.md"
    assert set(DOCS.rglob("*.md")) - {DOCS / target for target in links(index)} == {index}


def test_the_changelog_and_the_manual_name_this_version() -> None:
    assert re.findall(r"^## (\d\S*)", prose(ROOT / "CHANGELOG.md"), re.MULTILINE)[0] == paceline.__version__
    assert f"paceline-{paceline.__version__}-py3-none-any.whl" in (DOCS / "reference/versions.md").read_text("utf-8")


def test_the_documented_synonyms_are_accepted() -> None:
    rows = re.findall(r"^\| `(\w+)` \| `(\S+)` \| (.+) \|$", prose(DOCS / "reference/input.md"), re.MULTILINE)
    assert rows
    for key, value, synonyms in rows:
        for synonym in re.findall("`(.+?)`", synonyms):
            assert paceline.Job(**{key: synonym}) == paceline.Job(**{key: value})
