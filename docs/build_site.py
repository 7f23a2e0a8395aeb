"""Build the manual's site in `build/site/html` with Zensical, and fail on a broken link. `make site` runs this.

The pages link to each other across the repository, and Zensical reads only one folder. They are therefore copied into
one, under their own paths.
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
LIMIT_S = 600
PAGES = ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "benchmarks/README.md", "examples/README.md", "docs/**/*.md")
LINK = re.compile(r"\]\((?!\w+:)([^)\s#]+)")
SETTINGS = {
    "site_name": "paceline",
    "docs_dir": "source",
    "site_dir": "html",
    "theme": {"font": False, "features": ["content.code.copy", "navigation.footer", "search.highlight"]},
    "validation": {"invalid_links": True, "invalid_link_anchors": True},
    # Only what a Git host also renders, so that `$`, `^` and `~` stay text.
    "markdown_extensions": {
        "tables": {},
        "toc": {"permalink": True, "slugify": {"object": "pymdownx.slugs.slugify", "kwds": {"case": "lower"}}},
        "pymdownx.highlight": {},
        "pymdownx.superfences": {"custom_fences": [{"name": "mermaid", "class": "mermaid"}]},
    },
}


def navigation(root: Path) -> list[dict[str, Any]]:
    """Return the menu. The pages of a folder have the order in which the manual's index links to them."""
    linked = dict.fromkeys(LINK.findall((root / "docs/README.md").read_text("utf-8")))

    def folder(name: str) -> list[str]:
        return [f"docs/{page}" for page in linked if page.startswith(f"{name}/")]

    return [
        {"Home": "README.md"},
        {"Tutorial": "docs/tutorial.md"},
        {"Contents": "docs/README.md"},
        {"Guides": folder("guides")},
        {"Examples": "examples/README.md"},
        {"Speed": ["docs/speed.md", {"All benchmarks": "benchmarks/README.md"}]},
        {"Concepts": [*folder("concepts"), "docs/security.md"]},
        {"Reference": folder("reference")},
        {"Changelog": "CHANGELOG.md"},
        {"For contributors": ["CONTRIBUTING.md", "docs/architecture.md", *folder("design")]},
    ]


def build(root: Path, target: Path) -> int:
    """Replace the folder `target` with the site of the repository at `root`. Return Zensical's exit code."""
    shutil.rmtree(target, ignore_errors=True)
    for page in (page for pattern in PAGES for page in root.glob(pattern)):
        prose = re.sub(r"(?ms)^```.*?^```", "", page.read_text("utf-8"))
        for link in page.name, *LINK.findall(prose):
            if not (file := (page.parent / link).resolve()).is_file():
                raise SystemExit(f"{page.relative_to(root)} links to {link}, which is not a file. Correct the link.")
            copy = target / "source" / file.relative_to(root)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, copy)
    (target / "mkdocs.yml").write_text(json.dumps(SETTINGS | {"nav": navigation(root)}))
    return subprocess.call([sys.executable, "-m", "zensical", "build", "--strict"], cwd=target, timeout=LIMIT_S)


if __name__ == "__main__":
    sys.exit(build(ROOT, ROOT / "build" / "site"))
