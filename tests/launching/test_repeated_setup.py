"""A program's first lines run again without harm. Each start here is a real process, which only pretends to train."""

import json
import os
import subprocess
import sys
import textwrap

import pytest

from paceline.errors import ScriptError
from paceline.job import Job
from paceline.launching.program import channel
from paceline.launching.program.copies import prepared_environment
from paceline.launching.program.files import hiding
from paceline.launching.program.files.supervised import ProgramFiles

HEAD = """
import json, os, pathlib, shutil, subprocess, sys
from paceline.launching.program.files.file_calls import current as files
saved, killed_at = json.loads(sys.argv[1])

def epochs():
    \"\"\"Save a checkpoint before epoch 2, and continue from it if there is one.\"\"\"
    if saved:
        files.load_state_dict(saved)
    files.on_joining()
    files.on_loop()
    files.begin_training(continues=bool(saved))
    os.system("sleep 0.02")  # File times are coarse.
    for epoch in range(2 if saved else 0, 5):
        if epoch == 2:
            print(json.dumps(files.state_dict()), flush=True)
        if epoch == killed_at:
            os._exit(0)
        yield epoch
"""
WRITE_RESULTS = """
for epoch in epochs():
    if epoch < 2:
        pathlib.Path("out/best.pt").write_text(f"epoch {epoch}")
    os.mkdir(f"out/epoch-{epoch}")
    if epoch:
        shutil.rmtree(f"out/epoch-{epoch - 1}")
    print(epoch, file=history)
    with open("out/log.txt", "a") as log:
        print(epoch, file=log)
"""
OPEN = "history = open('out/history.csv', 'w'); print('epoch', file=history)"
FIRST_LINES = {
    "rmtree": f"shutil.rmtree('out'); os.makedirs('out'); {OPEN}",
    "shell": f"subprocess.run('rm -rf out; mkdir out', shell=True); {OPEN}",
    "remove": f"os.remove('out/old.txt'); [each.unlink() for each in pathlib.Path('out').glob('*.*')]; {OPEN}",
    "new folder": "os.makedirs('new'); history = open('new/history.csv', 'x')",
    "rename": f"shutil.rmtree('bak', ignore_errors=True); os.rename('out', 'bak'); os.mkdir('out'); {OPEN}",
    "temporary folder": f"import tempfile; tempfile.tempdir = None; tempfile.gettempdir(); {OPEN}",
    "append": "history = open('out/history.csv', 'a'); print('epoch', file=history)",
    "placeholder": f"pathlib.Path('out/best.pt').write_text('untrained'); {OPEN}",
}


