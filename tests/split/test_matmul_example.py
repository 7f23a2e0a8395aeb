"""The matrix multiplication example is exact, and sends the bytes that `paceline calc matmul` predicts."""

import json

import pytest

from examples import matmul
from paceline import cli
from tests.support.ranks import run_ranks


@pytest.mark.parametrize("ranks", [4, 9])
def test_the_bytes_match_calc(ranks, capsys):
    assert cli.run(f"calc matmul --rows 6 --inner 36 --columns 72 --ranks {ranks} --json".split()) == 0
    predicted = {line["name"]: line["value"] for line in json.loads(capsys.readouterr().out)["results"]}
    for results in run_ranks({"tensor": ranks}, lambda mesh: matmul.measure(6, 36, 72)):
        assert {layout: sent_bytes for layout, (sent_bytes, _) in results.items()} == pytest.approx(predicted)
        assert all(error < 1e-5 for _, error in results.values())
