"""A training script whose weights record how often each example was used, and at which learning rate.

Each example of each epoch has its own element in two parameters. Adam without momentum moves an element by exactly the
learning rate, however the gradient was averaged. That rate is 1 for `uses`, and falls from 1 to 0 for `rates`.
"""

from __future__ import annotations

import os
import time
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EPOCHS, EXAMPLES, BATCH = 8, 48, 2

RECOVERED = "recovered"
"""Until this file exists, steps get ever slower, so that the run outlasts its faults."""


class WorkerSideAdam(torch.optim.Adam):
    """Steps on the workers, like any custom optimizer."""


def train(worker: Any) -> None:
    model = nn.ParameterDict({name: nn.Parameter(torch.zeros(EPOCHS, EXAMPLES)) for name in ("uses", "rates")})
    groups = [{"params": [model[name]]} for name in ("uses", "rates")]
    optimizer: torch.optim.Optimizer
    if worker.args["optimizer"] == "sgd":
        optimizer = torch.optim.SGD(groups, lr=1.0)
    else:
        kind = WorkerSideAdam if worker.args["optimizer"] == "custom" else torch.optim.Adam
        optimizer = kind(groups, lr=1.0, betas=(0.0, 0.0))
    loader = DataLoader(TensorDataset(torch.arange(EXAMPLES)), batch_size=BATCH, shuffle=True)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    steps = EPOCHS * len(loader)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, [lambda _: 1.0, lambda step: 1 - step / steps])
    for epoch in worker.epochs(EPOCHS):
        for (examples,) in loader:
            if not os.path.exists(RECOVERED):
                time.sleep(0.02 * 1.8**epoch)
            (-(model["uses"] + model["rates"])[epoch, examples].sum()).backward()
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