class Project:
    """A folder with a script, and the supervisor of its copies."""

    def __init__(self, folder, monkeypatch, text):
        self.folder, self._starts = folder / "project", 0
        for each in ("project/out", "project/runs/r", "private"):
            (folder / each).mkdir(parents=True)
        (self.folder / "out/old.txt").write_text("of an earlier run")
        (self.folder / "train.py").write_text(HEAD + textwrap.dedent(text))
        monkeypatch.chdir(self.folder)
        self.supervise()

    def supervise(self, **settings):
        job = Job(command=["python", "train.py"], workers=1, **settings)
        self.files = ProgramFiles(job, self.folder.parent / "private", self.folder / "runs/r", True, [])

    def spawn(self, saved=None, killed_at=None, index=0):
        self._starts += 1
        (link := self.folder.parent / "private" / str(self._starts)).mkdir()
        self.files.before_start(index, link)
        self.files.place(index).write(link)
        self.link = link
        variables = prepared_environment() | {channel.FOLDER: str(link), channel.SEED: "0"}
        words = [sys.executable, "train.py", json.dumps([saved, killed_at])]
        return subprocess.Popen(words, env=variables, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def start(self, *args, code=0, **keywords):
        """Run the script, and return the last line that it has printed, as JSON."""
        with self.spawn(*args, **keywords) as process:
            lines = process.communicate(timeout=120)[0].splitlines()
        assert process.returncode == code
        return json.loads(lines[-1]) if lines else None

    def contents(self):
        paths = (path.relative_to(self.folder) for path in self.folder.rglob("*"))
        own = [path for path in paths if not {"runs", "__pycache__"} & set(path.parts)]
        return {str(path): (self.folder / path).is_file() and (self.folder / path).read_text() for path in own}


@pytest.mark.parametrize("name", FIRST_LINES)
def test_the_files_end_as_an_uninterrupted_run_leaves_them(tmp_path, monkeypatch, name):
    whole = Project(tmp_path / "whole", monkeypatch, FIRST_LINES[name] + WRITE_RESULTS)
    whole.start()
    killed = Project(tmp_path / "killed", monkeypatch, FIRST_LINES[name] + WRITE_RESULTS)
    saved = killed.start(killed_at=4)
    killed.start(saved, killed_at=3)
    killed.start(saved)
    assert killed.contents() == whole.contents()


def test_a_start_from_the_beginning_repeats_no_line_of_a_log(tmp_path, monkeypatch):
    project = Project(tmp_path, monkeypatch, FIRST_LINES["append"] + WRITE_RESULTS)
    project.start(killed_at=2)
    project.start()
    assert project.contents()["out/history.csv"].split() == ["epoch", *"01234"]
    assert project.contents()["out/log.txt"].split() == [*"01234"]


def test_the_lines_of_another_run_stay_in_a_shared_log(tmp_path, monkeypatch):
    project = Project(tmp_path, monkeypatch, FIRST_LINES["append"] + WRITE_RESULTS)
    saved = project.start(killed_at=4)
    with open("out/log.txt", "a") as log:
        print("other", file=log)
    project.start(saved)
    assert "other" in project.contents()["out/log.txt"]


def test_a_start_that_fails_in_its_setup_leaves_the_files(tmp_path, monkeypatch):
    project = Project(tmp_path, monkeypatch, FIRST_LINES["shell"] + "\nassert not saved" + WRITE_RESULTS)
    saved = project.start(killed_at=4)
    before = project.contents()
    project.start(saved, code=1)
    project.files.close()
    assert project.contents() == before


@pytest.mark.parametrize("name", FIRST_LINES)
def test_a_second_copy_leaves_the_first_ones_files_alone(tmp_path, monkeypatch, name):
    meet = "\nif killed_at == 0: next(epochs())\nprint('joined', flush=True); sys.stdin.read()"
    whole = Project(tmp_path / "whole", monkeypatch, FIRST_LINES[name] + meet + WRITE_RESULTS)
    whole.start()
    shared = Project(tmp_path / "shared", monkeypatch, FIRST_LINES[name] + meet + WRITE_RESULTS)
    with shared.spawn() as first:
        assert first.stdout.readline() == "joined\n"
        shared.start(killed_at=0, index=1)
        first.communicate(timeout=120)
    assert shared.contents() == whole.contents()


REFUSALS = {
    "folder": "assert not os.path.exists('new'); os.makedirs('new/logs'); assert os.listdir('new') == ['logs']",
    "listing": "assert os.listdir('out') == ['old.txt']",
    "pattern": "assert not list(pathlib.Path('out').rglob('*.pt')) and len(list(os.walk('out'))) == 1",
    "new file": "open('out/settings.json', 'x').close(); assert os.path.isfile('out/settings.json')",
    "own checkpoint": "import contextlib\nwith contextlib.suppress(FileNotFoundError): int(open('out/best.pt').read())",
}


@pytest.mark.parametrize("name", REFUSALS)
def test_a_program_that_fails_beside_its_own_files_starts_as_it_did_at_first(tmp_path, monkeypatch, name):
    text = f"{REFUSALS[name]}\n{OPEN}{WRITE_RESULTS}"
    whole = Project(tmp_path / "whole", monkeypatch, text)
    whole.start()
    killed = Project(tmp_path / "killed", monkeypatch, text)
    saved = killed.start(killed_at=4)
    assert not hiding.hide_after_failure(killed.link)
    killed.start(saved, code=1)
    assert hiding.hide_after_failure(killed.link)
    killed.start(saved, killed_at=3)
    killed.start(saved)
    assert killed.contents() == whole.contents()


def test_a_program_that_fails_with_hidden_files_too_is_not_started_again(tmp_path, monkeypatch):
    project = Project(tmp_path, monkeypatch, f"assert not saved; {OPEN}{WRITE_RESULTS}")
    saved = project.start(killed_at=4)
    for may_start_again in True, False:
        project.start(saved, code=1)
        assert hiding.hide_after_failure(project.link) == may_start_again


def test_after_a_failed_check_a_setup_finds_its_cache_and_no_result_of_training(tmp_path, monkeypatch):
    look = "print(json.dumps(sorted(os.listdir('out')))); saved and sys.exit(); open('out/cache', 'w').close()"
    project = Project(tmp_path, monkeypatch, f"{look}; {OPEN}{WRITE_RESULTS}files.on_failed_check()")
    project.start()
    assert project.start(saved={"sizes": {}}) == ["cache", "old.txt"]
    assert project.contents()["out/best.pt"] == "epoch 1"


READ_SETTINGS = """
import helper
subprocess.list2cmdline(os.environ.values())  # This also reads UNUSED.
print(json.dumps([1, helper.VALUE, open("settings.yaml").read(), os.environ.get("SMOOTHING"), __name__, sys.argv[0]]))
"""


@pytest.fixture
def begun(tmp_path, monkeypatch):
    monkeypatch.setenv("SMOOTHING", "0.1")
    monkeypatch.setenv("UNUSED", "0")
    project = Project(tmp_path, monkeypatch, READ_SETTINGS)
    (project.folder / "helper.py").write_text("VALUE = 1")
    (project.folder / "settings.yaml").write_text("lr: 1")
    assert project.start() == [1, 1, "lr: 1", "0.1", "__main__", "train.py"]
    return project


def edit(project):
    for name in "train.py", "helper.py", "settings.yaml":
        path = project.folder / name
        path.write_text(path.read_text().replace(" 1", " 22").replace("[1,", "[22,"))


def test_a_restart_reads_what_the_run_began_with(begun):
    edit(begun)
    assert begun.start() == [1, 1, "lr: 1", "0.1", "__main__", "train.py"]
    assert not any(b"lr: 1" in path.read_bytes() for path in begun.folder.glob("runs/r/*.*")), "it may be a secret"


def test_a_resume_names_what_has_changed_unless_that_is_accepted(begun, monkeypatch):
    monkeypatch.setenv("UNUSED", "1")
    begun.supervise()
    edit(begun)
    monkeypatch.delenv("SMOOTHING")
    with pytest.raises(ScriptError, match=r"train\.py, helper\.py, settings\.yaml, the variable SMOOTHING changed"):
        begun.supervise()
    begun.supervise(accept_changes=True)
    assert begun.start()[:4] == [22, 22, "lr: 22", None]
    begun.supervise()


def test_a_restart_fails_if_data_that_is_too_large_to_keep_has_changed(tmp_path, monkeypatch, capfd):
    project = Project(tmp_path, monkeypatch, "open('data.npy', 'rb').close()")
    (project.folder / "data.npy").write_bytes(bytes(5 << 20))
    project.start()
    os.truncate("data.npy", 6 << 20)
    project.start(code=1)
    assert "data.npy has changed since the run began" in capfd.readouterr().err


def test_a_file_that_the_run_has_written_is_no_changed_setting(tmp_path, monkeypatch):
    text = "state = pathlib.Path('out/old.txt'); seen = state.read_text(); list(epochs()); state.write_text('new')"
    project = Project(tmp_path, monkeypatch, f"{text}; print(json.dumps(seen))")
    project.start()
    project.supervise()
    assert project.start() == "new"
