"""Count the control messages of each machine in the steps of whole runs, which must train like one process."""

import json
from collections import Counter
from pathlib import Path

import msgspec
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import paceline
from paceline.split.control_rounds import MAX_NEIGHBOURS
from paceline.split.link_mesh import CONTROL, RELAYED
from tests.machines.pool import assert_weights

ROWS, PASSES, STEPS, COUNTED_STEP = 8, 2, 5, 3


def count_control_messages(links):
    """Return the sent and the received messages by the number of their operation, so that timing does not matter."""

    def counting(function, counts):
        def call(peer, topic, payload):
            inner, content = msgspec.msgpack.decode(payload)[2:] if topic == RELAYED else (topic, payload)
            if inner == CONTROL:
                counts[msgspec.msgpack.decode(content)[1]] += 1
            function(peer, topic, payload)

        return call

    sent, received = Counter(), Counter()
    links.post, links.on_message = counting(links.post, sent), counting(links.on_message, received)
    return sent, received


def train(worker=None):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.LayerNorm(8)) for _ in range(8))).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader, marks = DataLoader(torch.randn(ROWS * PASSES * STEPS, 8).double(), ROWS), [0]
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
        counts = count_control_messages(worker._mesh.links)
    for number, x in enumerate(loader, 1):
        (model(x) - x).square().mean().backward()
        if number % PASSES == 0:
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            marks.append(worker and worker._mesh.calls + 1)
    if worker:
        totals = [sum(each[number] for number in range(*marks[COUNTED_STEP : COUNTED_STEP + 2])) for each in counts]
        Path(worker.args["folder"], f"{worker.process_rank}.json").write_text(json.dumps(totals))
    return model.state_dict() if worker is None else None


@pytest.mark.parametrize("way", ["shares", "turns", "pipeline"])
def test_the_busiest_of_eight_machines_has_no_more_control_messages_than_one_of_four(tmp_path, way):
    most = {}
    for size in (2, 4, 8):
        split = {"pipeline": size, "micro_batches": 1} if way == "pipeline" else {way: [1] * size}
        settings = {"machines": size, "threads": 1, "runs": tmp_path, "args": {"folder": str(tmp_path)}} | split
        assert_weights(paceline.launch(f"{__file__}:train", progress=False, **settings).weights(), train(), 1e-10)
        counts = [json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(size)]
        print(f"{way} on {size} machines, sent and received in a step: {counts}")
        most[size] = max(map(max, counts))
    assert 0 < most[8] <= most[4] <= MAX_NEIGHBOURS * most[2]
