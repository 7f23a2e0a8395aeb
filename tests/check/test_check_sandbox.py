"""The sandbox of `paceline check` lets a program write, and leaves the user's files as they were."""

import contextlib
import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from paceline.check import kept_files
from paceline.check.sandbox import sandbox_folder

PRELUDE = """
import os, shutil, sqlite3, sys, tempfile
from pathlib import Path
from paceline.check.sandbox import Sandbox

Sandbox(sys.argv[1], []).install(lambda name, patch: name in sys.modules and patch(sys.modules[name]))
"""

PROGRAMS = {
    "write": "Path('log').write_text('new'); assert Path('log').read_text() == 'new'",
    "append": "open('log', 'a').write('+'); assert open('log').read() == 'old+'",
    "update": "open('log', 'r+').write('O'); assert open('log').read() == 'Old'",
    "descriptor": "os.write(os.open('log', os.O_WRONLY | os.O_TRUNC), b'x'); assert open('log').read() == 'x'",
    "truncate": "os.truncate('log', 1); Path('log').touch(); os.chmod('log', 0o400); assert open('log').read() == 'o'",
    "through a link": "Path('link').write_text('new'); os.remove('link'); os.symlink('out', 'link')",
    "empty file": "sqlite3.connect('empty').execute('create table t (a)')",
    "keywords": "sqlite3.connect(database='empty').execute('create table t (a)'); os.truncate(path='log', length=1)",
    "hard link": "os.link('log', 'latest'); Path('latest').write_text('new')",
    "stored function": "type('Cleaner', (), {'remove': os.remove})().remove('log'); assert 'log' not in os.listdir()",
    "shell and Python": "os.system('rm log'); Path('log').write_text('new')",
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


@pytest.fixture
def project(tmp_path, monkeypatch):
    project = tmp_path / "project"
    (project / "out/checkpoint-1").mkdir(parents=True)
    for file, text in {"log": "old", "empty": "", "out/checkpoint-1/model": "trained"}.items():
        (project / file).write_text(text)
        os.utime(project / file, (1, 1))
    (project / "link").symlink_to("log")
    monkeypatch.chdir(project)
    return project


def run_in_sandbox(project, program):
    kept = kept_files.KeptFiles()
    with contextlib.closing(kept), sandbox_folder(project.parent / "sandbox", kept) as folder:
        subprocess.run([sys.executable, "-c", PRELUDE + textwrap.dedent(program), folder], check=True, timeout=60)


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_sees_its_writes_and_the_user_does_not(project, name):
    before = contents(project)
    run_in_sandbox(project, PROGRAMS[name])
    assert contents(project) == before


def test_a_file_that_is_too_large_to_copy_comes_back_too(project, monkeypatch):
    monkeypatch.setattr(kept_files, "MAX_COPIED_BYTES", 0)
    before = contents(project)
    run_in_sandbox(project, PROGRAMS["shell"])
    assert contents(project) == before


@pytest.mark.parametrize(
    ("line", "room"), [("echo new > log", 100), ("echo new > draft; mv draft log", 0), ("rm log; echo new > log", 0)]
)
def test_what_a_shell_command_overwrites_is_saved(project, monkeypatch, capsys, line, room):
    monkeypatch.setattr(kept_files, "MAX_COPIED_BYTES", room)
    run_in_sandbox(project, f"os.system({line!r})")
    assert {path.name: path.read_text() for path in project.glob("log*")} == {
        "log": "new\n",
        "log.before-check-1": "old",
    }
    assert "its earlier content is in log.before-check-1" in capsys.readouterr().err


def test_a_log_of_another_program_goes_on(project, capsys):
    run_in_sandbox(project, "os.system('echo new >> log')")
    assert {path.name: path.read_text() for path in project.glob("log*")} == {"log": "oldnew\n"}
    assert not capsys.readouterr().err


def test_a_file_that_cannot_come_back_stays_in_its_backup(project, capsys):
    run_in_sandbox(project, "os.system('rm -r out; touch out')")
    backup = Path(capsys.readouterr().err.split()[-1])
    assert backup.read_text() == "trained"
    shutil.rmtree(backup.parent)
