"""The export of a federation that has trained a PEFT model."""

import pytest
import torch
from torch import nn

from paceline.federated import simulate

peft = pytest.importorskip("peft")


def test_a_peft_model_is_exported_as_an_adapter(tmp_path):
    def base():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(2, 2))

    def tune(worker):
        model = worker.prepare(peft.get_peft_model(base(), peft.LoraConfig(r=1, target_modules=["0"])))
        worker.weight(1)
        if not worker.evaluating:
            model.base_model.model[0].lora_B.default.weight.data += 1

    run = simulate(tune, clients=2, rounds=1, progress=False, runs=str(tmp_path))
    assert run.export(tmp_path / "adapter").endswith("as a PEFT adapter")
    loaded, x = peft.PeftModel.from_pretrained(base(), tmp_path / "adapter"), torch.ones(2)
    torch.testing.assert_close(loaded(x), run.model()(x))
    assert not torch.equal(loaded(x), base()(x))
