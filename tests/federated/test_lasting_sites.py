"""Sites that outlive a study, and the check before round 1, on real processes."""

import contextlib
import json
import os
import re
import shutil
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from paceline import federated
from paceline.errors import TrainError
from paceline.federated.deployment import lasting_site
from paceline.federated.site.script_hash import file_hash
from paceline.store import folder_lock
from tests.scripts import deployed_site
from tests.support import raw_events
from tests.support.deployment import WAIT_S, in_background, wait_for
from tests.support.hosts import SITES, Hosts

PRIVATE = Path(deployed_site.__file__).with_name("private_site.py")

STEP = """
import os, pathlib, torch
from rate import RATE

def train(worker):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=worker.args.get("lr", RATE)))
    worker.weight(1)
    (-model(torch.ones(1))).backward()
    optimizer.step()
"""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with contextlib.closing(Hosts(tmp_path)) as hosts:
        yield hosts


def write_table(path: Path, header: str = "age,chol,ill", labels: tuple[str, ...] = ("no", "yes")) -> None:
    rows = [f"{f'{row / 40},' * header.count(',')}{labels[row % len(labels)]}" for row in range(40)]
    path.write_text("\n".join([header, *rows]))


def write_site(folder: Path, script: str, more: str = "") -> None:
    """Write a site file that approves `script` under the name "fit", with a module beside it."""
    (folder / "train.py").write_text(script)
    (folder / "rate.py").write_text("RATE = 0.5\n")
    (folder / "site.toml").write_text(
        f'key = "../server/consortium/keys/{folder.name}.key"\nfolder = "site"\ndata = "rows.csv"\n{more}\n'
        f'[allow]\nargs.lr = "0..1"\n[scripts.fit]\npath = "train.py"\nsha256 = "{file_hash(folder / "train.py")}"\n'
        f'files = {{ "rate.py" = "{file_hash(folder / "rate.py")}" }}\n'
    )


def serve(hosts: Hosts, **settings: Any) -> federated.Federation:
    own = {"enrolment": hosts.root / "server/consortium", "runs": hosts.root / "server/runs", "rounds": 1}
    return federated.serve(**own | settings, evaluate_every=0, progress=False)


def site_events(folder: Path, kind: str) -> list[dict]:
    return list(raw_events.stream(folder / "events.jsonl", kind))


def output(hosts: Hosts, host: str) -> str:
    return (hosts.root / host / "output").read_text() if (hosts.root / host / "output").exists() else ""


@pytest.mark.timeout(600)  # Six new interpreters import PyTorch and Opacus.
def test_three_studies_share_one_enrolment_and_one_ledger(hosts: Hosts) -> None:
    private_site = pytest.importorskip("tests.scripts.private_site")
    sites = {name: hosts.root / name / "site" for name in ("north", "south")}
    hosts.start("server", "enrol consortium --sites north,south")
    hosts.expect_exit("server")
    credentials = (hosts.root / "server/consortium/credentials").read_bytes()
    for name in sites:
        write_table(hosts.root / name / "rows.csv")
        write_site(hosts.root / name, PRIVATE.read_text(), "[limits]\nmax_epsilon = 9\nshare_initial = true")
        hosts.start(name, "site site.toml")

    studies = {"first": "", "second": "--script fit --args.lr .2", "third": "--schedule.lr [0.4,0.3]"}
    for count, (study, flags) in enumerate(studies.items(), 1):
        if study == "third":
            shutil.rmtree(sites["south"])
        hosts.start("server", f"serve --enrolment consortium --name {study} --rounds 2 --evaluate-every 0 {flags}")
        hosts.expect_exit("server")
        wait_for(lambda count=count: all(output(hosts, name).count("waits for a study") > count for name in sites))
        run = federated.FederatedRun(hosts.root / "server/runs" / study)
        spent = federated.privacy.epsilon(private_site.NOISE, private_site.RATE, 2 * count * private_site.STEPS)
        assert run.example_epsilon == pytest.approx(spent)
        assert [site_events(each, "privacy")[-1]["epsilon"] for each in sites.values()] == pytest.approx([spent] * 2)
        assert len(list(raw_events.stream(run.folder / "events/server.jsonl", "connected"))) == 2

    assert (hosts.root / "server/consortium/credentials").read_bytes() == credentials
    north, key = sites["north"], json.loads((hosts.root / "server/consortium/keys/north.key").read_text())
    models = sorted(north.glob("studies/*/model.safetensors"))
    assert [each.parent.name.partition("-")[0] for each in models] == list(studies)
    assert len({each.read_bytes() for each in models}) == 3
    assert [(each["study"], each["server"], each["script"]) for each in site_events(north, "study")] == [
        (each.parent.name, f"{key['address']}#{key['fingerprint']}", file_hash(PRIVATE)) for each in models
    ]
    sent = site_events(north, "sent")
    assert [each["message"] for each in sent] == ["Description", "Initial", "Update", "Update"] * 3
    assert all(each["bytes"] > 0 for each in sent)
    rates = {(each["round"], each["values"]["lr"]) for each in site_events(north, "log") if each["round"]}
    assert rates == {(1, 0.1), (2, 0.1), (1, 0.2), (2, 0.2), (1, 0.4), (2, 0.3)}
    for name in sites:
        assert output(hosts, name).count("starting the study") == 3
        assert "paceline: the site was stopped" in hosts.expect_exit(name, 143, after=signal.SIGTERM)


