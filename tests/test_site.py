"""`make site` builds the real manual. These tests build a tiny one, to show that a broken link stops it."""

import pytest

from docs import build_site


@pytest.fixture
def build(tmp_path, monkeypatch):
    def with_link(link):
        (tmp_path / "CHANGELOG.md").write_text("# Page\n\n## Use `--flag`\n\nStragglers wait.\n")
        (tmp_path / "README.md").write_text(f"# Home\n\n[A link]({link})\n")
        return build_site.build(tmp_path, tmp_path / "site")

    monkeypatch.setattr(build_site, "navigation", lambda _: ["README.md", "CHANGELOG.md"])
    return with_link


def test_the_site_has_a_search_index_and_the_anchors_of_a_git_host(build, tmp_path):
    assert build("CHANGELOG.md#use---flag") == 0
    assert "Stragglers wait." in (tmp_path / "site/html/search.json").read_text()


def test_a_missing_anchor_fails_the_build(build):
    assert build("CHANGELOG.md#gone") != 0


def test_a_missing_file_fails_the_build(build):
    with pytest.raises(SystemExit, match=r"README\.md links to gone\.md"):
        build("gone.md")


def test_the_menu_has_every_page():
    menu, root = str(build_site.navigation(build_site.ROOT)), build_site.ROOT
    pages = [str(page.relative_to(root)) for pattern in build_site.PAGES for page in root.glob(pattern)]
    assert [page for page in pages if repr(page) not in menu] == []
