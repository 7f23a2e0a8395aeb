import os
from unittest import mock

import pytest

from paceline.utils.log import notice


@pytest.fixture
def project(tmp_path, monkeypatch):
    """The working directory: a project with one script, whose user has no ignore rules of their own."""
    (root := tmp_path.resolve() / "server").mkdir()
    (root / "train.py").write_text("from tests.scripts.left_running import train\n")
    monkeypatch.chdir(root)
    notice.cache_clear()
    with mock.patch.dict(os.environ, XDG_CONFIG_HOME=str(tmp_path / "config")):
        yield root
