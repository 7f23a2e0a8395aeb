"""Fetch from a server in this process, which a test can make send a bad offer."""

import contextlib
import os
import sys
import threading
from importlib import metadata
from pathlib import Path

import pytest
from msgspec.structs import replace

from paceline import job as jobs
from paceline.errors import JobError, SaveError
from paceline.launching.cluster.invitation import Invitation
from paceline.launching.project import consent, offer, rules, versions
from paceline.launching.project.fetch import fetch_project
from paceline.links import transport
from paceline.protocol import messages as m
from paceline.run.server.server import Server
from paceline.store.events.event_log import EventLog
from tests.launching.project.test_listing import JOB, publish, write
from tests.support.flaky_relay import FlakyRelay
from tests.support.models import HANGS_S

TOKEN = bytes(range(32))


@pytest.fixture
def far(tmp_path):
    (tmp_path / "far").mkdir()
    return tmp_path / "far"


@pytest.fixture
def serve(project):
    def start(edit=None, **settings):
        job, folder = jobs.job(JOB, **settings), project / "runs/r"
        folder.mkdir(parents=True, exist_ok=True)
        publish(job)
        listener, address = transport.bind("tcp:127.0.0.1:0")
        server = Server(0, job, listener, TOKEN, EventLog(folder / "log"), lambda: None, folder)
        if edit is not None:
            server._project._project.offer = edit(server._project._project.offer)
        (thread := threading.Thread(target=server.run, daemon=True)).start()
        started.callback(thread.join, HANGS_S)
        started.callback(server._soon, server._loop.stop)
        return Invitation(address, TOKEN)

    with contextlib.ExitStack() as started:
        yield start


@pytest.fixture
def keyboard(monkeypatch):
    reader, writer = os.pipe()
    with open(reader) as stdin, open(writer, "wb", 0) as keys:
        monkeypatch.setattr(sys, "stdin", stdin)
        monkeypatch.setattr(consent, "ANSWER_TIMEOUT_S", 0.05)
        yield keys


def contents(folder):
    files = (path for path in folder.rglob("*") if path.is_file() and path.name != rules.FETCHED_MARK)
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


def test_a_command_that_needs_no_file_is_fetched_from_an_empty_folder(serve, far):
    os.remove("train.py")
    command = ("trl", "sft", "--dataset_name", "some/data", "--output_dir", ".")
    folder, script = fetch_project(serve(script="", command=list(command)), far, asks=False)
    assert (folder.is_dir(), contents(folder), script) == (True, {}, command)


@pytest.mark.parametrize("command", ["python train.py", "python -m train", "trl sft --config=train.py"])
def test_a_command_whose_files_are_all_ignored_is_refused(serve, command):
    write("../.gitignore", text="*")
    with pytest.raises(JobError, match="no file to offer"):
        serve(script="", command=command.split())


def test_the_project_arrives_and_what_stays_home_is_named(serve, project, far, keyboard, capsys):
    write("data/a", "**[x]", "n" * 255, "run.sh")
    write("empty", text="")
    os.chmod("run.sh", 0o4755)
    expected = contents(project) | {"linked/a": b"x"}
    write(".env", "../outside", "big.bin")
    os.truncate("big.bin", rules.MAX_FILE_BYTES + 1)
    os.symlink("../outside", "shortcut")
    os.symlink("data", "linked")
    keyboard.write(b"Y\n")
    folder, script = fetch_project(serve(script=f"{project}/train.py", argv=["a b"]), far)
    assert (contents(folder), script, list(far.iterdir())) == (expected, ("train.py:train", "a b"), [folder])
    assert [(folder / name).stat().st_mode & 0o4100 for name in ("run.sh", "empty")] == [0o100, 0]
    shown = capsys.readouterr().err
    for text in (".env (keys", "shortcut (leading outside", "big.bin (above 200 MB)", "data/a", "train.py:train 'a b'"):
        assert text in shown


@pytest.mark.parametrize(
    ("typed", "error"), [(b"n\n", "declined"), (b"\n", "declined"), (b"", "--yes"), (None, "--yes")]
)
def test_nothing_arrives_without_a_yes(typed, error, serve, far, keyboard):
    if typed is not None:
        keyboard.write(typed)
        keyboard.close()
    with pytest.raises(JobError, match=error):
        fetch_project(serve(), far)
    assert not list(far.iterdir())


def test_a_long_list_is_shown_on_request(serve, far, keyboard, capsys):
    write(*(f"data/{index}" for index in range(30)))
    keyboard.write(b"l\ny\n")
    fetch_project(serve(), far)
    short, full = capsys.readouterr().err.split("list all files")
    assert "data/ (30 files" in short
    assert "data/29" in full


def test_only_the_same_offer_is_not_asked_about_again(serve, far, keyboard, capsys):
    folder, _ = fetch_project(serve(), far, asks=False)
    write(folder / "train.py", text="edited")
    assert fetch_project(serve(), far).folder == folder
    assert "Changed on this machine: train.py" in capsys.readouterr().err
    with pytest.raises(JobError, match="no answer"):
        fetch_project(serve(argv=["other"]), far)
    (folder / rules.FETCHED_MARK).unlink()
    with pytest.raises(JobError, match="is not this run's project"):
        fetch_project(serve(), far, asks=False)
    assert contents(folder) == {"train.py": b"edited"}


def test_a_run_that_no_longer_offers_its_project(serve, far):
    publish()
    with pytest.raises(JobError, match="--offer-project"):
        fetch_project(serve(offer_project=False), far, asks=False)


