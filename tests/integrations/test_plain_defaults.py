"""Without settings, `paceline run` gives a program the seed, the order and the batch of its plain command."""

import itertools
import os
import tomllib

import accelerate
import pytest
import torch

import paceline
from paceline.integrations.huggingface import Accelerator
from tests.support.terminals import Terminal, execute

pytestmark = pytest.mark.timeout(900)

RUN = "paceline run --machines 2 --shares 1,1"

SHUFFLING = """
import random, sys
import numpy as np, torch
from accelerate import Accelerator
from torch.utils.data import DataLoader, IterableDataset

ROWS = torch.arange(64.0).reshape(16, 4).sin()

class Shuffled(torch.utils.data.Sampler):
    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        order = torch.randperm(len(ROWS))[np.random.permutation(len(ROWS))].tolist()
        random.shuffle(order)
        return iter(order)

class Stream(IterableDataset):
    def __iter__(self):
        return (ROWS[index] for index in Shuffled())

kind, *seeds = sys.argv[1:]
for seed in map(int, seeds):
    for set_seed in (torch.manual_seed, np.random.seed, random.seed):
        set_seed(seed)
accelerator = Accelerator(cpu=True)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
loader = DataLoader(Stream(), 4) if kind == "stream" else DataLoader(ROWS, 4, sampler=Shuffled())
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.5), loader)
for epoch in range(3):
    for rows in loader:
        accelerator.backward((model(rows + 0.1 * random.random()) - rows).square().mean())
        optimizer.step()
        optimizer.zero_grad()
accelerator.save(model.state_dict(), "weights.pt")
"""


def weights_after(folder, command):
    execute(folder, command)
    weights = torch.load(folder / "weights.pt")
    (folder / "weights.pt").unlink()
    return weights


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)


def test_a_seeded_stream_has_the_plain_order_also_after_a_resume(tmp_path):
    (tmp_path / "train.py").write_text(SHUFFLING)
    expected = weights_after(tmp_path, "python train.py stream 5")
    assert_same(weights_after(tmp_path, f"{RUN} --name r --save-every 7 -- train.py stream 5"), expected)
    assert_same(weights_after(tmp_path, "paceline run --resume runs/r"), expected)


def test_an_unseeded_program_is_the_plain_one_with_the_recorded_seed_also_after_a_resume(tmp_path):
    (tmp_path / "train.py").write_text(SHUFFLING)
    found = weights_after(tmp_path, f"{RUN} --name r --save-every 7 -- train.py sampler")
    seed = tomllib.loads((tmp_path / "runs/r/job.toml").read_text())["seed"]
    assert seed != 0
    assert_same(found, weights_after(tmp_path, f"python train.py sampler {seed}"))
    assert_same(weights_after(tmp_path, "paceline run --resume runs/r"), found)


GUARDED = """
import bz2, os, pathlib, tarfile, torch
from accelerate import Accelerator, PartialState
from lightning.pytorch.utilities import rank_zero_only
from transformers import TrainingArguments

def note(name):
    open(os.path.join(os.environ["NOTES"], name), "x").close()  # A second machine would fail here.

for name, passes in [("state", PartialState().is_main_process), ("arguments", TrainingArguments("out").should_save)]:
    if passes:
        note(name)
rank_zero_only(note)("rank zero")
torch.manual_seed(0)
accelerator = Accelerator(cpu=True)
if accelerator.is_main_process:
    os.makedirs("logs/first")
    for name in ("steps", "tar", "bz2", "text"):
        os.makedirs(name)
if accelerator.is_last_process:
    note("last")
accelerator.on_process(note, process_index=0)("process 0")
log = open("logs/first/losses.txt", "w")
tarfile.open("tar/code.tar", "w").close()
bz2.open("bz2/rows.bz2", "w").close()
pathlib.Path("text/settings.txt").write_text("lr")
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
loader = torch.utils.data.DataLoader(torch.randn(16, 4), 4, shuffle=True)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
for epoch in range(5):
    for rows in loader:
        accelerator.backward(model(rows + torch.randn(4)).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        torch.save(rows, "steps/last.pt")
        if accelerator.is_main_process:
            print(torch.rand(()), file=log)
    if accelerator.is_main_process and epoch == 2:
        break
if accelerator.is_main_process:
    note("release")
    torch.save(model.state_dict(), "weights.pt")
"""

