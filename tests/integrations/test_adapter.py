"""A federation's weights as a PEFT adapter, which the real peft loads."""

import copy
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file
from torch import nn

from paceline.errors import SaveError
from paceline.federated import Settings, adapter, simulate
from paceline.federated.messages import Finish
from paceline.federated.model_tensors import ModelTensors
from paceline.federated.site import Site
from paceline.integrations.huggingface import distributed

TOKENS = torch.tensor([[1, 5, 7, 2], [3, 4, 9, 8]])
SIZES = {"vocab_size": 16, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}


def classifier() -> Any:
    torch.manual_seed(0)
    return transformers.BertForSequenceClassification(transformers.BertConfig(**SIZES))


def decoder() -> Any:
    torch.manual_seed(0)
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES, tie_word_embeddings=True))


class Plain(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.norm, self.head = nn.Embedding(16, 4), nn.BatchNorm1d(4), nn.Linear(4, 2)
        self.attention = nn.MultiheadAttention(4, 2)

    def forward(self, tokens: torch.Tensor) -> tuple[torch.Tensor]:
        x = self.norm(self.embed(tokens))
        return (self.head(self.attention(x, x, x)[0]),)


def lora(**settings: Any) -> Any:
    return peft.LoraConfig(r=2, **settings)


def trained(model: nn.Module) -> dict[str, torch.Tensor]:
    """Change all that a federation trains, and return what its server holds."""
    shared = ModelTensors(model).shared
    with torch.no_grad():
        for each in shared.values():
            each += torch.rand(each.shape) / 4 if each.is_floating_point() else 0
    return shared


def assert_loads(folder: Path, base: nn.Module, model: nn.Module) -> None:
    untrained = base.eval()(TOKENS)[0]
    outputs = peft.PeftModel.from_pretrained(base, folder).eval()(TOKENS)[0]
    torch.testing.assert_close(outputs, model.eval()(TOKENS)[0])
    assert not torch.allclose(outputs, untrained)


CASES = {
    "plain": (decoder, lora(task_type="CAUSAL_LM")),
    "head": (classifier, lora(task_type="SEQ_CLS")),
    "all biases": (classifier, lora(task_type="SEQ_CLS", bias="all")),
    "own biases": (classifier, lora(bias="lora_only", lora_bias=True)),
    "dora": (decoder, lora(use_dora=True, target_modules="all-linear", rank_pattern={"q_proj": 4})),
    "embeddings": (classifier, lora(target_modules=["word_embeddings", "query"], use_dora=True)),
    "tied": (decoder, lora(modules_to_save=["embed_tokens", "lm_head"], ensure_weight_tying=True)),
    "tokens": (decoder, lora(trainable_token_indices=[1, 5])),
    "attention and buffers": (Plain, lora(target_modules=["attention"], modules_to_save=["head"])),
    "ia3": (decoder, peft.IA3Config()),
}


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("case", CASES)
def test_peft_loads_the_adapter_with_the_same_outputs(case: str, tmp_path: Path) -> None:
    build, config = CASES[case]
    model = peft.get_peft_model(build(), copy.deepcopy(config))
    adapter.write(tmp_path, adapter.describe(model), trained(model))
    assert_loads(tmp_path, build(), model)


def test_the_file_is_the_one_that_peft_saves_even_from_all_weights(tmp_path: Path) -> None:
    model = peft.get_peft_model(classifier(), lora(task_type="SEQ_CLS"), adapter_name="study")
    adapter.write(tmp_path / "ours", adapter.describe(model), ModelTensors(model).all)
    model.save_pretrained(tmp_path)
    torch.testing.assert_close(*(load_file(tmp_path / name / adapter.WEIGHTS) for name in ("ours", "study")))


def test_an_unfrozen_base_layer_is_in_the_adapter(tmp_path: Path) -> None:
    model = peft.get_peft_model(decoder(), lora())
    model.base_model.model.model.norm.requires_grad_(True)
    adapter.write(tmp_path, adapter.describe(model), trained(model))
    assert_loads(tmp_path, decoder(), model)
    text, sent = adapter.describe(model), ModelTensors(model).shared
    assert adapter.describe(model.requires_grad_(False), sent) == text


@pytest.mark.parametrize("server_has_all", [True, False])
def test_a_federation_exports_an_adapter(server_has_all: bool, tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        model = peft.get_peft_model(classifier(), lora(task_type="SEQ_CLS"))
        for name, each in model.named_parameters():
            each.requires_grad &= server_has_all or "lora_A" not in name
        args = transformers.TrainingArguments(str(tmp_path / "out"), max_steps=2, learning_rate=0.1, use_cpu=True)
        rows = [{"input_ids": TOKENS[worker.index], "labels": worker.index}]
        distributed(transformers.Trainer, worker)(model, args, train_dataset=rows).train()

    run = simulate(train, clients=2, rounds=2, evaluate_every=0, runs=str(tmp_path), processes=1, progress=False)
    assert (run.folder / "adapter").exists() == server_has_all
    site = Site(train, "a", folder=tmp_path / "a", seed=0)
    task = Finish(Settings().for_clients(), 2, weights=run.weights())
    assert site.handle(task) == []
    folders = [*tmp_path.glob("a/studies/*/adapter"), *run.folder.glob("adapter")]
    assert len(folders) == 1 + server_has_all
    for folder in folders:
        assert_loads(folder, classifier(), site.model(task))


def test_an_adapter_that_transformers_has_added(tmp_path: Path) -> None:
    model = decoder()
    model.add_adapter(lora())
    adapter.write(tmp_path, adapter.describe(model), trained(model))
    assert_loads(tmp_path, decoder(), model)


def test_a_description_depends_on_neither_the_site_nor_wrappers() -> None:
    from opacus import GradSampleModule

    def build(path: str, targets: list[str]) -> Any:
        base = classifier()
        base.name_or_path = path
        return peft.get_peft_model(base, lora(target_modules=targets, modules_to_save=["classifier"]))

    text = adapter.describe(build("/home/north/bert", ["query", "value", "key"]))
    assert json.loads(text)["target_modules"] == ["key", "query", "value"]
    assert "north" not in text
    assert peft.__version__ not in text
    for wrap in (torch.compile, GradSampleModule):
        assert adapter.describe(wrap(build("org/bert", ["key", "value", "query"]).train())) == text
    assert adapter.describe(classifier()) == ""


def test_trained_tensors_outside_the_adapter_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []
    monkeypatch.setattr(adapter, "notice", said.append)
    model = nn.ModuleDict({"body": peft.get_peft_model(decoder(), lora()), "head": nn.Linear(2, 2, bias=False)})
    adapter.write(tmp_path, adapter.describe(model), trained(model))
    assert_loads(tmp_path, decoder(), model["body"])
    assert len(said) == 1
    assert "trained tensors 'head.weight'." in said[0]


def test_an_incomplete_adapter_is_not_written(tmp_path: Path) -> None:
    model = peft.get_peft_model(decoder(), lora())
    with pytest.raises(SaveError, match=r"local, frozen or computed.*q_proj\.lora_B"):
        adapter.write(tmp_path, adapter.describe(model), ModelTensors(model, ["*.lora_B"]).shared)
    model = peft.get_peft_model(decoder(), peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2))
    with pytest.raises(SaveError, match="prompt_embeddings"):
        adapter.write(tmp_path, adapter.describe(model), trained(model))
    assert not list(tmp_path.iterdir())


def description(tensors: Any, **settings: Any) -> str:
    return json.dumps({"peft_type": "LORA", "paceline": {"tensors": tensors}} | settings)


UNUSABLE = [
    *("", "[]", "{}", "null", "\ud800", '{"a":' * 100_000, '{"r": 1e999}'),
    *map(description, ({}, [], {"a": 1}, {"__metadata__": "w"}, {"\ud800": "w"}, dict.fromkeys(range(99), "w"))),
    description({"a": "w"}, peft_type=3),
]


@pytest.mark.parametrize("index", range(len(UNUSABLE)))
def test_an_unusable_description_is_a_save_error(index: int, tmp_path: Path) -> None:
    with pytest.raises(SaveError, match="unusable"):
        adapter.write(tmp_path, UNUSABLE[index], {"w": torch.ones(1)})
    assert not list(tmp_path.iterdir())


def test_writing_needs_no_peft_and_passes_on_no_path_or_module(tmp_path: Path) -> None:
    text = description({"a": "w"}, auto_mapping={"parent_library": "mine"}, corda_config={"cache_file": "mine"})
    code = (
        "import pathlib, sys, torch; sys.modules['peft'] = None; from paceline.federated import adapter;"
        "adapter.write(pathlib.Path(sys.argv[1]), sys.argv[2], {'w': torch.ones(1)})"
    )
    subprocess.run([sys.executable, "-c", code, tmp_path, text], check=True, timeout=120)
    assert "mine" not in (tmp_path / adapter.CONFIG).read_text()


def test_the_unused_original_of_a_new_head_is_not_in_the_frozen_hash() -> None:
    def site(seed: int, layer: str) -> ModelTensors:
        base = classifier()
        torch.manual_seed(seed)
        base.get_submodule(layer).reset_parameters()
        return ModelTensors(peft.get_peft_model(base, lora(task_type="SEQ_CLS")))

    north, south = site(1, "classifier"), site(2, "classifier")
    assert north.frozen_hash() == south.frozen_hash() != ""
    assert north.released_frozen_hash() != south.released_frozen_hash()
    assert site(1, "bert.pooler.dense").frozen_hash() != site(2, "bert.pooler.dense").frozen_hash()


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_an_original_that_is_tied_to_a_used_layer_is_in_the_frozen_hash() -> None:
    model = peft.get_peft_model(decoder(), lora(modules_to_save=["embed_tokens"]))
    tensors = ModelTensors(model)
    assert tensors.frozen_digests().keys() == tensors.frozen.keys()