@pytest.mark.parametrize(
    "path", ["../up", "a/../../up", "{far}/absolute", ".env", "a/.git/x", "train.py", "a//b", "a\\b", "a\0", "a\x1b[2J"]
)
def test_a_bad_path_is_named_and_nothing_arrives(path, serve, far):
    path = path.format(far=far)
    invited = serve(lambda sent: replace(sent, files=(*sent.files, replace(sent.files[0], path=path))))
    with pytest.raises(JobError, match="nothing was fetched") as raised:
        fetch_project(invited, far, asks=False)
    assert f"{rules.printable(path)} (" in raised.value.what
    assert not list(far.iterdir())


@pytest.mark.parametrize(
    ("sizes", "error"),
    [
        ({"a": rules.MAX_FILE_BYTES + 1}, "above 200 MB"),
        ({"a": -1}, "invalid size"),
        ({"a": 1, "a/b": 1}, "listed twice"),
        (dict.fromkeys("abcdef", rules.MAX_FILE_BYTES), "limit is 1 GB"),
        (dict.fromkeys(map(str, range(5001)), 1), "limit is 5000"),
    ],
)
def test_the_joiner_enforces_the_limits(sizes, error):
    with pytest.raises(JobError, match=error):
        rules.check_offer(m.ProjectOffer(files=[m.ProjectFile(*each, 0, "0" * 64) for each in sizes.items()]))


def test_the_servers_text_controls_neither_the_terminal_nor_the_folder(serve, far, capsys):
    text = "../\x1b[2J\r\x9b\u202e"
    invited = serve(lambda sent: replace(sent, name=text, command=("fit", text), withheld=(text,)))
    folder, script = fetch_project(invited, far, asks=False)
    assert (folder.parent, script) == (far, ("fit", text))
    assert capsys.readouterr().err.replace("\n", "").isprintable()


@pytest.mark.parametrize("wrong", [{"sha256": "0" * 64}, {"crc32": 1}, {"nbytes": 3}])
def test_other_bytes_than_were_offered_are_refused(wrong, serve, far, monkeypatch):
    data = Path("train.py").read_bytes()
    monkeypatch.setattr(offer.OfferedProject, "read", lambda _, request: m.FileData(data, len(data), request.attempt))
    with pytest.raises(SaveError, match=r"train\.py arrived with another"):
        fetch_project(serve(lambda sent: replace(sent, files=[replace(sent.files[0], **wrong)])), far, asks=False)
    assert not list(far.iterdir())


CHANGES = {
    "edited": lambda: write("z/a", text="y"),
    "removed": lambda: os.unlink("z/a"),
    "a link": lambda: (os.rename("z/a", "../a"), os.symlink("../../a", "z/a")),
    "in a linked folder": lambda: (os.rename("z", "../z"), os.symlink("../z", "z")),
    "a pipe": lambda: (os.unlink("z/a"), os.mkfifo("z/a")),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_file_that_changed_after_the_listing_is_not_sent(change, serve, far, capsys):
    write("z/a")
    invited = serve()
    os.utime("z/a", (1, 1))  # That changes no byte.
    fetch_project(invited, far.parent, asks=False)
    CHANGES[change]()
    with pytest.raises(JobError, match="z/a has changed"):
        fetch_project(invited, far, asks=False)
    assert "z/a was not sent" in capsys.readouterr().err
    assert not list(far.iterdir())


def test_a_download_continues_after_a_dropped_link(serve, far):
    write("data.jsonl", text="0123456789\n" * 200_000)
    with FlakyRelay(str(serve()), [(m.FileData, 1)]) as relay:
        folder, _ = fetch_project(Invitation.read(relay.invitation), far, asks=False)
    assert not relay.faults
    assert contents(folder)["data.jsonl"] == Path("data.jsonl").read_bytes()


def test_a_slow_disk_does_not_stall_the_server_and_unlisted_files_are_not_read(serve, monkeypatch):
    write(".env")
    disk, read = threading.Event(), offer.OfferedProject.read
    monkeypatch.setattr(offer.OfferedProject, "read", lambda *args: disk.wait(HANGS_S) and read(*args))
    with transport.connect_to_server(serve().address, TOKEN, HANGS_S) as sock:
        transport.send_request(sock, m.ReadFile("project/.env", 0, 1), HANGS_S)
        assert isinstance(transport.ask(sock, m.Version(0, ""), m.DECODER, (m.Message,), HANGS_S), m.Version)
        disk.set()
        assert transport.await_reply(sock, m.DECODER, (m.Message,), HANGS_S) == m.ProjectFileChanged()


def test_one_pip_line_aligns_the_libraries_without_an_offer(serve, monkeypatch, capsys):
    served = {"torch": "1.0+cpu", "absent": "1!2rc1", "rich": metadata.version("rich"), "own": "1"}
    served |= {"--index-url": "1", "a;b": "1", "c": "1 d", "e": "1\n", "f": "1.zip"}
    monkeypatch.setattr(versions, "installed_libraries", lambda _: m.Libraries(served, ("own",)))
    versions.report_version_differences(serve(offer_project=False))
    source, pip = capsys.readouterr().err.splitlines()
    assert "no own; the serving machine has installed 1 from source" in source
    assert pip.endswith(": pip install torch==1.0 'absent==1!2rc1'")


@pytest.mark.parametrize("command", [["bin/pytest", "a"], ["python", "-u", "-m", "_pytest.main"]])
def test_the_commands_own_distribution_is_compared(command):
    libraries = versions.installed_libraries(command)
    assert {"torch", "pytest"} <= libraries.versions.keys()
    assert not list(versions.advice(libraries))
