"""Trainer's 8-bit and factored optimizers step on the machines, with the bits of one process."""

import contextlib
import os
import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.optimization import Adafactor

import paceline
from paceline import cli
from paceline.errors import WorkerLost
from paceline.integrations.huggingface import distributed
from paceline.machines.choice.ways import Way
from paceline.model.optimizers.coupling import find_coupling
from paceline.split.sharing.memory import state_ratio
from tests.machines import tour
from tests.machines.pool import assert_weights

CPU = torch.device("cpu")
STAGES = {"machines": 2, "pipeline": 2, "micro_batches": 1, "cuts": [1]}
WAYS = [Way("pipeline", (0, 1), cuts=(1,)), Way("pipeline", (0, 1), cuts=(2,)), Way("pipeline", (1,)), Way("alone")]
"""These add the gradients in the order of one process. Other rounding would change some quantized values."""


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(64, 64)
        self.blocks = nn.Sequential(*(nn.Sequential(nn.Linear(64, 64), nn.Tanh()) for _ in range(3)))

    def forward(self, ids, labels):
        return {"loss": nn.functional.cross_entropy(self.blocks(self.embedding(ids)), labels)}


class Kill(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if state.global_step == 8 and Path(args.output_dir, "kill").exists():
            os.kill(os.getpid(), signal.SIGKILL)


def train(worker=None, **args):
    args = worker.args if worker else args
    if args.get("tour"):
        tour.follow(WAYS)
    torch.manual_seed(0)
    model, data = Model(), [{"ids": i, "labels": 7 * i % 64} for i in range(48)]
    arguments = TrainingArguments(
        args["folder"],
        optim=args["optim"],
        learning_rate=0.01,
        max_steps=12,
        max_grad_norm=0,
        save_steps=args.get("save_steps", 99),
        train_sampling_strategy="sequential",
        use_cpu=True,
        disable_tqdm=True,
    )
    cls = distributed(Trainer, worker) if worker else Trainer
    cls(model, arguments, train_dataset=data, callbacks=[Kill()]).train(args.get("checkpoint"))
    return model.state_dict()


def launch(folder, args, **settings):
    args = {"folder": str(folder / "out")} | args
    return paceline.launch(train, runs=folder, name="run", threads=1, progress=False, args=args, **settings).weights()


def saved_state(folder, step):
    return torch.load(folder / f"checkpoint-{step}" / "optimizer.pt")["state"]


@pytest.mark.parametrize("name", ["AdamW8bit", "PagedAdamW8bit", "Lion8bit", "AdEMAMix8bit"])
def test_bitsandbytes_treats_each_tensor_by_itself(name):
    import bitsandbytes

    optimizer = getattr(bitsandbytes.optim, name)(Model().parameters())
    assert find_coupling(optimizer, CPU) is None
    assert state_ratio(optimizer, CPU) < 1.1


def test_adafactor_treats_each_tensor_by_itself():
    assert find_coupling(Adafactor(Model().parameters()), CPU) is None


def test_8_bit_state_moves_between_machines_and_through_trainers_checkpoints(tmp_path, capfd):
    args = {"optim": "adamw_bnb_8bit", "save_steps": 5}
    expected = train(folder=str(tmp_path / "plain"), **args)
    assert_weights(launch(tmp_path / "a", args | {"tour": True}, machines=2), expected)
    state = saved_state(tmp_path / "a" / "out", 5)
    torch.testing.assert_close(state, saved_state(tmp_path / "plain", 5), rtol=0, atol=0)
    embedding, linear = (next(each for each in state[i].values() if isinstance(each, dict)) for i in (0, 1))
    assert (embedding["state1"].dtype, linear["state1"].dtype) == (torch.float32, torch.uint8)  # Trainer's override
    resumed = launch(tmp_path / "b", args | {"checkpoint": str(tmp_path / "a" / "out" / "checkpoint-5")}, **STAGES)
    assert_weights(resumed, expected)
    assert "Each step sends" not in capfd.readouterr().err


def test_a_killed_pipeline_exports_and_resumes_with_a_paged_optimizer(tmp_path):
    args = {"optim": "paged_adamw_8bit"}
    expected = train(folder=str(tmp_path / "plain"), save_steps=7, **args)
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "kill").touch()
    with pytest.raises(WorkerLost):
        launch(tmp_path, args, save_every=7, **STAGES)
    (tmp_path / "out" / "kill").unlink()
    with contextlib.suppress(SystemExit):
        cli.main(["export", str(tmp_path / "run"), str(tmp_path / "exported.safetensors")])
    at_checkpoint = load_file(tmp_path / "plain" / "checkpoint-7" / "model.safetensors")
    assert_weights(load_file(tmp_path / "exported.safetensors"), at_checkpoint)
    assert_weights(paceline.launch(train, resume=tmp_path / "run", progress=False).weights(), expected)
