"""`paceline export` after a plain loop over a Hugging Face model."""

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import LoraConfig, PeftModel, PrefixTuningConfig, PromptTuningConfig, get_peft_model
from safetensors.torch import load_file
from torch.utils.data import DataLoader, default_collate
from transformers import AutoModelForCausalLM

from paceline.errors import ModelError
from paceline.run.launcher.threads import launch_threads
from paceline.store.export import EXTRA_FILE, export
from tests.integrations.scripts import gpt, rows
from tests.support.models import difference

BATCH = default_collate(rows(4))


def trained(model: Any, folder: Path, outer: Any = None, **settings: Any) -> Path:
    def train(worker: Any) -> None:
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.05)
        _, optimizer, loader = worker.prepare(outer or model, optimizer, DataLoader(rows(12), 2))
        for batch in loader:
            model(**batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()

    return launch_threads(train, workers=1, runs=str(folder), **settings).folder


def lora(**settings: Any) -> LoraConfig:
    return LoraConfig(r=2, task_type="CAUSAL_LM", fan_in_fan_out=True, **settings)


@pytest.mark.parametrize("is_nested", [False, True])
def test_full_model(is_nested: bool, tmp_path: Path) -> None:
    model = gpt()
    run = trained(model, tmp_path, torch.nn.Sequential(model) if is_nested else None)
    export(run, tmp_path / "gpt-0.1")
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path / "gpt-0.1")
    assert difference(loaded.state_dict(), model.state_dict()) == 0
    assert loaded.lm_head.weight is loaded.transformer.wte.weight
    export(run, tmp_path / "plain.safetensors")
    assert len(load_file(tmp_path / "plain.safetensors")) == len(model.state_dict())


def test_what_is_outside_the_model_goes_into_a_second_file(tmp_path: Path) -> None:
    model, head = gpt(), torch.nn.BatchNorm1d(2)
    run = trained(model, tmp_path, torch.nn.ModuleDict({"body": model, "head": head}))
    assert EXTRA_FILE in export(run, tmp_path / "out")
    torch.testing.assert_close(load_file(tmp_path / "out" / EXTRA_FILE), head.state_dict(prefix="head."))

    export(trained(gpt(), tmp_path), tmp_path / "out")
    assert not (tmp_path / "out" / EXTRA_FILE).exists()


@pytest.mark.parametrize(
    "config",
    [
        lora(),
        lora(use_dora=True, modules_to_save=["ln_f"]),
        PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2),
    ],
)
def test_adapter_equals_save_pretrained(config: Any, tmp_path: Path) -> None:
    model = get_peft_model(gpt(), copy.deepcopy(config))
    export(trained(model, tmp_path), tmp_path / "out")
    model.save_pretrained(tmp_path / "expected")
    assert difference(*(load_file(tmp_path / name / "adapter_model.safetensors") for name in ("out", "expected"))) == 0
    torch.testing.assert_close(
        PeftModel.from_pretrained(gpt(), tmp_path / "out")(**BATCH).logits, model(**BATCH).logits
    )


@pytest.mark.parametrize("change", ["resized", "unfrozen", "injected"])
def test_adapter_includes_changes_to_the_base(change: str, tmp_path: Path) -> None:
    gpt().save_pretrained(tmp_path / "base")
    model, base = (AutoModelForCausalLM.from_pretrained(tmp_path / "base") for _ in range(2))
    if change == "resized":
        model.resize_token_embeddings(24, mean_resizing=False)
        base.resize_token_embeddings(24, mean_resizing=False)
    if change == "injected":
        model.add_adapter(lora())
    else:
        model = get_peft_model(model, lora())
    model.transformer.ln_f.requires_grad_(change == "unfrozen")
    export(trained(model, tmp_path), tmp_path / "out")
    torch.testing.assert_close(PeftModel.from_pretrained(base, tmp_path / "out")(**BATCH).logits, model(**BATCH).logits)


def test_adapter_from_a_checkpoint(tmp_path: Path) -> None:
    run = trained(get_peft_model(gpt(), lora()), tmp_path, save_every=2)
    (run / "model.safetensors").unlink()
    assert "update" in export(run, tmp_path / "out")
    assert PeftModel.from_pretrained(gpt(), tmp_path / "out")(**BATCH).loss != gpt()(**BATCH).loss


def test_computed_adapter_trains_but_is_not_exported(tmp_path: Path) -> None:
    config = PrefixTuningConfig(
        task_type="CAUSAL_LM", num_virtual_tokens=2, prefix_projection=True, encoder_hidden_size=4
    )
    run = trained(get_peft_model(gpt(), config), tmp_path)
    with pytest.raises(ModelError, match="PEFT computes prompt_embeddings"):
        export(run, tmp_path / "out")
