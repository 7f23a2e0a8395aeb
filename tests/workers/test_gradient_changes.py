"""A write to a sent gradient is found even if it bypasses the version counter."""

import pytest
import torch

from paceline.train.exchange.gradient_changes import SentGradient


@pytest.mark.parametrize("transposed", [False, True])
@pytest.mark.parametrize(("start", "stop", "expected"), [(0, 9, True), (3, 6, True), (6, 9, False)])
def test_only_the_sent_elements_are_compared(transposed: bool, start: int, stop: int, expected: bool) -> None:
    gradient = torch.arange(9.0).view(3, 3)
    gradient[2, 2] = torch.nan
    gradient = gradient.T if transposed else gradient
    sent = SentGradient(gradient, gradient.flatten()[start:stop].clone(), start)
    assert not sent.is_changed(gradient)
    assert sent.is_changed(gradient.clone())
    assert sent.is_changed(None)
    torch.from_dlpack(gradient)[1, 0] = -1
    assert sent.is_changed(gradient) == expected
