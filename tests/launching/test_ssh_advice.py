"""The fixes for a program that works here and has failed on a host, and the options of a login after a drop."""

import os
import shlex
import shutil
import subprocess

import pytest

from paceline import job as jobs
from paceline.config.hosts import SshHost
from paceline.launching.project.listing import list_project
from paceline.launching.ssh.advice import Advice
from paceline.launching.ssh.messages import Ready
from paceline.launching.ssh.options import ssh_command

COPY = "/home/me/paceline-projects/a-1/a"


@pytest.fixture
def advice(tmp_path, monkeypatch):
    project = tmp_path / "project"
    for name in ("data/train.jsonl", "data/test.jsonl", "images/a/1.png", "my model/config.json", "sent/a", "out/a"):
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).touch()
    (project / ".gitignore").write_text("*.jsonl\nimages/\nmy model/\nout/\n")
    (project / "train.py").write_text("files = glob('images/*/*.png')")
    (tmp_path / "corpus").touch()
    monkeypatch.chdir(project)
    monkeypatch.delenv("HF_TOKEN", raising=False)
    job = jobs.job(hosts="gpu2", send="sent", command=["python", "train.py"])
    ready = Ready("/env/bin/python", os.path.dirname(COPY), "gpu2", missing={"pyyaml": "its index has none"})
    return Advice(job, "gpu2", ready, list_project(project, project / "runs", sent=job.send), project)


@pytest.mark.parametrize(
    ("message", "fix"),
    [
        (f"FileNotFoundError: Unable to find '{COPY}/data/train.jsonl'", "add `--send sent --send data`"),
        ("FileNotFoundError: [Errno 2] No such file or directory: './images/a/1.png'", "--send images`"),
        (f"FileNotFoundError: Unable to find '{COPY}/images/**/*.png'", "--send images`"),
        ("OSError: Repo id must use alphanumeric chars: './my model'.", "--send 'my model'`"),
        ("FileNotFoundError: [Errno 2] No such file or directory: '../corpus'", "`ln -s ../corpus .`"),
        (
            "OSError: You are trying to access a gated repo.",
            "`export HF_TOKEN=$(hf auth token)`, and add `--env HF_TOKEN`",
        ),
        ("ModuleNotFoundError: No module named 'yaml'", "pyyaml is not installed there, because its index has none"),
    ],
)
def test_an_error_gets_the_fix_for_what_the_host_lacks(advice, message, fix):
    assert fix in advice.for_failure(["Traceback (most recent call last):", message])


@pytest.mark.parametrize(
    "line",
    ['    images = load("images")', "FileNotFoundError: 'sent/a'", "FileNotFoundError: 'images/b.png'", "KeyError: 1"],
)
def test_source_lines_and_files_that_sending_would_not_bring_get_none(advice, line):
    assert not advice.for_failure([line])


def test_an_error_without_a_path_gets_the_files_that_the_program_mentions(advice):
    assert advice.guess() == "if the program reads images, add `--send sent --send images`"


@pytest.mark.skipif(not shutil.which("ssh"), reason="OpenSSH's client is missing")
def test_a_login_after_a_drop_shares_no_connection_on_any_hop(tmp_path, monkeypatch):
    (tmp_path / "config").write_text(
        "Host far\nProxyJump first,me@second:2200\nHost first\nProxyJump gate\nHost *\nControlPath /tmp/%C\n"
    )
    (tmp_path / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {tmp_path}/config "$@"\n')
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    hops = []
    words = ssh_command(SshHost.parse("far"), may_prompt=False, is_unshared=True)
    while words:
        printed = subprocess.run(["ssh", "-G", *words[1:]], check=True, capture_output=True, text=True, timeout=60)
        used = dict(line.split(" ", 1) for line in printed.stdout.splitlines())
        assert not {"controlpath", "proxyjump"} & used.keys()
        hops.append(f"{used['hostname']}:{used['port']}")
        words = shlex.split(
            used.get("proxycommand", "").replace("'[%h]:%p'", "a:1").replace("%%", "%").replace("[%h]:%p", "a:1")
        )
    assert hops == ["far:22", "second:2200", "first:22", "gate:22"]
