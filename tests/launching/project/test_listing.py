"""Which files of a project are offered, and what its owner is told."""

import os
import shutil
import string
import subprocess
from pathlib import Path

import pytest

from paceline.errors import JobError
from paceline.job import Job
from paceline.launching.cluster.invitation import Invitation
from paceline.launching.project import listing, offer, rules
from paceline.launching.project.rules import Reason
from paceline.run.launcher.mirror import _served_here

pytestmark = pytest.mark.usefixtures("project")

JOB = Job(script="train.py", offer_project=True, listen="127.0.0.1:0")
LETTERS = string.ascii_letters


def write(*paths, text="x"):
    for path in map(Path, paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def offered(resume=None):
    return {file.path for file in offer.prepare(JOB, resume).files} - {"train.py"}


def publish(job=JOB):
    said = []
    offer.publish(offer.prepare(job, None), job, Path("runs/r").absolute(), said.append)
    return said


def test_the_root_marker_is_the_only_dotfile_that_travels():
    write(".project-root", ".project-root2", "a/.project-root")
    assert offered() == {".project-root"}
    assert rules.path_problem(".project-root/a") == Reason.DOTFILE
    write(".project-root", text=f"hf_{LETTERS[:34]}")
    assert not offered()


def test_each_kind_of_file_stays_home_for_its_reason():
    kept = {"tokenizer.json", "tokens.txt", "special_tokens_map.json", "env/cartpole.py", "größe 1.txt"}
    write(*kept, ".env", "a/id_rsa", "hf_token.txt", ".git/config", "../outside", "big", "a\x1bb", "c\udcff", "a.log")
    write("runs/x", "venv/pyvenv.cfg", "__pycache__/a.pyc", "copy/job.toml", "copy/environment.json")
    os.truncate("big", rules.MAX_FILE_BYTES + 1)
    os.mkfifo("pipe")
    for link, target in {"out": "../outside", "up": "..", "settings": ".env", "loop": "loop", "here": "."}.items():
        os.symlink(target, link)
    assert offered() == kept
    assert offer.prepare(JOB, None).withheld == {
        Reason.SECRET: [".env", "hf_token.txt", "a/id_rsa"],
        Reason.OUTSIDE: ["out", "up"],
        Reason.TOO_LARGE: ["big"],
        Reason.DOTFILE: [".git/"],
        Reason.DEAD_LINK: ["here", "loop", "settings"],
        Reason.SPECIAL: ["pipe"],
        Reason.BAD_NAME: [r"a\x1bb", r"c\udcff"],
        Reason.GENERATED: ["__pycache__/", "a.log", "copy/", "runs/", "venv/"],
    }
    assert all(line.isprintable() for line in publish())


@pytest.mark.parametrize(
    ("text", "is_secret"),
    [
        (f"-----BEGIN OPENSSH PRIVATE KEY-----\n{LETTERS}", True),
        (f"-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\n{LETTERS}", True),
        (rf'"private_key": "-----BEGIN PRIVATE KEY-----\n{LETTERS}', True),
        (f"hub_token: hf_{LETTERS[:34]}", True),
        (f"ghp_{LETTERS[:36]}", True),
        (f"id=AKIA{LETTERS[-16:]}", True),
        (f"sk-proj-{LETTERS * 2}", True),
        (f"export WANDB_API_KEY={LETTERS[:40]}", True),
        (str(Invitation("tls:127.0.0.1:7000#abc", bytes(range(32)))), True),
        ("hf_" + "x" * 34, False),
        (f"task-{LETTERS[:48]} hf_hub_download", False),
        ("A key starts with -----BEGIN PRIVATE KEY----- and is secret.", False),
    ],
)
def test_a_secret_is_found_by_content_even_across_two_reads(text, is_secret, monkeypatch):
    monkeypatch.setattr(listing, "READ_BYTES", 200)
    write("sft.yaml", text=" " * 385 + text)
    os.symlink("sft.yaml", "link")
    assert offered() == (set() if is_secret else {"sft.yaml", "link"})


@pytest.mark.skipif(not shutil.which("git"), reason="git is the reference")
@pytest.mark.parametrize(
    ("above", "own", "nested"),
    [
        ("*.csv", "!a/", ""),
        ("*.csv", "", "!x.csv"),
        ("server/a/b", "/x.csv  \r\n# y.txt", ""),
        ("", "*\n!*/\n!*.py\n!y.txt", ""),
        ("", "a/**\n!a/x.csv", ""),
        ("", "a/\n!a/x.csv", "!y.txt"),
        ("*.txt", "!a/*\nx.csv/", "/x.*"),
        ("**/b/*.csv", "a/**/y.txt\n[\n!\n\\", ""),
    ],
)
def test_ignore_rules_are_those_of_git_with_and_without_a_repository(above, own, nested):
    write(*(f"{folder}/{name}" for folder in (".", "a", "a/b", "b") for name in ("x.csv", "y.txt")))
    for folder, text in (("..", above), (".", own), ("a", nested)):
        write(f"{folder}/.gitignore", text=text)
    without_git = offered()
    subprocess.run(["git", "init", "-q", ".."], check=True, timeout=60)
    found = subprocess.check_output(["git", "ls-files", "-o", "--exclude-standard"], text=True, timeout=60)
    assert offered() == without_git == {path for path in found.split() if path.endswith(("csv", "txt"))}


def test_a_repository_has_its_own_and_the_users_rules_but_not_its_parents():
    write("a", "b", "c")
    for file, name in {"../.gitignore": "a", ".git/info/exclude": "b", "../config/git/ignore": "c"}.items():
        write(file, text=name)
    assert offered() == {"a"}


@pytest.mark.skipif(not shutil.which("git"), reason="git makes the repository")
@pytest.mark.parametrize("place", ["tree", "main/ignored"])
def test_every_rule_of_git_counts_in_a_second_working_tree_and_in_an_ignored_folder(place, monkeypatch):
    write("users-rules", text="a")
    write(
        "gitconfig", text=f"[core]\nexcludesFile = {os.getcwd()}/users-rules\n[user]\nname = n\nemail = n@example.org"
    )
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.path.abspath("gitconfig"))
    for words in ("init main", "-C main commit --allow-empty -m Start", "-C main worktree add ../tree"):
        subprocess.run(["git", *words.split()], check=True, capture_output=True, timeout=60)
    write("main/.git/info/exclude", text="b\nignored/")
    write(*(f"{place}/{name}" for name in ("a", "b", ":c", "inner/b", "inner/d", "inner/e")))
    monkeypatch.chdir(place)
    if place == "tree":
        subprocess.run(["git", "init", "-q", "inner"], check=True, timeout=60)
    write("inner/.git/info/exclude" if place == "tree" else "inner/.gitignore", text="d")
    assert offered() == {":c", "inner/e"}


