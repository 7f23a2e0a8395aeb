"""Unmodified programs train a model on two test devices, each with room for 65% of it, or 95% in 4 bits."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from transformers import LlamaConfig, LlamaForCausalLM

from tests.devices import fake_device
from tests.integrations import programs
from tests.support.terminals import execute

pytestmark = pytest.mark.timeout(1200)


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("project")
    programs.write_project(folder)
    shutil.copytree(folder / "base", folder / "large")
    sizes = {"hidden_size": 256, "intermediate_size": 256, "num_attention_heads": 2, "num_hidden_layers": 16}
    LlamaForCausalLM(LlamaConfig(vocab_size=programs.WORDS, **sizes)).save_pretrained(folder / "large")
    shutil.copy(Path(programs.__file__).with_name("large_model.py"), folder)
    return folder


def small_devices(project, loading):
    """In full training, the model includes its gradients and Adam's state."""
    copies = 4 if "full" in loading else 1
    share = 0.65 if "4bit" not in loading else 0.95 * 0.5625 / 4  # A layer is dequantized to compute with it.
    capacity_bytes = int(share * copies * (project / "large/model.safetensors").stat().st_size)
    return fake_device.environment(1, capacity_bytes) | {"ACCELERATE_TORCH_DEVICE": "fake:0"}


def outcome(folder):
    (file,) = folder.glob("*.safetensors")
    return load_file(file), json.loads((folder / "result.json").read_text())


@pytest.mark.parametrize(
    ("library", "loading", "way"),
    [
        ("trainer", "plain", ""),
        ("trainer", "full", "--pipeline 2"),
        ("trl", "4bit-zero", ""),
        ("accelerate", "auto", "--pipeline 2"),
        ("lightning", "plain", ""),
    ],
)
def test_a_program_trains_saves_and_resumes_with_one_process_s_result(project, tmp_path, library, loading, way):
    program = f"python large_model.py {library} {loading}"
    execute(project, f"{program} {tmp_path}/plain", PYTHONPATH=str(Path(__file__).parents[2]))
    for name, checkpoint in (("first", ""), ("resumed", tmp_path / "first/checkpoint-2")):
        command = f"paceline run --machines 2 {way} --runs {tmp_path}/runs -- {program} {tmp_path / name} {checkpoint}"
        execute(project, command, **small_devices(project, loading))
        torch.testing.assert_close(outcome(tmp_path / name), outcome(tmp_path / "plain"), rtol=0, atol=2e-5)


@pytest.mark.parametrize("library", ["trainer", "accelerate"])  # Only the second has joined by then.
def test_a_program_that_moves_the_model_itself_is_told_not_to(project, tmp_path, library):
    command = f"paceline run --machines 2 --runs {tmp_path} -- python large_model.py {library} moved {tmp_path}"
    said = execute(project, command, code=1, **small_devices(project, "moved"))
    assert "remove its .to(device)" in said.splitlines()[-1]


def test_only_a_model_that_is_too_large_leaves_its_device_map(project):
    said = execute(project, "python -m tests.integrations.programs.device_maps", **small_devices(project, "4bit"))
    assert "without a split, the map is followed" in said