def test_each_mistake_at_one_of_four_sites_is_named_before_any_epsilon_is_spent(hosts: Hosts) -> None:
    private_site = pytest.importorskip("tests.scripts.private_site")
    names, west = (*SITES, "west"), hosts.root / "west"
    key_files = federated.enrol(hosts.root / "server/consortium", sites=names)
    for name in names:
        write_table(hosts.root / name / "rows.csv")
        shutil.copy(PRIVATE, hosts.root / name / "train.py")
    write_table(west / "extra.csv", "age,chol,id,ill")
    write_table(west / "reordered.csv", "chol,age,ill")
    write_table(west / "labels.csv", labels=("absent", "present"))
    (west / "other.py").write_text(PRIVATE.read_text().replace("max_grad_norm=1.0", "max_grad_norm=2.0"))

    def join(name: str, words: str = "train.py --data rows.csv") -> None:
        hosts.start(name, f"join {words} --key {key_files[name]} --folder site")

    for name in SITES:
        join(name)
    command = "serve --enrolment consortium --name study --rounds 2 --evaluate-every 0"
    for words, row in {
        "train.py --data missing.csv": "dry run +FileNotFoundError",
        "train.py --data extra.csv": "columns +3, with 'id'",
        "train.py --data reordered.csv": "columns +another order: 'chol' in place 1",
        "train.py --data labels.csv": "labels +2, with 'absent', 'present', without 'no', 'yes'",
        "other.py --data rows.csv": f"script +SHA-256 {file_hash(west / 'other.py')[:12]}",
    }.items():
        hosts.start("server", command)
        join("west", words)
        assert re.search(f"west +{row}(?s:.*)--resume", hosts.expect_exit("server", 1))
        assert re.search(f"paused because of this site(?s:.*){row}", hosts.expect_exit("west", 1))
        assert {site for _, site, _, _ in hosts.events("check")[-1]["differences"]} == {"west"}
        command = "serve --resume runs/study"
    assert "missing.csv" in output(hosts, "west")
    assert "missing.csv" not in output(hosts, "server")
    assert not hosts.events("round")
    for name in names:
        assert {each["message"] for each in site_events(hosts.root / name / "site", "sent")} <= {
            "Description",
            "Failure",
        }

    hosts.start("server", command)
    join("west")
    for host in hosts.processes:
        hosts.expect_exit(host)
    assert [each["updates"] for each in hosts.events("round")] == [4, 4]
    spent = federated.privacy.epsilon(private_site.NOISE, private_site.RATE, 2 * private_site.STEPS)
    assert federated.FederatedRun(hosts.run).example_epsilon == pytest.approx(spent)


