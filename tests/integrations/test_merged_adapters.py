"""A PEFT adapter merges into a split model after training, and the result saves and evaluates as in one process."""

import copy

import pytest
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file

from tests.integrations.test_split_models import llama
from tests.support.ways import CHOSEN, GIVEN, ON_ONE_HOST, run_way

IDS = torch.randint(11, (6, 5), generator=torch.Generator().manual_seed(0))


def build(is_tied):
    torch.manual_seed(0)
    base = llama()
    if not is_tied:
        base.config.tie_word_embeddings = False
        base.lm_head.weight = torch.nn.Parameter(base.lm_head.weight.detach().clone())
    targets = ["q_proj", "v_proj", "down_proj", *([] if is_tied else ["embed_tokens"])]
    return get_peft_model(base, LoraConfig(r=2, target_modules=targets, modules_to_save=[] if is_tied else ["lm_head"]))


def train(model, finish_gradients):
    for _ in range(2):
        model(input_ids=IDS, labels=IDS).loss.backward()
        finish_gradients()
        with torch.no_grad():
            for parameter in model.parameters():
                if parameter.grad is not None:
                    parameter -= 5 * parameter.grad
        model.zero_grad()


@torch.no_grad()
def merge(model, folder, safe_merge):
    """Return the weights and outputs at each point."""
    model.eval().merge_adapter(safe_merge=safe_merge)
    found = [copy.deepcopy(model.state_dict()), model(input_ids=IDS).logits.clone()]
    model.unmerge_adapter()
    found.append(copy.deepcopy(model.state_dict()))
    merged = model.merge_and_unload(safe_merge=safe_merge)
    merged.save_pretrained(folder)
    found += [load_file(folder / "model.safetensors"), merged(input_ids=IDS, labels=IDS).loss]
    return [*found, merged.generate(IDS[:2], max_new_tokens=2), merged.config.tie_word_embeddings]


@pytest.mark.parametrize("way", [*ON_ONE_HOST, *GIVEN, *CHOSEN])
@pytest.mark.parametrize("is_tied", [True, False])
def test_a_merged_adapter_saves(tmp_path, way, is_tied):
    train(reference := build(is_tied), lambda: None)
    expected = merge(reference, tmp_path / "one", safe_merge=not is_tied)

    def rank(split):
        train(model := build(is_tied), split(model).finish_gradients)
        torch.testing.assert_close(merge(model, tmp_path / "split", not is_tied), expected, atol=1e-5, rtol=1e-4)

    run_way(way, rank)