def test_long_lists_are_shortened_and_a_missing_argument_is_named():
    write(".env", *(f".a{index}" for index in range(50)))
    _, staying, missing = publish(Job(command=["fit", "--config=.a7"], offer_project=True, listen=JOB.listen))
    assert staying == "Staying here: .env (keys or credentials); .a0, .a1, .a10, .a11 and 46 more (dotfiles)."
    assert "names .a7," in missing
    assert ".a49" in Path("runs/r", offer.FILE).read_text()


@pytest.mark.parametrize(("limit", "value"), [("MAX_FILES", 3), ("MAX_TOTAL_BYTES", 300)])
def test_a_limit_stops_a_new_run_but_output_does_not_stop_a_resume(limit, value, monkeypatch):
    monkeypatch.setattr(rules, limit, value)
    publish()
    write("helper.py", *(f"out/{index}.py" for index in range(5)), "model.pt", text="x" * 100)
    assert offered(resume=Path("runs/r")) == {"helper.py"}
    with pytest.raises(JobError, match=rf"more than {value} .*\.gitignore, such as out/"):
        offered()


def test_a_resume_elsewhere_does_not_offer_that_folder(project, monkeypatch):
    publish()
    monkeypatch.chdir("..")
    with pytest.raises(JobError, match="resume it in the project's folder"):
        offered(resume=project / "runs/r")


def test_a_mirror_does_not_inherit_the_offer():
    assert not _served_here(JOB, "127.0.0.1").offer_project


def test_folders_and_runs_that_cannot_be_offered(project):
    with pytest.raises(JobError, match="no machine can join"):
        offer.prepare(Job(offer_project=True), None)
    write("../.gitignore", text="*")
    with pytest.raises(JobError, match=r"no file to offer; train.py \(ignored"):
        offered()
    for home in project, project / "user":
        os.environ["HOME"] = str(home)
        with pytest.raises(JobError, match="home folder"):
            offered()
