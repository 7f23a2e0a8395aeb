"""The sandbox of `paceline check` lets a program write, and leaves the user's files as they were."""

import subprocess
import sys
import textwrap

import pytest

from paceline.check.sandbox import sandbox_folder

PRELUDE = """
import os, shutil, sqlite3, sys, tempfile
from pathlib import Path
from paceline.check.sandbox import Sandbox

sandbox = Sandbox(sys.argv[1], [])
sandbox.install()
sandbox.patch_library("sqlite3")
"""

PROGRAMS = {
    "write": "Path('log').write_text('new'); assert Path('log').read_text() == 'new'",
    "append": "open('log', 'a').write('+'); assert open('log').read() == 'old+'",
    "update": "open('log', 'r+').write('O'); assert open('log').read() == 'Old'",
    "descriptor": "os.write(os.open('log', os.O_WRONLY | os.O_TRUNC), b'x'); assert open('log').read() == 'x'",
    "truncate": "os.truncate('log', 1); Path('log').touch(); os.chmod('log', 0o400); assert open('log').read() == 'o'",
    "through a link": "Path('link').write_text('new'); os.remove('link'); os.symlink('out', 'link')",
    "empty file": "sqlite3.connect('empty').execute('create table t (a)')",
    "remove": "os.remove('log'); assert not os.path.exists('log'); open('log', 'x').close()",
    "shell": "os.system('rm -r out link log'); os.remove('empty', dir_fd=os.open('.', os.O_RDONLY))",
    "start afresh": """
        shutil.rmtree('out')
        assert 'out' not in os.listdir()
        os.makedirs('out/checkpoint-1')
        assert not list(Path('out/checkpoint-1').iterdir()) + list(os.scandir('out/checkpoint-1'))
        Path('out/checkpoint-1/model').write_text('new')
        """,
    "replace": """
        with tempfile.NamedTemporaryFile('w', dir='.', delete=False) as file:
            file.write('new')
        os.replace(file.name, 'log')
        assert open('log').read() == 'new'
        """,
    "move away": """
        shutil.move('out', 'backup')
        assert open('backup/checkpoint-1/model').read() == 'trained' and not os.path.exists('out')
        shutil.rmtree('backup')
        """,
    "move into place": """
        os.makedirs('draft/checkpoint-1')
        Path('draft/checkpoint-1/model').write_text('new')
        shutil.rmtree('out')
        os.rename('draft', 'out')
        assert open('out/checkpoint-1/model').read() == 'new'
        """,
    "new files": "shutil.copytree('out', 'a/b'); shutil.copy2('log', 'out'); os.system('touch a/native')",
}


def contents(folder):
    files = (path for path in folder.rglob("*"))
    return {path: path.is_file() and (path.read_text(), path.stat().st_mtime_ns, path.stat().st_mode) for path in files}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_sees_its_writes_and_the_user_does_not(tmp_path, name, monkeypatch):
    project = tmp_path / "project"
    (project / "out/checkpoint-1").mkdir(parents=True)
    for file, text in {"log": "old", "empty": "", "out/checkpoint-1/model": "trained"}.items():
        (project / file).write_text(text)
    (project / "link").symlink_to("log")
    monkeypatch.chdir(project)
    before = contents(project)
    with sandbox_folder(tmp_path / "sandbox") as folder:
        source = PRELUDE + textwrap.dedent(PROGRAMS[name])
        subprocess.run([sys.executable, "-c", source, folder], cwd=project, check=True, timeout=60)
    assert contents(project) == before
