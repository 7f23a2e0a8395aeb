"""Enrolments, site files, pauses and the server's arguments, with a server and sites in this process."""

import contextlib
import json
import multiprocessing
import os
import pty
import re
import signal
import subprocess
import sys
import termios
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from paceline import cli, federated
from paceline.cli import federate
from paceline.errors import AuthError, JobError, TrainError
from paceline.federated import messages as m
from paceline.federated.boundary import LimitError
from paceline.federated.deployment import approved_code, joining, keys, lasting_site, site_file
from paceline.federated.deployment.connection import Connection, current_study, handshake
from paceline.federated.site.script_hash import file_hash
from paceline.launching.doctor.connection import check_connection
from tests.compat import record, record_features
from tests.support import raw_events
from tests.support.deployment import WAIT_S, in_background, wait_for

SITE = 'key = "e/keys/a.key"\n[scripts.fit]\npath = "train.py"\n'


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(joining, "POLL_S", 0.02)


def step(worker: federated.FederatedWorker) -> None:
    """Add `lr` times `worker.data` to one weight."""
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=worker.args.get("lr", 1.0)))
    worker.weight(1)
    (-model(torch.tensor([float(worker.data or 1)]))).backward()
    optimizer.step()


def serve(**settings: Any) -> federated.Federation:
    return federated.serve(**{"rounds": 1, "evaluate_every": 0, "progress": False} | settings)


def join(name: str, **given: Any) -> Any:
    return in_background(federated.join, step, f"e/keys/{name}.key", folder=name, **given)


def key(name: str, folder: str = "e") -> keys.SiteKey:
    return keys.read(Path(folder, f"keys/{name}.key"), keys.SiteKey, "a key")


def events(study: federated.Federation, kind: str) -> list[dict]:
    return list(raw_events.stream(study.folder / "events/server.jsonl", kind))


def test_an_enrolment_keeps_its_keys_and_port_and_runs_one_study_at_a_time(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["federate", "enrol", "e", "--sites", "a,b"]) == 0
    assert [Path(line).name for line in capsys.readouterr().out.splitlines()] == ["a.key", "b.key"]
    before = key("a")
    assert list(federated.enrol("e", sites="a,c")) == ["c"]
    federated.revoke_site("e", "b")
    with serve(enrolment="e", listen="127.0.0.1:0", name="elsewhere"):
        pass
    with serve(enrolment="e", name="first") as study:
        assert (study.address, key("a"), study.key("a")) == (before.address, before, Path("e/keys/a.key").absolute())
        for start in (lambda: serve(enrolment=study.folder), lambda: federated.enrol("e", listen="127.0.0.1:0")):
            with pytest.raises(JobError, match=r"in use by the study .*first.*one study at a time"):
                start()
        for site in [join("a"), join("c")]:
            site.result(WAIT_S)
        assert study.wait(WAIT_S).settings.clients == 2
    assert federated.add_site(study.folder, "d") == Path("e/keys/d.key").absolute()
    status = {"a": "disconnected", "b": "revoked", "c": "disconnected", "d": "invited"}
    assert federated.list_sites("e") == federated.list_sites(study.folder) == status
    assert sorted(each.name for each in Path("runs").iterdir()) == ["elsewhere", "first"]
    assert not (study.folder / keys.CREDENTIALS).exists()


def test_a_forked_process_does_not_keep_the_port_from_the_next_study() -> None:
    """A loader's worker inherits the listener, and so does any child until it has started its program."""
    federated.enrol("e", sites="a")
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(WAIT_S,))
    with serve(enrolment="e") as first:
        child.start()
    try:
        with serve(enrolment="e") as second:
            assert second.address == first.address
    finally:
        child.kill()
        child.join()


def test_a_study_selects_sites_and_a_resume_remembers_them() -> None:
    federated.enrol("e", sites="a,b,c")
    with pytest.raises(JobError, match="'d' is not enrolled"):
        serve(enrolment="e", sites="a,d")
    with serve(enrolment="e", sites="a,b") as study:
        pass
    with serve(resume=study.folder) as study:
        assert [current_study(key(name)).is_open for name in "abc"] == [True, True, False]
        with pytest.raises(AuthError, match="does not include site c"):
            handshake(key("c"))
        assert not events(study, "connected")
    Path("e").rename("moved")
    with pytest.raises(JobError, match="--enrolment"):
        serve(resume=study.folder)
    Path("moved").rename("e")
    with serve(resume=study.folder, enrolment="e", sites="c") as study:
        assert load_file(join("c").result(WAIT_S))["weight"].item() == 1


