"""Unchanged Transformers and PEFT models in a pipeline of two ranks."""

import copy

import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model

from paceline.errors import ModelError
from tests.support.pipelines import VOCABULARY, assert_trains_alike, split, token_batches

TWO = {"pipeline": 2}
TOLERANCE = 1e-7  # Transformers computes losses and RMS norms in float32.

GROUPED = {"intermediate_size": 32, "num_key_value_heads": 2, "head_dim": 4}
FAMILIES = {
    **dict.fromkeys(("llama", "mistral", "qwen2", "qwen3", "phi3", "olmo2"), ("ForCausalLM", GROUPED)),
    **dict.fromkeys(("gpt2", "bloom", "falcon"), ("ForCausalLM", {})),
    # A shorter window could hold only padding, which gives NaN in float64 even in one process.
    "gemma2": ("ForCausalLM", GROUPED | {"sliding_window": 6}),
    "mixtral": ("ForCausalLM", GROUPED | {"num_local_experts": 3, "experts_implementation": "eager"}),
    "gpt_neox": ("ForCausalLM", {"intermediate_size": 32, "rotary_pct": 0.5}),
    "opt": ("ForCausalLM", {"ffn_dim": 32}),
    "bert": ("ForMaskedLM", {"intermediate_size": 32}),
    "t5": ("ForSeq2SeqLM", {"d_ff": 32, "d_kv": 4, "num_decoder_layers": 4, "decoder_start_token_id": 0}),
    "vit": ("ForImageClassification", {"intermediate_size": 32, "image_size": 8, "patch_size": 4}),
}


def build(family, dropout=0.0):
    task, sizes = FAMILIES[family]
    sizes = sizes | {"vocab_size": VOCABULARY, "hidden_size": 16, "num_hidden_layers": 4, "num_attention_heads": 4}
    config = transformers.AutoConfig.for_model(family, **sizes, bos_token_id=1, eos_token_id=1, pad_token_id=0)
    config.update({key: dropout for key in config.to_dict() if "dropout" in key or "pdrop" in key})
    torch.manual_seed(0)
    return getattr(transformers, f"AutoModel{task}").from_config(config).double()


def batches(family):
    if family == "vit":
        return [{"pixel_values": torch.randn(n, 3, 8, 8).double(), "labels": torch.arange(n) % 2} for n in (7, 2)]
    return list(token_batches(3))


def own_loss(model, batch):
    return model(**batch).loss


def compare(run_ranks, model, family):
    data, shift = batches(family), int(FAMILIES[family][0] == "ForCausalLM")

    def count(batch):
        return (batch["labels"][..., shift:] != -100).sum()

    def check(mesh):
        for explicit in (False, True):
            assert_trains_alike(mesh, model, own_loss, data, explicit=explicit, weight=count, tolerance=TOLERANCE)

    run_ranks(TWO, check)


@pytest.mark.parametrize("family", FAMILIES)
def test_family(run_ranks, family):
    compare(run_ranks, build(family), family)


def test_lora(run_ranks):
    config = LoraConfig(task_type="CAUSAL_LM", r=2, target_modules=["q_proj", "v_proj"], modules_to_save=["lm_head"])
    compare(run_ranks, get_peft_model(build("llama"), config), "llama")


@pytest.mark.parametrize("reentrant", [False, True])
def test_gradient_checkpointing(run_ranks, reentrant):
    model = build("llama")
    model.gradient_checkpointing_enable(gradient_checkpointing_kwargs={"use_reentrant": reentrant})
    compare(run_ranks, model, "llama")


def test_hidden_states_and_inner_modules(run_ranks):
    def states(model, batch):
        hidden = model(**batch, output_hidden_states=True).hidden_states
        return sum(each.sin().mean() * index for index, each in enumerate(hidden, 1))

    def inner(model, batch):
        embedded = model.get_input_embeddings()(batch["input_ids"])
        return model.lm_head(model.model(inputs_embeds=embedded).last_hidden_state).square().mean()

    def check(mesh):
        for loss_of in (states, inner):
            for explicit in (False, True):
                assert_trains_alike(mesh, model, loss_of, token_batches(2), explicit=explicit, tolerance=TOLERANCE)

    model = build("llama")
    run_ranks(TWO, check)


@pytest.mark.parametrize("family", ["gpt2", "bert", "t5", "opt"])
def test_dropout_and_balancing_give_all_stages_one_loss(run_ranks, family):
    model = build(family, dropout=0.1)

    def losses(mesh):
        split(model, mesh).enable_balancing(lambda: None)
        found = [own_loss(model, batches(family)[0]) for _ in range(2)]
        sum(found).backward()
        return [loss.item() for loss in found]

    first, second = run_ranks(TWO, losses)
    assert first == second
    assert first[0] != first[1]


@pytest.mark.parametrize("family", ["gpt2", "llama", "gemma2", "t5"])
def test_generate(run_ranks, family):
    model, prompt = build(family).eval(), batches(family)[0]["input_ids"][:2]

    def generate(model, options):
        torch.manual_seed(0)
        output = model.generate(prompt, max_new_tokens=4, output_logits=True, return_dict_in_generate=True, **options)
        return output.sequences, output.logits

    def check(mesh):
        reference = copy.deepcopy(model)
        split(model, mesh)
        for options in {}, {"use_cache": False}, {"num_beams": 2}, {"do_sample": True}:
            torch.testing.assert_close(generate(model, options), generate(reference, options), rtol=0, atol=1e-12)

    run_ranks(TWO, check)


def test_router_losses_and_training_caches_raise(run_ranks):
    model, batch = build("mixtral"), batches("mixtral")[0]

    def check(mesh):
        pipeline = split(model, mesh)
        with pytest.raises(ModelError, match="output_router_logits"):
            model(**batch, output_router_logits=True)
        with pytest.raises(ModelError, match="hook"):
            pipeline.shared.backward(lambda micro: model(**micro, output_router_logits=True).loss, batch)
        cache = model(**batch).past_key_values
        with pytest.raises(ModelError, match="key-value cache"), torch.no_grad():
            model(batch["input_ids"][:, :1], past_key_values=cache)

    run_ranks(TWO, check)