@pytest.mark.parametrize(
    ("settings", "script", "changed", "reason"),
    [
        ({"script": "other"}, STEP, "", "lists no script 'other'; set the server's --script to one of: fit"),
        ({"script": "../north/rate.py"}, STEP, "", "lists no script 'rate.py'"),
        ({"script": "train.py:print"}, STEP, "", "lists no script 'train.py:print'"),
        ({}, STEP, "train.py", "does not have its approved hash"),
        ({}, STEP, "rate.py", "does not have its approved hash"),
        ({}, STEP, "site.toml", "TOML file is invalid"),
        ({}, "float('Alice')", "", "'fit' failed at import with ValueError"),
        ({}, "raise SystemExit('Alice')", "", "'fit' failed at import with SystemExit"),
        ({"args": {"lr": 2}}, STEP, "", "args.lr = 2, but this site allows 0 to 1"),
        ({"schedule": {"lr": [1, 2]}}, STEP, "", "args.lr = 2, but this site allows 0 to 1"),
        ({"args": {"out": "/"}}, STEP, "", "args.out = '/', which this site does not allow"),
        ({"local_epochs": 9}, STEP, "", "local_epochs = 9, which this site does not allow"),
    ],
    ids=lambda value: "step" if value == STEP else str(value),
)
def test_the_server_learns_why_a_site_refuses(
    hosts: Hosts, settings: dict[str, Any], script: str, changed: str, reason: str
) -> None:
    key_file, north = federated.enrol(hosts.root / "server/consortium", sites="north")["north"], hosts.root / "north"
    write_site(north, script)
    if changed:
        (north / changed).write_text(f"{(north / changed).read_text()}\nopen('ran', 'w')\n")
    with serve(hosts, **settings) as study:
        hosts.call("north", deployed_site.take_part, key_file)
        with pytest.raises(TrainError, match=f"north +dry run +LimitError: .*{re.escape(reason)}") as paused:
            study.wait(WAIT_S)
    assert reason in hosts.expect_exit("north")
    assert "Alice" not in str(paused.value)
    assert str(north) not in str(paused.value)
    assert not (north / "ran").exists()


def test_the_verified_bytes_run_even_if_a_file_changes_afterwards(hosts: Hosts) -> None:
    key_file, north = federated.enrol(hosts.root / "server/consortium", sites="north")["north"], hosts.root / "north"
    write_site(north, f"import unlisted\nopen('rate.py', 'w').write('RATE = 9.0')\n{STEP}")
    (north / "unlisted.py").touch()
    with serve(hosts, script="studies/train.py:train") as study:
        hosts.call("north", deployed_site.take_part, key_file)
        assert study.wait(WAIT_S).weights()["weight"].item() == 0.5
    assert re.findall(r"(\w+\.py) was imported without a hash", hosts.expect_exit("north")) == ["unlisted.py"]


def test_a_site_survives_crashes_rejoins_a_resumed_study_and_takes_its_child_along(hosts: Hosts) -> None:
    federated.enrol(hosts.root / "server/consortium", sites="north")
    write_site(north := hosts.root / "north", "import os\nos._exit(0)")
    hosts.start("north", "site site.toml")
    with serve(hosts) as study, pytest.raises(TrainError, match=r"north .*crashes at import"):
        study.wait(WAIT_S)
    assert re.findall(r"retrying in (\d+) s", output(hosts, "north")) == ["1", "2"]

    holds_lock = "from paceline.store.folder_lock import locked\nlock = locked(pathlib.Path())\nlock.__enter__()"
    write_site(north, STEP + holds_lock)
    with serve(hosts, resume=study.folder, rounds=10**6) as study:
        wait_for(lambda: list(raw_events.stream(study.folder / "events/server.jsonl", "round")))
        assert folder_lock.holder(north)
        os.kill(hosts.processes["north"].pid, signal.SIGKILL)
        wait_for(lambda: not folder_lock.holder(north))


def test_a_script_that_hangs_does_not_keep_a_site_from_the_next_study(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines: list[str] = []
    monkeypatch.setattr(lasting_site.logger, "info", lambda text, *args: lines.append(text % args))
    for name in ("WATCH_S", "STALE_S"):
        monkeypatch.setattr(lasting_site, name, 0.1)
    federated.enrol(hosts.root / "server/consortium", sites="north")
    write_site(north := hosts.root / "north", "import time\ntime.sleep(600)")
    site = in_background(federated.run_site, north / "site.toml", stop=(stop := threading.Event()))
    try:
        for name in ("first", "second"):
            with serve(hosts, name=name):
                wait_for(lambda name=name: f"starting the study {name}" in lines)
    finally:
        stop.set()
    site.result(WAIT_S)
