"""An accelerate program that was written for DDP on one disk runs unchanged on workers that share no disk."""

import pytest
import torch

from tests.support.terminals import Terminal, execute

PROGRAM = """
import os, sys
import torch
from accelerate import Accelerator

accelerator = Accelerator(cpu=True, project_dir=sys.argv[1])
if accelerator.is_main_process:
    os.makedirs(sys.argv[1])
torch.manual_seed(0)
encoder = torch.nn.Linear(4, 4).requires_grad_(False)
model = torch.nn.Linear(4, 4)
loader = torch.utils.data.DataLoader(torch.randn(32, 4), int(sys.argv[2]))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(loader))
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
for batch in loader:
    accelerator.backward(model(encoder(batch)).square().mean())
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
torch.save(model.state_dict(), f"{sys.argv[1]}/model.pt")
"""


@pytest.mark.timeout(600)
def test_a_schedule_from_the_whole_loader_ends_and_every_process_finds_the_output_folder(tmp_path):
    here = tmp_path / "here"
    there = tmp_path / "there"
    for folder in here, there:
        folder.mkdir()
        (folder / "train.py").write_text(PROGRAM)
    execute(here, "python train.py plain 4")
    invitation = here / "runs/r/invitation"
    settings = "--workers 2 --scheduler-steps per_worker --listen 127.0.0.1:0 --name r"
    with Terminal(here, f"paceline run {settings} -- train.py out 2") as run:
        run.wait_for(invitation.exists)
        execute(there, f"paceline join {invitation}")
        assert "will not finish" not in run.expect_exit()
    for folder in here, there:
        torch.testing.assert_close(torch.load(folder / "out/model.pt"), torch.load(here / "plain/model.pt"))
