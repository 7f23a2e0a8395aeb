"""Tensor parallelism on Hugging Face models and LoRA."""

import re

import peft
import pytest
import torch
import transformers

from paceline.errors import ModelError
from paceline.split.tensor.plan import make_plan
from tests.support.ranks import run_ranks
from tests.support.tensor_parallel import compare_training, split

SIZES = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 4}
TOKENS = {"vocab_size": 64, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}


def build(family, **settings):
    torch.manual_seed(0)
    defaults = SIZES | TOKENS | {"num_key_value_heads": 2, "head_dim": 8, "attn_pdrop": 0.0}
    config = transformers.AutoConfig.for_model(family, **defaults | settings)
    return transformers.AutoModelForCausalLM.from_config(config, experts_implementation="eager")


def loss_of(model):
    tokens = torch.randint(1, 60, (3, 7))
    tokens[0, 4:] = 0
    return model(input_ids=tokens, attention_mask=tokens != 0, labels=tokens).loss


@pytest.mark.parametrize(
    ("family", "settings", "split_layer"),
    [
        ("gpt2", {}, "c_attn"),
        ("llama", {"tie_word_embeddings": True}, "embed_tokens"),
        ("llama", {"tie_word_embeddings": True, "vocab_size": 61}, "q_proj"),
        ("qwen3", {}, "lm_head"),
        ("gemma2", {}, "q_proj"),
        ("phi3", {}, "qkv_proj"),
        ("olmo2", {}, "q_proj"),
        ("gpt_neox", {}, "query_key_value"),
        ("opt", {"ffn_dim": 48}, "q_proj"),
        ("bloom", {}, "query_key_value"),
        ("bert", {"attention_probs_dropout_prob": 0.1}, "self.query"),
        ("llama", {"hidden_size": 24, "num_attention_heads": 3, "num_key_value_heads": 1}, "q_proj"),
        ("mixtral", {"num_local_experts": 4}, "q_proj"),
    ],
)
def test_a_model_family_matches_one_process(family, settings, split_layer, capfd, monkeypatch):
    monkeypatch.setattr("paceline.utils.log.notice", print)
    model = build(family, **settings)
    for difference, names in run_ranks({"tensor": 2}, lambda mesh: compare_training(mesh, model, loss_of)):
        assert difference < 1e-7
        assert any(split_layer in name for name in names)
    warnings = capfd.readouterr().out
    assert "unverified" not in warnings
    assert warnings.count("falls back") == 2 * (family in ("bloom", "bert") or "num_attention_heads" in settings)
    assert ("mlp.experts" in warnings) == (family == "mixtral")


@pytest.mark.parametrize(
    ("family", "lora"),
    [
        ("gpt2", {"target_modules": "all-linear", "fan_in_fan_out": True}),
        ("llama", {"target_modules": "all-linear", "modules_to_save": ["lm_head"]}),
        ("llama", {"target_modules": ["q_proj", "v_proj"], "lora_dropout": 0.3}),
        ("phi3", {"target_modules": "all-linear"}),
        ("bloom", {"target_modules": "all-linear"}),
    ],
)
def test_lora_matches_one_process(family, lora):
    model = peft.get_peft_model(build(family), peft.LoraConfig(r=3, **lora))
    for difference, names in run_ranks({"tensor": 2}, lambda mesh: compare_training(mesh, model, loss_of)):
        assert difference < 1e-7
        assert any("lora_B" in name for name in names)


def test_dora_layers_stay_replicated_and_raise_if_no_others_are_left():
    model = peft.get_peft_model(build("llama"), peft.LoraConfig(use_dora=True))
    for difference, names in run_ranks({"tensor": 2}, lambda mesh: compare_training(mesh, model, loss_of)):
        assert difference < 1e-7
        assert [any(layer in name for name in names) for layer in ("q_proj", "k_proj")] == [False, True]
    with pytest.raises(ModelError, match=r"cannot split .*q_proj \(Dora"):
        make_plan(
            peft.get_peft_model(build("llama"), peft.LoraConfig(use_dora=True, target_modules="all-linear")), 2, None
        )


def test_heads_that_do_not_divide_name_the_nearest_size(monkeypatch):
    notices = []
    monkeypatch.setattr("paceline.utils.log.notice", notices.append)
    make_plan(build("llama", hidden_size=72, num_attention_heads=9, num_key_value_heads=3), 2, None)
    assert re.search("9 attention heads.*tensor=3", notices[0])


def test_partial_gradients_of_q_and_k_norms_are_detected():
    model, table = build("qwen3"), {"[qkv]_proj": "colwise", "o_proj": "rowwise"}
    with pytest.raises(ModelError, match=r"the gradient of self_attn\.[qk]_norm"):
        run_ranks({"tensor": 2}, lambda mesh: compare_training(mesh, model, loss_of, table))


@pytest.mark.parametrize("family", ["gpt2", "llama"])
def test_generation_uses_the_cache_and_attention_weights_raise(family):
    model, prompt = build(family, initializer_range=0.3).eval(), torch.tensor([[5, 6, 7]])

    def generate(mesh):
        expected = model.generate(prompt, max_new_tokens=5)
        split(model, mesh)
        assert torch.equal(model.generate(prompt, max_new_tokens=5), expected)
        with pytest.raises(ModelError, match="output_attentions"):
            model(prompt, output_attentions=True)

    run_ranks({"tensor": 2}, generate)