def test_a_damaged_ledger_stops_the_study() -> None:
    federated.enrol("e", sites="a")
    Path("e/ledgers.json").write_text('{"a": {"id": [[[1, 1, 0, -5]], []]}}')
    with pytest.raises(JobError, match=r"ledgers\.json is damaged"):
        serve(enrolment="e")


@pytest.mark.parametrize("value", [None, [torch.ones(1)], {1: 2}, 2**64])
def test_the_server_refuses_args_that_it_cannot_send(value: Any) -> None:
    with pytest.raises(JobError, match=r"cannot send args\.x"):
        serve(args={"x": value})


def test_a_key_of_another_enrolment_is_told_so() -> None:
    federated.enrol("e", sites="a")
    with serve(sites="a") as study:
        with pytest.raises(AuthError, match=r"^the key belongs to another enrolment.*--enrolment.*intercepted"):
            join("a", address=study.address).result(WAIT_S)
        *_, finding = check_connection(key("a").at(study.address).server, key("a").token, is_federation=True)
    assert finding.detail.startswith("the key belongs to another enrolment")


def test_a_released_run_folder_and_its_keys_serve_a_new_study(tmp_path: Path) -> None:
    runs = record.unpack("5ff8729", "features", tmp_path)
    released = {path: path.read_bytes() for path in (runs / "federation").rglob("*") if path.is_file()}
    models = {site: (runs / f"{site}.site/model.safetensors").read_bytes() for site in record_features.SITES}
    record_features.federate(runs, enrolment=runs / "federation", name="next", rounds=2)
    assert [each["updates"] for each in federated.FederatedRun("runs/next").rounds] == [2, 2]
    assert all(path.read_bytes() == content for path, content in released.items())
    for site, model in models.items():
        assert model in [each.read_bytes() for each in runs.glob(f"{site}.site/studies/*/model.safetensors")]


def test_a_pause_ends_the_site_that_is_its_cause_and_the_others_wait() -> None:
    federated.enrol("e", sites="a,b,c")
    with serve(enrolment="e") as study:
        patient, impatient, broken = join("a"), join("b", reconnect_s=0.2), join("c", data="Alice")
        with pytest.raises(TrainError, match=r"(?s)failed at c.*ValueError.*repair the cause.*--resume"):
            study.wait(WAIT_S)
    with pytest.raises(TrainError, match=r"(?s)because of this site.*last error was ValueError.*Alice"):
        broken.result(WAIT_S)
    with pytest.raises(TrainError, match="paused: the check before round 1 has failed at c; join again"):
        impatient.result(WAIT_S)
    with serve(resume=study.folder):
        for site in [patient, join("b"), join("c")]:
            assert load_file(site.result(WAIT_S))["weight"].item() == 1


def test_a_site_that_connects_during_a_pause_is_told_and_joins_no_other_study() -> None:
    federated.enrol("e", sites="a,b,late")
    with serve(enrolment="e", clients=2, deadline_s=2) as study, handshake(key("b"))[0]:  # b keeps the server up.
        with pytest.raises(TrainError, match="because of this site"):
            join("a", data="Alice").result(WAIT_S)
        assert not current_study(key("a")).is_open
        late = join("late")
        wait_for(lambda: "late" in [each["client"] for each in events(study, "disconnected")])
    with serve(enrolment="e", sites="late", name="other"), pytest.raises(TrainError, match="now runs other"):
        late.result(WAIT_S)
    assert not list(raw_events.stream(Path("late/events.jsonl"), "sent"))


def test_a_site_whose_updates_were_all_rejected_fails() -> None:
    federated.enrol("e", sites="a,b")
    with serve(enrolment="e"):
        good, bad = join("a"), join("b", data="nan")
        with pytest.raises(TrainError, match=r"without an update from site b.*rejected.*finite"):
            bad.result(WAIT_S)
        assert load_file(good.result(WAIT_S))["weight"].isfinite().all()


