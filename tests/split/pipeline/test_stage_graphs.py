"""A loss must not lead into the graph that only one stage has."""

import pytest
import torch
from torch import nn

from paceline.errors import ModelError
from paceline.split.sharing.stage_graphs import StageGraphs


def test_a_loss_that_uses_a_stages_tensor_names_the_stage():
    graphs = StageGraphs()
    weight = torch.ones(2, requires_grad=True)
    before = weight * 2
    with graphs.building("blocks.0"):
        kept = weight.sin()
    graphs.check(before.sum() + weight.cos().sum())
    with pytest.raises(ModelError, match=r"a tensor from blocks\.0"):
        graphs.check([before.sum() + kept.sum()])


def test_the_loss_may_use_a_weight_that_autocast_has_cast_for_a_stage():
    graphs = StageGraphs()
    head = nn.Linear(2, 2)
    with torch.autocast("cpu", torch.bfloat16):
        with graphs.building("head"):
            inside = head(torch.ones(1, 2))
        outside = head(torch.ones(1, 2))
    assert inside.grad_fn.next_functions[0] == outside.grad_fn.next_functions[0]
    graphs.check(outside.sum())