READS_GUARDED_FILE = """
import accelerate
accelerator = accelerate.Accelerator(cpu=True)
if accelerator.is_main_process:
    open("rows.txt", "w").close()
accelerator.wait_for_everyone()
open("rows.txt").close()
accelerator.wait_for_everyone()
"""


def folders_with(program, parent, *names):
    for name in names:
        (parent / name / "notes").mkdir(parents=True)
        (parent / name / "train.py").write_text(program)
    return [parent / name for name in names]


def run_on_two_disks(first, second, code=0):
    """Return the first machine's output."""
    notes = str(first / "notes")
    invitation = first / "runs/r/invitation"
    with Terminal(first, f"{RUN} --name r --listen 127.0.0.1:0 -- train.py", NOTES=notes) as run:
        run.wait_for(invitation.exists)
        with Terminal(second, f"paceline join {invitation}", NOTES=notes):
            return run.expect_exit(code)


def test_guarded_code_runs_once_and_may_create_folders_draw_and_stop(tmp_path):
    plain, first, second = folders_with(GUARDED, tmp_path, "plain", "first", "second")
    execute(plain, "python train.py", NOTES="notes")
    run_on_two_disks(first, second)
    assert sorted(os.listdir(first / "notes")) == sorted(os.listdir(plain / "notes"))
    assert_same(torch.load(first / "weights.pt"), torch.load(plain / "weights.pt"))
    assert not (second / "weights.pt").exists()


def test_a_file_that_only_the_main_process_has_written_is_explained(tmp_path):
    first, second = folders_with(READS_GUARDED_FILE, tmp_path, "first", "second")
    assert "Use is_local_main_process" in run_on_two_disks(first, second, code=1)


ON_TWO_GPUS = """
import sys, torch
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Sequential):
    def forward(self, rows):
        return {"loss": super().forward(rows).square().mean()}

def trainer(size):
    torch.manual_seed(0)
    settings = {"optim": "sgd", "learning_rate": 0.5, "save_strategy": "no", "report_to": "none", "use_cpu": True}
    args = TrainingArguments("out", per_device_train_batch_size=size, per_device_eval_batch_size=size, **settings)
    model = Model(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    return lambda: Trainer(model, args, train_dataset=[{"rows": row} for row in torch.randn(16, 4)]), args

if "plain" in sys.argv:
    build, args = trainer(4)
else:
    from paceline.launching.program import host_gpus

    host_gpus.DEVICE_TYPE = "cpu"  # The CPU stands for the GPU that this copy sees.
    build, args = trainer(2)
    args._n_gpu = 1
    assert build().args.train_batch_size == 2
    build, args = trainer(2)
built = build()
assert args.train_batch_size == args.eval_batch_size == 4
built.train()
weights = built.model.state_dict()
if built.is_world_process_zero():
    torch.save(weights, "weights.pt")
"""


def test_trainer_keeps_the_batch_of_a_host_with_two_gpus(tmp_path):
    (tmp_path / "train.py").write_text(ON_TWO_GPUS)
    expected = weights_after(tmp_path, "python train.py plain")
    assert_same(weights_after(tmp_path, f"env CUDA_VISIBLE_DEVICES=0,1 {RUN} -- train.py"), expected)


def cycle_batches(worker=None):
    accelerator = Accelerator(worker, cpu=True) if worker else accelerate.Accelerator(cpu=True)
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    loader = torch.utils.data.DataLoader(torch.randn(10, 4), 4)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    for rows in itertools.islice(itertools.cycle(loader), 8):
        accelerator.backward(model(rows).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    return model


def test_machines_train_on_cached_batches_as_one_process_does_without_a_warning(tmp_path, capfd):
    run = paceline.launch(cycle_batches, machines=2, shares="1,1", threads=1, runs=str(tmp_path))
    assert "itertools.cycle" not in capfd.readouterr().err
    assert_same(dict(run.weights()), dict(cycle_batches().state_dict()))
