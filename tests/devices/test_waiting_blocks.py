"""Before it is split, a model that is too large for its device acts like one that is there."""

import copy

import pytest
import torch
from torch import nn

from paceline.model import waiting_blocks
from paceline.model.passes.forward_wrapper import remove_wrappers
from tests.devices.fake_module import module

DEVICE = torch.device("fake", 0)
LAYER_BYTES = 4 * 65 * 64
ROWS = torch.ones(2, 64)


def layers(count=8):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(64, 64) for _ in range(count)))


def placed(model):
    return sum(not layer.weight.is_cpu for layer in model)


@pytest.fixture(autouse=True)
def _room_for_five_layers(monkeypatch):
    monkeypatch.setattr(module, "_allocations", [{}])
    monkeypatch.setattr(module, "capacity_bytes", 5 * LAYER_BYTES)


@pytest.fixture
def large():
    model = layers()
    assert waiting_blocks.hold_back_if_large(model, DEVICE)
    return model.to(DEVICE)


def test_the_device_counts_live_tensors_and_runs_out_of_memory():
    view = torch.ones(100, device=DEVICE)[:1]
    assert module.memory_allocated() == 400
    del view
    assert module.memory_allocated() == 0
    with pytest.raises(torch.OutOfMemoryError):
        layers().to(DEVICE)


def test_a_model_that_fits_moves_whole():
    model = layers(4)
    assert not waiting_blocks.hold_back_if_large(model, DEVICE)
    assert placed(model.to(DEVICE)) == 4


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_a_large_model_and_its_copy_compute_on_the_device(large, mode):
    address = large[3].weight.data_ptr()
    for model in (large, copy.deepcopy(large)):
        with mode():
            output = model(ROWS.to(next(model.parameters()).device))
            assert output.device == DEVICE
            assert torch.equal(output.cpu(), layers()(ROWS))
        assert placed(model) == 1
    assert large[3].weight.data_ptr() == address


def test_a_change_during_a_call_is_kept():
    model = nn.Sequential(*(nn.Sequential(layer) for layer in layers()))
    model[3][0].register_forward_hook(lambda layer, _, output: output + layer.bias.data.zero_())
    waiting_blocks.hold_back(model, DEVICE)
    with torch.no_grad():
        model.to(DEVICE)(ROWS.to(DEVICE))
    assert model[3][0].bias.is_cpu
    assert not model[3][0].bias.any()


def test_blocks_stay_for_a_backward_pass(large):
    plain = layers()
    for model, rows in ((plain, ROWS), (large, ROWS.to(DEVICE))):
        model[:6].requires_grad_(False)
        model[7].requires_grad_(False)
        model(rows).sum().backward()
    assert torch.equal(large[6].weight.grad.cpu(), plain[6].weight.grad)


def test_a_large_model_can_be_cast_and_taken_back_to_the_host(large):
    assert placed(large.to(DEVICE, torch.float64)) == 1
    assert torch.equal(large.cpu()(ROWS.double()), layers().double()(ROWS.double()))


def test_splitting_ends_the_wait(large):
    remove_wrappers(large)
    assert placed(large[:3].to(DEVICE)) == 3


@pytest.mark.parametrize(
    "read",
    [
        lambda model: model[1].weight,
        lambda model: list(model.parameters())[-1],
        lambda model: model.state_dict()["1.bias"],
        lambda model: copy.deepcopy(model).cpu().to(DEVICE)[1].weight,
        lambda model: model(ROWS.to(DEVICE)),
    ],
)
def test_a_model_that_fits_arrives_when_it_is_used(read):
    model = layers(2)
    with waiting_blocks.held_back_until_used(model, DEVICE):
        model.to(DEVICE)
    assert module.memory_allocated() == LAYER_BYTES
    assert read(model).device == DEVICE


def test_loaded_optimizer_state_takes_no_room():
    plain = layers(4)
    trained = torch.optim.Adam(plain.parameters())
    plain(ROWS).sum().backward()
    trained.step()
    model = layers(4).to(DEVICE)
    optimizer = torch.optim.Adam(model.parameters())
    with waiting_blocks.loading_state_on_host(optimizer):
        optimizer.load_state_dict(trained.state_dict())
    torch.testing.assert_close(optimizer.state_dict()["state"], trained.state_dict()["state"])
    assert torch.equal(model(ROWS.to(DEVICE)).cpu(), layers(4)(ROWS))
