"""Two joined machines fine-tune a pretrained model as one process does."""

import importlib
import json
import shutil

import pytest
import torch

import paceline


def test_serve_and_join_give_the_losses_of_one_process(shell):
    import finetune

    expected, model = finetune.train()
    shutil.copy(finetune.__file__, shell.folder)
    # With steps this short, the machines would choose to leave one of them idle.
    folder = shell.serve_and_join("finetune.py:train --machines 2 --pipeline 2")
    assert json.loads((shell.folder / "losses.json").read_text()) == pytest.approx(expected, abs=1e-4)
    found = paceline.Run(folder).weights()["classifier.weight"]
    torch.testing.assert_close(found, model.classifier.weight.detach(), rtol=0, atol=2e-5)


def test_the_integration_accepts_these_libraries(capfd):
    importlib.import_module("paceline.integrations.huggingface")
    assert "paceline:" not in capfd.readouterr().err