def test_an_answer_to_an_earlier_attempt_is_not_used_but_its_ledger_is_kept() -> None:
    federated.enrol("e", sites="a")
    with (
        serve(enrolment="e", check=False, deadline_s=2, max_attempts=1000) as study,
        contextlib.closing(Connection(key("a"))) as site,
    ):
        while isinstance(in_background(site.receive).result(WAIT_S), m.Initialize):
            site.answer([m.Initial({"w": torch.zeros(1)})])
        wait_for(lambda: events(study, "round"))
        site.answer([m.Update(1, 1.0, {"w": torch.tensor([9.0])}, ledgers={"id": ([(3.0, 0.25, 0, 4)], [])})])
        while isinstance(task := in_background(site.receive).result(WAIT_S), m.Train):
            site.answer([m.Update(1, 1.0, {"w": torch.ones(1)})])
    assert task.weights["w"].item() == 1
    assert json.loads(Path("e/ledgers.json").read_text()) == {"a": {"id": [[[3.0, 0.25, 0, 4]], []]}}


def test_a_files_args_and_a_schedule_reach_a_site_that_allows_them(capsys: pytest.CaptureFixture[str]) -> None:
    federated.enrol("e", sites="a")
    Path("study.toml").write_text('rounds = 3\nevaluate_every = 0\nargv = ["-v"]\nargs.width = 4')
    site = join("a", limits=federated.Limits(allow={"args.lr": "0..1", "args.width": [4]}))
    assert cli.run(["federate", "serve", "study.toml", "--enrolment", "e", "--schedule.lr", "[.5,.25]"]) == 0
    assert load_file(site.result(WAIT_S))["weight"].item() == 1
    said = capsys.readouterr().err
    assert "sending args.width = 4, args.lr by round = [0.5, 0.25]" in said
    assert "argv = ['-v'] is not sent" in said


@pytest.mark.parametrize(
    ("flag", "rule"),
    [
        ("args.lr=1e-4...5", "1e-4...5"),
        ("args.lr=*", "*"),
        ("args.lr=.1", [0.1]),
        ("args.lr=1,2", [1, 2]),
        ("args.lr={max=1}", {"max": 1}),
        ("algorithm=fedavg,fedprox:*", ["fedavg", "fedprox:*"]),
        ('algorithm=["fedadam:0.1,0.9"]', ["fedadam:0.1,0.9"]),
    ],
)
def test_the_allow_flag_spells_every_rule(flag: str, rule: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    seen = []
    monkeypatch.setattr(federate.federated, "join", lambda *_, limits, **__: seen.append(limits), raising=False)
    words = ["--allow", flag, "--allow", "rounds=..9", "--min-count", "5", "--share-statistics"]
    assert cli.run(["federate", "join", "train.py", "--key", "a.key", *words]) == 0
    allow = {flag.partition("=")[0]: rule, "rounds": "..9"}
    assert seen == [federated.Limits(min_count=5, share_statistics=True, allow=allow)]


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("simulate train.py --data a.csv b.csv c.csv", '--data "*.csv"'),
        ("simulate --data in/a.csv in/b.csv train.py", '--data "in/*.csv"'),
        ("simulate --resume runs/a --data a.csv b.csv", '--data "*.csv"'),
        ("simulate train.py fast", "'fast'"),
        ("serve --schedule.lr 0.1", "schedule"),
        ("serve --enrolment e", "federate enrol"),
        ("enrol e --sites a,A", "already a site"),
        ("enrol e --listen 7000", "HOST:PORT"),
        ("join train.py --key a.key --allow lr", "NAME=RULE"),
        ("join train.py --key a.key --allow lr=0..1", "args.lr"),
        ("site site.toml", "site.toml"),
    ],
)
def test_invalid_commands_leave_no_files(command: str, error: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["federate", *command.split()]) == 2
    assert error in capsys.readouterr().err
    assert not list(Path().iterdir())


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (f"dta = 1\n{SITE}", "unknown key 'dta'; did you mean 'data'"),
        (f"{SITE}hash = 1", "unknown key 'scripts.fit.hash'"),
        (f"{SITE}[limits]\nmax_eps = 1", "unknown key 'limits.max_eps'; did you mean 'max_epsilon'"),
        (f"{SITE}[limits]\nstrict = false", "unknown key 'limits.strict'"),
        (f"{SITE}[limits]\nmax_epsilon = -1", "max_epsilon = -1"),
        (f"{SITE}[allow]\nround = '1..2'", "did you mean 'rounds'"),
        (f"{SITE}[allow]\nargs.lr = '2..1'", "args.lr = '2..1'"),
        (f"{SITE}files = ['model.py']", "scripts.fit.files"),
        (f"{SITE}files = {{'model.py' = ''}}", "cannot read .*model.py"),
        (SITE.replace("train.py", "package.module"), "scripts.fit.path"),
        (SITE.partition("\n")[2], "no `key`"),
        (SITE.partition("\n")[0], "no script is listed"),
        (SITE, "has no listed hash.*{right}"),
        (f"{SITE}sha256 = 'abc'", "does not have the listed hash abc.*{right}"),
    ],
)
def test_an_invalid_site_file_stops_the_start(text: str, error: str) -> None:
    Path("train.py").write_bytes(b"def train(worker):\r\n    pass\r\n")
    Path("site.toml").write_text(text)
    with pytest.raises(JobError, match=error.format(right=file_hash("train.py"))):
        federated.run_site("site.toml")


