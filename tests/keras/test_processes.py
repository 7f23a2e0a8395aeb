"""Keras workers as launched processes, started after this process has used its backend."""

import numpy as np

import paceline
from examples import keras_digits
from paceline.check.runner import check
from paceline.integrations.keras import load_weights
from tests.keras.models import X, Y, build, train_killed, train_mixed


def test_three_backends_in_one_run_equal_one_process(tmp_path):
    expected, found = build(), build()
    expected.fit(X, Y, 21, epochs=15, shuffle=False, verbose=0)
    run = paceline.launch(train_mixed, workers=3, runs=str(tmp_path), progress=False)
    load_weights(found, run.folder)
    assert run.metrics["updates"] == 150
    error = max(np.abs(a - b).max() for a, b in zip(found.get_weights(), expected.get_weights(), strict=True))
    print(f"largest difference: {error:.1e}")
    assert error < 1e-5


def test_a_killed_worker_continues_at_its_batch(tmp_path):
    args = {"mark": str(tmp_path / "killed")}
    run = paceline.launch(train_killed, workers=1, on_failure="restart", args=args, runs=str(tmp_path), progress=False)
    assert (tmp_path / "killed").exists()
    assert run.metrics["updates"] == 30


def test_the_example_learns_with_keras_imported_before_the_fork(tmp_path):
    run = paceline.launch(keras_digits.train, workers=2, save_every=50, runs=str(tmp_path), progress=False)
    model = keras_digits.build()
    load_weights(model, run)
    assert model.evaluate(*keras_digits.load()[1], verbose=0)[1] > 0.8


def test_check_verifies_the_resume_and_finds_no_fault(tmp_path):
    report = check(paceline.Job(script="tests.keras.models:train_in_order", runs=str(tmp_path)))
    statuses = {name: finding.status for name, finding in report.findings.items()}
    assert statuses == {"one process": "not checked", "global batch": "not checked", "resume": "agrees"}
