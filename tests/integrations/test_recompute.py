"""`recompute` and `precision` on Hugging Face models, and under the libraries' own loops."""

from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

import paceline
from paceline.model.passes.precision import apply_autocast, widen
from paceline.model.passes.recompute import apply_recompute
from paceline.split.split_model import SplitModel
from tests.integrations import scripts
from tests.integrations.test_training import assert_equals_one_process, job
from tests.support.ranks import run_ranks

IDS = torch.arange(2, 20).view(3, 6)


def build(family: str) -> Any:
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = AutoConfig.for_model(family, vocab_size=32, num_hidden_layers=2, bos_token_id=1, eos_token_id=1, **sizes)
    return AutoModelForCausalLM.from_config(config).train()


@pytest.mark.parametrize("family", ["gpt2", "llama", "mixtral"])
@pytest.mark.parametrize("use", ["default", "cache", "prefix", "own checkpointing"])
def test_gradients_are_unchanged(family: str, use: str) -> None:
    def run(every: int) -> Any:
        model, options = build(family), {"output_hidden_states": True}
        if use == "prefix":
            model = peft.get_peft_model(model, peft.PrefixTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2))
        if use == "own checkpointing":
            model.activation_checkpointing_enable()
        apply_recompute(model, every)
        if use == "cache":
            options["cache"] = model(IDS, use_cache=True).cache
        output = model(IDS, labels=IDS, **options)
        (output.loss + output.hidden_states[1].square().mean()).backward()
        if use == "cache":
            assert output.cache.get_seq_length() == 12
        if use == "default":
            assert (output.cache is None, model.config.use_cache) == (bool(every), True)
        return [p.grad for p in model.parameters()]

    torch.testing.assert_close(run(1), run(0), rtol=0, atol=0)


@pytest.mark.parametrize("family", ["gpt2", "llama"])
def test_lora_on_a_bf16_model_trains_and_generates(family: str) -> None:
    config = peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=family == "gpt2")
    model = peft.get_peft_model(build(family).bfloat16(), config, autocast_adapter_dtype=False)
    widen(model, [], "bf16")
    apply_recompute(model, 1)
    apply_autocast(model, "bf16")
    output = model(IDS, labels=IDS)
    output.loss.backward()
    assert {output.logits.dtype, *(p.grad.dtype for p in model.parameters() if p.requires_grad)} == {torch.float32}
    assert model.get_input_embeddings().weight.dtype == torch.bfloat16
    assert model.eval().generate(input_ids=IDS, min_new_tokens=2, max_new_tokens=2).shape == (3, 8)


@pytest.mark.parametrize(
    ("kind", "family", "is_lora"),
    [
        ("fsdp", "gpt2", False),
        ("fsdp", "llama", True),
        ("pipeline", "gpt2", False),
        ("pipeline", "llama", True),
        ("tensor", "gpt2", False),
        ("tensor", "llama", False),
    ],
)
def test_a_split_model_that_was_loaded_in_bf16(kind: str, family: str, is_lora: bool) -> None:
    def run(mesh: Any) -> dict[str, torch.Tensor]:
        model = build(family).bfloat16()
        if is_lora:
            model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", init_lora_weights=False))
        for module in model.modules():
            if isinstance(module, torch.nn.Dropout):
                module.p = 0.0
        before = {name: p.detach().clone() for name, p in model.named_parameters() if p.requires_grad}
        optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.01)
        if mesh is None:
            widen(model, [optimizer], "bf16")
            apply_autocast(model, "bf16")
        else:
            split = SplitModel(model, [optimizer], mesh, paceline.Job(precision="bf16", recompute=2), lambda: 1.0)
        for step in range(2):
            if step and mesh is not None and split.pipeline is not None:
                split.pipeline.shared.backward(lambda ids: model(ids, labels=ids).loss, IDS)
            else:
                model(IDS, labels=IDS).loss.backward()
            if mesh is not None:
                split.finish_gradients()
            optimizer.step()
            optimizer.zero_grad()
            with torch.no_grad():
                assert model(IDS).logits.dtype == torch.float32
        after = model.state_dict()
        return {name: after[name] - before[name] for name in before}

    expected, found = run(None), run_ranks({kind: 2}, run)[0]
    for name, update in expected.items():
        assert (found[name] - update).norm() < 0.05 * update.norm(), name


@pytest.mark.parametrize("script", ["trainer", "accelerate", "lightning"])
def test_a_library_loop_equals_one_process(script: str, tmp_path: Path) -> None:
    paceline.launch(scripts.train, workers=2, recompute=True, **job(tmp_path, script, {"examples": 20}))
    assert_equals_one_process(tmp_path, script, {"examples": 20})
