"""A site's privacy ledger follows its name from folder to folder."""

import contextlib
import os
import shutil
from pathlib import Path

import pytest

from paceline import federated
from paceline.errors import TrainError
from paceline.federated import FederatedRun, Limits
from paceline.federated.privacy import epsilon
from paceline.federated.site import Site
from paceline.federated.site.known_folders import KnownFolders
from paceline.federated.site.state import FileStore
from tests.federated.test_pauses import private, study
from tests.federated.test_site import one_epoch

pytestmark = pytest.mark.usefixtures("fresh")

LIMITED = Limits(max_epsilon=100, share_initial=True)


def open_site(folder, name="a", is_chosen=False, limits=LIMITED, train=private):
    return Site(train, "a", folder=folder, limits=limits, known_folders=KnownFolders(name, Path(folder), is_chosen))


def spend(folder, rounds, **options):
    """Take part in a study of a new enrolment, and return the site's ε."""
    site = open_site(folder, **options)
    study(site, rounds, run=os.urandom(4).hex())
    return site.epsilon


def after(rounds):
    return pytest.approx(epsilon(5.0, 1, rounds))


def test_the_limit_holds_when_a_new_key_lands_in_another_folder_under_another_file_name():
    limits = Limits(max_epsilon=epsilon(5.0, 1, 3) + 1e-6, share_initial=True)
    for name in "spring", "autumn":
        Path(name).mkdir()
        with federated.serve(sites=["north"], rounds=2, name=name, evaluate_every=0, progress=False) as server:
            federated.join(private, shutil.move(server.key("north"), f"{name}/{name}.key"), limits=limits)
            server.wait(60)
    summary = FederatedRun("runs/autumn").summary()
    assert (summary["status"], summary["applied_rounds"]) == ("privacy budget spent", 1)


def test_each_update_counts_once_in_whichever_folder_the_site_continues(capsys):
    assert spend("one", 2) == after(2)
    assert "starts a new privacy ledger" in capsys.readouterr().err
    assert [spend(folder, 1) for folder in ("two", "one", "two")] == [after(3), after(4), after(5)]
    shutil.rmtree("one")
    Path("two").rename("three")
    assert spend("three", 1) == after(6)
    assert "ledger" not in capsys.readouterr().err
    assert spend("four", 1, name="b") == after(1)


def test_a_copied_folder_shares_its_past_but_not_its_further_updates():
    spend("one", 2)
    shutil.copytree("one", "copy")
    assert [spend(folder, 1) for folder in ("one", "copy", "one", "copy")] == [after(n) for n in (3, 4, 5, 6)]


@pytest.mark.parametrize(
    "record",
    [
        {"example": [[5.0, 1.0, 0, 7]], "client": [[0.0, 1.0, 0, 7]]},
        {"folder": "id", "ledgers": {"id": ([[5.0, 1.0, 0, 7]], [[0.0, 1.0, 0, 7]])}},
    ],
)
def test_a_released_ledger_counts_once_in_the_next_folder(record):
    FileStore("old/state")["privacy"] = record
    open_site("old")
    assert [spend(folder, 1) for folder in ("new", "old", "new")] == [after(8), after(9), after(10)]


@pytest.mark.parametrize("reason", ["is gone", "no max_epsilon", "given another folder", "without noise"])
def test_a_ledger_that_does_not_count_is_named(reason, capsys):
    spend("one", 2, **{"train": one_epoch, "limits": None} if reason == "without noise" else {})
    if reason == "is gone":
        shutil.rmtree("one")
    limits = None if reason == "no max_epsilon" else LIMITED
    assert spend("two", 1, limits=limits, is_chosen=reason == "given another folder") == after(1)
    (line,) = [line for line in capsys.readouterr().err.splitlines() if "ε does not include" in line]
    assert str(Path("one").resolve()) in line
    assert reason in line


def test_a_site_works_without_a_writable_home(monkeypatch, capsys):
    Path("file").touch()
    monkeypatch.setenv("XDG_STATE_HOME", "file")
    assert spend("one", 2) == after(2)
    assert "will not follow a moved key" in capsys.readouterr().err


@pytest.mark.parametrize("check", [False, True])
def test_a_real_site_whose_budget_is_spent_has_not_failed(check, capfd):
    limits = Limits(max_epsilon=0.01, share_initial=True)
    with contextlib.suppress(TrainError), federated.serve(sites=["north"], name="run", check=check) as server:
        with pytest.raises(TrainError, match="privacy budget") as raised:
            federated.join(private, server.key("north"), limits=limits)
        server.wait(60)
    shown = f"{raised.value} {capfd.readouterr().err} {FederatedRun('runs/run')}".replace(os.getcwd(), "")
    assert "fail" not in shown
