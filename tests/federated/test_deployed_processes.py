"""A server and three sites as real processes, started and stopped as their operators would."""

import contextlib
import hashlib
import json
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.scripts import deployed_site
from tests.support.deployment import wait_for
from tests.support.guides import ROOT, blocks
from tests.support.hosts import SCRIPT, SITES, Hosts

GUIDES = ROOT / "docs/guides"


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with contextlib.closing(Hosts(tmp_path)) as hosts:
        yield hosts


@pytest.mark.parametrize(
    ("flags", "stop", "code"),
    [
        ("--algorithm scaffold --codec int8", signal.SIGKILL, -signal.SIGKILL),
        ("--algorithm fedadam --secure-aggregation", signal.SIGINT, 130),
    ],
)
def test_three_sites_give_the_simulations_weights_across_restarts(
    hosts: Hosts, flags: str, stop: int, code: int
) -> None:
    flags += " --rounds 4 --seed 7"
    hosts.start("laptop", f"simulate {SCRIPT} --clients 3 --name trial {flags}")
    (hold := hosts.root / "east/hold-3").touch()
    hosts.launch(flags)
    wait_for((hosts.root / "east/reached-3").exists)
    hosts.expect_exit("server", code, after=stop)
    hosts.expect_exit("east", code, after=stop)
    hold.unlink()
    hosts.join("east")
    hosts.start("server", "serve --resume runs/study")

    hosts.assert_same_weights(hosts.root / "laptop/runs/trial")
    assert [event["updates"] for event in hosts.events("round")] == [3] * 4


def test_marked_records_stay_at_their_site(hosts: Hosts) -> None:
    (hosts.root / "north/fail-2").touch()
    (hold := hosts.root / "east/hold-3").touch()
    (broken := hosts.root / "south/fail-check").touch()
    hosts.launch("--rounds 4 --check")
    assert re.search(r"south +dry run +ValueError", hosts.expect_exit("server", 1))
    assert deployed_site.marks(2)[0] in hosts.expect_exit("south", 1)
    broken.unlink()
    hosts.start("server", "serve --resume runs/study")
    hosts.join("south")
    wait_for((hosts.root / "east/reached-3").exists)
    assert "federate serve --resume" in hosts.expect_exit("server", 75, after=signal.SIGTERM)
    assert "paceline: site east was stopped" in hosts.expect_exit("east", 143, after=signal.SIGTERM)
    (hosts.run / "earlier-checkpoint").write_bytes((hosts.run / "checkpoint.safetensors").read_bytes())
    hold.unlink()
    hosts.start("server", "serve --resume runs/study")
    hosts.join("east")
    outputs = {host: hosts.expect_exit(host) for host in hosts.processes}

    assert [event["updates"] for event in hosts.events("round")] == [3, 2, 3, 3]
    assert [(event["client"], event["reason"]) for event in hosts.events("dropout")] == [
        ("south", "ValueError"),
        ("north", "ValueError"),
    ]
    assert {event["name"] for event in hosts.events("statistics")} == {"features", "labels"}
    assert deployed_site.marks(0)[0] in outputs["north"]
    frames = (hosts.root / "server/frames").read_bytes()
    assert b"ValueError" in frames
    assert all(sent in frames for sent in (b"declared_loss", b"chol", b"description", b"sums"))
    files = {path.relative_to(hosts.root): path.read_bytes() for path in hosts.root.rglob("*") if path.is_file()}
    for index, site in enumerate(SITES):
        text, features = deployed_site.marks(index)
        secret = json.loads(files[Path(site, f"{site}.key")])["secret"]
        for mark in (text.encode(), features.numpy().tobytes(), secret.encode()):
            assert {path.parts[0] for path, content in files.items() if mark in content} == {site}
        for mark in (features.double().numpy().tobytes(), f"{features[0]:.9f}"[:-1].encode()):
            assert {path.parts[0] for path, content in files.items() if mark in content} <= {site}


