"""`paceline check -- COMMAND` with programs that have never heard of paceline."""

import json
import re

import pytest

from tests.integrations.programs import write_project
from tests.support.terminals import execute

pytestmark = pytest.mark.timeout(900)

PUBLISHING_TRAINER = """
import subprocess
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

config = GPT2Config(vocab_size=50, n_embd=32, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
arguments = TrainingArguments(
    "out", per_device_train_batch_size=4, num_train_epochs=1, learning_rate=1e-3, bf16=True, use_cpu=True,
    save_steps=1, save_total_limit=1, push_to_hub=True, hub_model_id="someone/model",
)
rows = [{"input_ids": row, "labels": row} for row in torch.randint(50, (16, 12))]
trainer = Trainer(model=GPT2LMHeadModel(config), args=arguments, train_dataset=rows)
try:
    trainer.train()
finally:
    subprocess.run(["touch", "published"])
"""


def check(folder, command):
    output = execute(folder, f"paceline check --json {command}", HF_HUB_OFFLINE="1")
    report = json.loads(re.search(r"^\{$.*^\}$", output, re.DOTALL | re.MULTILINE)[0])
    statuses = {name: finding["status"] for name, finding in report["findings"].items()}
    assert statuses == dict.fromkeys(("gradients", "losses", "weights", "resume"), "agrees")
    return report


def test_an_unseeded_trainer_with_dropout_and_bf16_agrees_and_saves_nothing(tmp_path):
    (tmp_path / "train.py").write_text(PUBLISHING_TRAINER)
    (tmp_path / "out/checkpoint-1").mkdir(parents=True)
    (earlier := tmp_path / "out/checkpoint-1/model.safetensors").write_text("trained")
    report = check(tmp_path, "--machines 2 -- python train.py")
    assert "ends its training after step 4" in report["notes"][0]
    assert "Dropout was off" in report["notes"][1]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["out", "runs", "train.py"]
    assert sorted((tmp_path / "out").rglob("*")) == [earlier.parent, earlier]
    assert earlier.read_text() == "trained"


def test_a_program_without_paceline_is_checked_on_workers(tmp_path):
    (tmp_path / "train.py").write_text(PUBLISHING_TRAINER.replace("bf16=True, ", "").replace("(16, 12)", "(32, 12)"))
    output = execute(tmp_path, "paceline check --workers 2 -- python train.py", HF_HUB_OFFLINE="1")
    assert re.findall(r"^(\w[\w ]*?) +agrees", output, re.MULTILINE) == ["one process", "global batch", "resume"], (
        output
    )
    assert "ends its training after step 4" in output
    assert sorted(path.name for path in tmp_path.iterdir()) == ["runs", "train.py"]


@pytest.mark.parametrize("command", ["accelerate launch with_accelerate.py", "python with_lightning.py"])
def test_a_library_agrees_across_an_epoch(tmp_path, command):
    write_project(tmp_path)
    assert check(tmp_path, f"--steps 6 -- {command} out 4")["way"] == "passes in turn (--turns 1,1)"
    assert not (tmp_path / "out").exists()