def test_a_script_has_its_own_data_args_and_rules() -> None:
    Path("site.toml").write_text(
        f'data = "all.csv"\nargs = {{a = 1, b = 2}}\nallow = {{args.lr = "0..1", rounds = "..9"}}\n{SITE}'
        '[scripts.tune]\npath = "train.py:tune"\ndata = "new.csv"\nargs.b = 3\nallow."args.lr" = [0.5]\n'
    )
    config = site_file.read(Path("site.toml").absolute())
    fit, tune = map(config.select, ["fit", "tune"])
    assert (fit.data, fit.args, fit.limits.allow) == ("all.csv", {"a": 1, "b": 2}, {"args.lr": "0..1", "rounds": "..9"})
    assert (tune.data, tune.args, tune.limits.allow["args.lr"]) == ("new.csv", {"a": 1, "b": 3}, [0.5])
    assert [config.select(each) for each in ("train.py", "train.py:tune")] == [fit, tune]
    with pytest.raises(LimitError, match=r"several scripts.*fit, tune"):
        config.select("")


def test_the_guides_site_file_is_valid() -> None:
    pages = ("docs/guides/federated-sites.md", "docs/reference/federation.md")
    guide = "".join((Path(__file__).parents[2] / page).read_text("utf-8") for page in pages)
    Path("site.toml").write_text("".join(re.findall(r"```toml\n(.*?)```", guide, re.DOTALL)), "utf-8")
    Path("train.py").touch()
    with pytest.raises(JobError, match=file_hash("train.py")):
        approved_code.verify(site_file.read(Path("site.toml").absolute()).select("heart"))


def test_an_idle_site_outlasts_a_strange_server_and_ends_when_it_is_revoked(monkeypatch: pytest.MonkeyPatch) -> None:
    federated.enrol("e", sites="a,b")
    Path("train.py").touch()
    Path("site.toml").write_text(f'{SITE}sha256 = "{file_hash("train.py")}"')
    warnings = []
    monkeypatch.setattr(lasting_site.logger, "warning", lambda text, *args: warnings.append(text % args))
    site = in_background(federated.run_site, "site.toml", stop=(stop := threading.Event()))
    try:
        with serve(sites="a", listen=key("a").address):
            wait_for(lambda: warnings)
        with serve(enrolment="e", sites="b") as study:
            assert not site.done()
            federated.revoke_site("e", "a")
            with pytest.raises(AuthError, match="revoked"):
                site.result(WAIT_S)
    finally:
        stop.set()
    assert ["another enrolment" in each for each in warnings if "a.key" not in each] == [True]  # Revoking deletes it.
    assert not events(study, "connected")


def test_a_terminal_that_nothing_reads_holds_up_neither_the_rounds_nor_sigterm() -> None:
    federated.enrol("e", sites="a")
    ours, theirs = pty.openpty()
    termios.tcflow(theirs, termios.TCOOFF)
    words = ["federate", "serve", "--enrolment", "e", "--name", "study", "--rounds", "1000000", "--evaluate-every", "0"]
    server = subprocess.Popen([sys.executable, "-m", "paceline", *words], stdout=theirs, stderr=theirs)
    try:
        site = join("a", reconnect_s=WAIT_S)
        wait_for(lambda: len(list(raw_events.stream(Path("runs/study/events/server.jsonl"), "round"))) > 1)
        server.send_signal(signal.SIGTERM)
        assert server.wait(WAIT_S) == 75
    finally:
        server.kill()
        os.close(ours)
        os.close(theirs)
    with serve(resume="runs/study", rounds=2):
        assert load_file(site.result(WAIT_S))["weight"].item() >= 2
