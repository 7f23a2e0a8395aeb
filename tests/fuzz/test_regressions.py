"""Messages with which fuzzing has broken the server."""

import math

import pytest
import torch

from paceline.errors import FrameError
from paceline.federated import messages as m
from paceline.federated.compression import compress
from tests.federated.server.driver import Driver
from tests.fuzz.parsers import pack, unpack

W = torch.zeros(2)


def test_an_empty_tensor_cannot_have_a_size_that_overflows() -> None:
    with pytest.raises(FrameError, match="a tensor has the shape"):
        unpack(pack(m.Initial({"w": torch.empty(2**62, 0)})), m.ToServer)
    assert unpack(pack(m.Initial({"w": torch.empty(50_000, 0, 4096)})), m.ToServer).weights["w"].shape[0] == 50_000


def test_an_update_with_a_negative_seed_is_rejected() -> None:
    driver = Driver(w=torch.zeros(1, 1000), codec="randk")
    delta = compress("randk", {"w": torch.ones(1, 1000)}, {})[0]
    driver.send("a", m.Update(1, 1.0, delta))
    delta["w"][:8] = 255  # The payload begins with the seed.
    driver.send("b", m.Update(1, 1.0, delta))
    assert driver.events("rejected", "client") == ["b"]
    assert sum(driver.w[0]) == 10


@pytest.mark.parametrize(
    ("model", "reason"),
    [
        (m.Initial({"__metadata__": W}), "safetensors"),
        (m.Initial({"w": W}, aliases={"__metadata__": "w"}), "safetensors"),
        (m.Initial({"w": W, "v": W + 1}, aliases={"w": "v"}), "both a tensor and a further name"),
    ],
)
def test_a_model_that_cannot_be_exported_is_rejected(model: m.Initial, reason: str) -> None:
    driver = Driver(w=None)
    driver.send("a", model)
    assert reason in driver.events("rejected", "reason")[0]
    assert isinstance(driver.tasks["b"], m.Initialize)


def test_a_tensor_has_no_more_dimensions_than_numpy_allows() -> None:
    deepest = torch.ones((1,) * 31, dtype=torch.complex64)
    assert Driver(w=unpack(pack(m.Initial({"w": deepest})), m.ToServer).weights["w"]).tasks.keys() == {"a", "b"}
    with pytest.raises(FrameError, match="length <= 31"):
        unpack(pack(m.Initial({"w": deepest[None]})), m.ToServer)


def test_an_infinite_float8_buffer_is_averaged() -> None:
    start, end = (torch.tensor([value, -math.inf]).to(torch.float8_e5m2) for value in (math.inf, 2.0))
    driver = Driver("a", buffers={"limit": start})
    driver.update("a", 1.0, buffers={"limit": end})
    assert driver.server.state.weights["limit"].float().tolist() == [2.0, -math.inf]
