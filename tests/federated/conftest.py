import pytest

from paceline.utils.log import notice


@pytest.fixture
def fresh(tmp_path, monkeypatch):
    """Work in an empty folder, and show the notices that earlier tests have already caused."""
    monkeypatch.chdir(tmp_path)
    notice.cache_clear()
