"""The example GPT, launched with its fused qkv split, gives the weights of one process and a pipeline timeline."""

import pytest
import torch
from torch.utils.data import DataLoader

import paceline
from examples.bytes_lm import GPT, loss_of
from paceline.store.events.summary import load_summary


def train(worker=None):
    torch.manual_seed(0)
    model = GPT(context=6, width=16, layers=2, heads=4).double()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2, eps=1e-4, foreach=True)
    loader = DataLoader(torch.randint(256, (80, 7)), batch_size=4 // (worker.data_world if worker else 1))
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for tokens in loader:
        optimizer.zero_grad(set_to_none=False)
        loss_of(model, tokens[:, :-1], tokens[:, 1:]).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
    return None if worker else dict(model.state_dict())


@pytest.mark.parametrize("other", ["fsdp=2", "pipeline=2,micro_batches=2"])
def test_twenty_steps_match_one_process(other, tmp_path):
    run = paceline.launch(train, workers=1, parallel=f"tensor=2,{other}", threads=1, runs=tmp_path, progress=False)
    torch.testing.assert_close(run.weights(), train(), rtol=0, atol=1e-10)
    timelines = load_summary(run.folder).pipelines
    assert [timeline.step for timeline in timelines] == ([16] if "pipeline" in other else [])
    for timeline in timelines:
        tasks = [(span.stage, span.micro_batch, span.kind) for span in timeline.spans]
        assert len(tasks) == len(set(tasks))  # one step of one tensor rank
        assert len({(span.rank, span.micro_batch, span.kind) for span in timeline.spans}) == 8
        assert 0 < timeline.bubble < 1
