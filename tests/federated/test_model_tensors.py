"""Which of a model's tensors are local, and which frozen ones the sites compare."""

import hashlib
from collections import OrderedDict

import pytest
import torch
from torch import nn

from paceline.errors import ModelError
from paceline.federated import model_tensors
from paceline.federated.model_tensors import ModelTensors, combined_hash
from paceline.model.tensor_hashes import digest_of


class LlamaRMSNorm(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(2, 2, bias=False)


def network() -> nn.Module:
    block = nn.Sequential(OrderedDict(bn=nn.BatchNorm2d(2), down=nn.Sequential(nn.Linear(2, 2), nn.SyncBatchNorm(2))))
    layers = OrderedDict(bn=nn.BatchNorm1d(2), block=block, ln=nn.LayerNorm(2), rms=LlamaRMSNorm(), drop=nn.Dropout())
    return nn.Sequential(layers | {"style": nn.InstanceNorm1d(2, track_running_stats=True)})


@pytest.fixture
def notices(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    said: list[str] = []
    monkeypatch.setattr(model_tensors, "notice", said.append)
    return said


@pytest.mark.parametrize(
    ("pattern", "layers"),
    [
        ("type:BatchNorm", ["bn", "block.bn", "block.down.1"]),
        ("type:_BatchNorm", ["bn", "block.bn", "block.down.1"]),
        ("type:BatchNorm2d", ["block.bn"]),
        ("type:LayerNorm", ["ln"]),
        ("type:*RMSNorm", ["rms"]),
    ],
)
def test_a_type_selects_all_tensors_of_its_modules(pattern: str, layers: list[str]) -> None:
    model = network()
    expected = [name for name in model.state_dict() if name.startswith(tuple(f"{each}." for each in layers))]
    assert list(ModelTensors(model, [pattern]).local) == expected
    assert list(ModelTensors(nn.DataParallel(model), [pattern]).local) == expected


@pytest.mark.parametrize("pattern", ["type:Batchnorm", "type:Dropout", "type:"])
def test_a_type_without_tensors_is_an_error_that_lists_the_types(pattern: str) -> None:
    with pytest.raises(ModelError, match="matches no tensor") as error:
        ModelTensors(network(), [pattern])
    assert "type:BatchNorm1d, type:BatchNorm2d" in error.value.fix
    assert "Dropout" not in error.value.fix


def test_names_that_miss_some_batch_norms_give_a_notice(notices: list[str]) -> None:
    ModelTensors(network(), ["*.bn*"])
    [text] = notices
    assert "of bn, block.down.1 are sent" in text
    assert '"type:BatchNorm"' in text


@pytest.mark.parametrize("patterns", [[], ["ln"], ["style"], ["*bn", "*down.1"], ["bn", "type:BatchNorm"]])
def test_all_or_none_of_a_kind_gives_no_notice(patterns: list[str], notices: list[str]) -> None:
    ModelTensors(network(), patterns)
    assert not notices


def test_the_frozen_hash_of_a_plain_model_is_the_released_one() -> None:
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2))
    tensors = ModelTensors(model)
    released = hashlib.sha256((digest_of(model[0].bias) + digest_of(model[0].weight)).encode()).hexdigest()
    assert tensors.frozen_hash() == tensors.released_frozen_hash() == released
    with torch.no_grad():
        model[0].bias += 1
    assert combined_hash(tensors.frozen_digests()) == tensors.frozen_hash() != released
    assert ModelTensors(model[1]).frozen_hash() == ""
