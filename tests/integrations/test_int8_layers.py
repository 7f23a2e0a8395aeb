"""An 8-bit layer of bitsandbytes changes its own attributes as it runs. That must not make machines repeat a pass."""

import pytest
import torch
from bitsandbytes.nn import Linear8bitLt

from paceline.model.passes import quantized, trials
from paceline.split.sharing.snapshots import Snapshot


@pytest.fixture
def model():
    model = torch.nn.Sequential(Linear8bitLt(16, 16, bias=False, has_fp16_weights=False, threshold=6.0)).to("cpu")
    quantized.keep_formats(model)
    model(torch.ones(2, 16))  # The first call sets the layer up.
    return model


def test_a_trial_leaves_the_weight_in_its_own_memory(model):
    address = model[0].weight.data_ptr()
    with trials.undone(model, model.forward), trials.trial_pass(model, torch.device("cpu")):
        model(torch.ones(2, 16))
    assert model[0].weight.data_ptr() == address


def test_outliers_are_no_effect_of_a_pass(model):
    model.eval()  # A CPU then takes the kernel that a GPU also trains with.
    before = Snapshot(model)
    model(torch.full((2, 16), 10.0))
    assert before.is_current