def test_one_file_configures_both_modes_and_sites_keep_their_own_arguments(hosts: Hosts) -> None:
    (hosts.root / "fit.py").write_text(
        "import sys, torch\n"
        "def train(worker):\n"
        "    model = torch.nn.Linear(1, 1)\n"
        "    _, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters()))\n"
        "    worker.report(total=worker.args['step_size'] + int(sys.argv[2]))\n"
        "    worker.weight(1)\n"
        "    optimizer.step()\n"
    )
    (hosts.root / "study.toml").write_text(
        'script = "fit.py"\nclients = 1\nRounds = 9\nprocesses = 1\nargv = ["--n", "7"]\nargs.step_size = 7'
    )
    hosts.start("laptop", "simulate ../study.toml --rounds 1 --json --args.step-size 0.5 -- --n 1")
    hosts.start("server", "serve ../study.toml --rounds 1 --name study --sites east")
    hosts.deliver_key("east")
    hosts.start("east", join := "join ../fit.py --key east.key --args.step-size 0.25 -- --n 2")
    outputs = {host: hosts.expect_exit(host) for host in hosts.processes}
    assert re.search(r'"total": ?1.5', outputs["laptop"])
    assert [event["metrics"] for event in hosts.events("evaluation")] == [{"total": 2.25}]

    (model := hosts.root / "east/east.site/model.safetensors").unlink()
    hosts.start("server", "serve --resume runs/study")
    hosts.start("east", join)
    hosts.expect_exit("east")
    assert model.exists(), "a finished run delivers its model again"


def guide_commands(page: str) -> list[str]:
    """Return the words after `paceline federate` in a guide's commands, as for a rehearsal on one machine."""
    text = re.sub(r" --listen \S+", "", (GUIDES / page).read_text("utf-8"))
    return re.findall(r"^paceline federate (.*)", text, re.MULTILINE)


def write_guide_files(hosts: Hosts) -> str:
    """Give the hosts the guide's script and data, and return the script."""
    files = {block.file: block.text for block in blocks(GUIDES / "federated.md")}
    for host in ("laptop", *SITES):
        (hosts.root / host / "train.py").write_text(files["train.py"])
        with contextlib.chdir(hosts.root / host):
            exec(files["make_data.py"], {})
    return files["train.py"]


def test_the_guides_single_study_runs(hosts: Hosts) -> None:
    write_guide_files(hosts)
    serve, *joins = guide_commands("federated-sites.md")[:4]
    hosts.run = hosts.run.with_name("once")
    hosts.start("server", serve)
    for site, join in zip(sorted(SITES), joins, strict=True):
        hosts.deliver_key(site)
        hosts.start(site, join)
    assert "5 of 5 requested rounds applied" in hosts.expect_exit("server")
    hosts.assert_same_weights(hosts.run)


def test_the_guide_runs(hosts: Hosts) -> None:
    script = write_guide_files(hosts)
    (site_file,) = (block.text for block in blocks(GUIDES / "federated-sites.md") if block.language == "toml")
    (simulate,) = guide_commands("federated.md")
    enrol, run_site, serve, *administration = guide_commands("federated-sites.md")[4:]
    hosts.start("laptop", simulate)
    hosts.start("server", enrol)
    hosts.expect_exit("server")
    for site in SITES:
        folder = hosts.root / site
        (hosts.root / f"server/consortium/keys/{site}.key").rename(folder / f"{site}.key")
        own = site_file.replace("north", site).replace("HASH", hashlib.sha256(script.encode()).hexdigest())
        (folder / "site.toml").write_text(f"seed = 0\n{own}")
        hosts.start(site, run_site)
    hosts.start("server", serve)

    assert "5 of 5 requested rounds applied" in hosts.expect_exit("server")
    hosts.expect_exit("laptop")
    wait_for(lambda: len(list(hosts.root.glob("*/*.site/model.safetensors"))) == len(SITES))
    for name in ("model.safetensors", "best.safetensors"):
        for path in (hosts.run / name, *hosts.root.glob(f"*/*.site/studies/study-*/{name}")):
            expected = load_file(hosts.root / "laptop/runs/trial" / name)
            torch.testing.assert_close(load_file(path), expected, rtol=0, atol=0)
    assert hosts.events("evaluation")[-1]["metrics"]["accuracy"] > 0.9

    for command in administration:
        hosts.start("server", command)
        output = hosts.expect_exit("server")
    assert re.search(r"south +revoked\nwest +invited", output)
