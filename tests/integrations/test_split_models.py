"""Hugging Face models under FSDP and its pairs: training, generation, `save_pretrained` and the example."""

import copy
from pathlib import Path
from unittest import mock

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import (
    AutoTokenizer,
    BartConfig,
    BartModel,
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
)

from examples import large_model
from paceline import Job
from paceline.split import state_dicts
from paceline.split.split_model import SplitModel
from tests.split.split_cases import WORDS, Trial, batch, mean_loss
from tests.support.ranks import run_ranks


def gpt2():
    no_dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    return GPT2LMHeadModel(GPT2Config(vocab_size=WORDS, n_positions=16, n_embd=8, n_layer=2, n_head=2, **no_dropout))


def llama(words=WORDS + 1):
    sizes = {"hidden_size": 8, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=words, tie_word_embeddings=True, **sizes))


def checkpointed():
    model = gpt2()
    model.gradient_checkpointing_enable()
    return model


def lora():
    return get_peft_model(gpt2(), LoraConfig(task_type="CAUSAL_LM", r=3, fan_in_fan_out=True))


@pytest.mark.parametrize("settings", [{}, {"recompute": 1}, {"precision": "bf16"}], ids=str)
@pytest.mark.parametrize("parallel", ["pipeline=2", "fsdp=2", "tensor=2", "fsdp=2,pipeline=2"])
def test_a_model_s_own_checkpointing_stays_on_in_blocks_with_a_new_class(parallel, settings):
    def rank(mesh):
        model = llama()
        model.gradient_checkpointing_enable({"use_reentrant": False})
        calls = []
        for layer in model.model.layers:
            layer.input_layernorm.register_forward_pre_hook(lambda module, _: calls.append(module))
        job = Job(parallel=parallel, **settings)
        split = SplitModel(model, [torch.optim.SGD(model.parameters())], mesh, job, lambda: 1.0)
        for _ in range(2):  # The first step includes trials.
            calls.clear()
            model(batch(0), labels=batch(0)).loss.backward()
            split.finish_gradients()
        with_backward = len(calls)
        calls.clear()
        model(batch(0), labels=batch(0))
        assert with_backward == 2 * len(calls) > 0

    run_ranks(parallel, rank)


@pytest.mark.parametrize(
    ("build", "parallel"),
    [
        (checkpointed, "fsdp=2"),
        (lora, "fsdp=2"),
        (gpt2, "fsdp=2,tensor=2"),
        (llama, "fsdp=2,tensor=2"),
        (gpt2, "pipeline=2,tensor=2"),
        (lora, "fsdp=2,pipeline=2"),
    ],
)
def test_trains_generates_and_saves(build, parallel, tmp_path):
    def rank(mesh):
        state_dicts.MIN_FILE_BYTES = 512
        tolerance = 1e-7 if build is llama else 1e-10  # its norms compute in float32
        trial = Trial(mesh, build, lambda model, ids: mean_loss(lambda x: model(x).logits, ids), tolerance=tolerance)
        trial.train()
        options = {"max_new_tokens": 2, "use_cache": "pipeline" not in parallel}
        assert torch.equal(*(model.eval().generate(batch(1), **options) for model in (trial.model, trial.whole)))
        trial.model.save_pretrained(tmp_path)
        if build is lora:
            loaded = PeftModel.from_pretrained(copy.deepcopy(trial.whole).unload(), tmp_path)
        else:
            loaded = type(trial.whole).from_pretrained(tmp_path)
        torch.testing.assert_close(loaded.state_dict(), trial.whole.state_dict(), atol=tolerance, rtol=0)

    run_ranks(parallel, rank)


@pytest.mark.parametrize(("build", "parallel"), [(lora, "fsdp=2"), (gpt2, "fsdp=2,tensor=2")])
def test_ranks_generate_from_their_own_prompts_and_end_at_different_times(build, parallel):
    def rank(mesh):
        trial, index = (
            Trial(mesh, build, lambda model, ids: mean_loss(lambda x: model(x).logits, ids)),
            mesh.index("fsdp"),
        )
        prompt = torch.arange((2, 14)[index])[None] % WORDS  # The second reaches the model's last position.
        for options in ({}, {"num_beams": 2}, {"do_sample": True, "eos_token_id": 3}, {"synced_gpus": False}):
            outputs = []
            for model in (trial.model, trial.whole):
                torch.manual_seed(index)
                outputs.append(model.eval().generate(input_ids=prompt, max_length=16, pad_token_id=0, **options))
            assert torch.equal(*outputs)
        trial.train(1)

    run_ranks(parallel, rank)


def test_layerdrop_trains_with_the_encoder_as_one_block():
    def rank(mesh):
        sizes = {"d_model": 8, "encoder_ffn_dim": 8, "decoder_ffn_dim": 8, "encoder_layers": 4, "decoder_layers": 1}
        heads = {"encoder_attention_heads": 2, "decoder_attention_heads": 2}
        torch.manual_seed(0)
        whole = BartModel(BartConfig(vocab_size=WORDS, encoder_layerdrop=0.5, **sizes, **heads)).double()
        model = copy.deepcopy(whole)
        split = SplitModel(model, [torch.optim.SGD(model.parameters())], mesh, Job(), lambda: 1.0)
        for each, seed, share in ((model, mesh.rank, 1), (whole, 0, 0.5), (whole, 1, 0.5)):
            torch.manual_seed(seed)
            (share * each(batch(0), decoder_input_ids=batch(0)).last_hidden_state[..., 0].mean()).backward()
        split.finish_gradients()
        for found, expected in zip(model.parameters(), whole.parameters(), strict=True):
            torch.testing.assert_close(found.grad, expected.grad)

    run_ranks({"fsdp": 2, "blocks": ["encoder", "decoder"]}, rank)


def test_the_example_reaches_the_loss_of_one_process(tmp_path: Path) -> None:
    with mock.patch("huggingface_hub.constants.HF_HUB_OFFLINE", False):  # Fill the cache for the offline ranks.
        words = len(AutoTokenizer.from_pretrained(large_model.MODEL))
    llama(words).save_pretrained(tmp_path / "tiny")
    args = large_model.DEFAULTS | {"model": str(tmp_path / "tiny"), "lr": 0.01}
    whole = large_model.fine_tune(args)
    ranks = large_model.run_split("fsdp=2", args, runs=str(tmp_path))
    assert whole["after"] < whole["before"] - 1e-3
    assert [each["after"] for each in ranks] == pytest.approx([whole["after"]] * 2, abs=1e-4)
