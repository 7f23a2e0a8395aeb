"""`output_hidden_states` and `output_attentions` of a split Transformers model are those of one process."""

import copy

import pytest
import torch
import transformers
from torch import nn

from paceline.errors import CheckFailed, ModelError
from paceline.model import trees
from tests.integrations import test_pipeline
from tests.support.pipelines import VOCABULARY
from tests.support.ways import run_way

HIDDEN, ATTENTIONS = {"output_hidden_states": True}, {"output_attentions": True}


def segformer():
    sizes = {"depths": [1, 1], "sr_ratios": [2, 1], "hidden_sizes": [4, 8], "patch_sizes": [3, 3], "strides": [2, 2]}
    config = transformers.SegformerConfig(
        num_encoder_blocks=2, num_attention_heads=[1, 2], mlp_ratios=[1, 1], decoder_hidden_size=4, **sizes
    )
    config.update({"drop_path_rate": 0.0, "classifier_dropout_prob": 0.0})
    model = transformers.SegformerForSemanticSegmentation(config)
    model.decode_head.batch_norm = nn.Identity()
    return model, {"pixel_values": torch.randn(5, 3, 8, 8), "labels": torch.randint(2, (5, 8, 8))}


def bart():
    sizes = {"ffn_dim": 8, "layers": 2, "attention_heads": 2}
    sizes = {f"{side}_{key}": size for side in ("encoder", "decoder") for key, size in sizes.items()}
    config = transformers.BartConfig(vocab_size=VOCABULARY, d_model=8, dropout=0.0, **sizes)
    return transformers.BartForConditionalGeneration(config), test_pipeline.batches("bert")[0]


OTHERS = {"segformer": segformer, "bart": bart}


def build(family):
    torch.manual_seed(0)
    model, batch = OTHERS.get(family, lambda: (test_pipeline.build(family), test_pipeline.batches(family)[0]))()
    model.set_attn_implementation("eager")
    return model.float(), trees.map_tensors(lambda each: each.float() if each.is_floating_point() else each, batch)


class Pair:
    """A split model beside its plain copy."""

    def __init__(self, split, model, batch):
        self.models, self._batch = (model, copy.deepcopy(model)), batch
        self._split = split(model)

    def configure(self, flags):
        for module in (each for model in self.models for each in model.modules() if hasattr(each, "config")):
            module.config.update(flags)

    def compare(self, flags, is_training=True):
        found = []
        for model in self.models:
            model.train(is_training).zero_grad()
            with torch.set_grad_enabled(is_training):
                output = model(**self._batch, **flags)
            kept = {key: value for key, value in output.items() if key.endswith(("loss", "states", "attentions"))}
            found.append(trees.map_tensors(torch.clone, kept))
            if is_training:
                sum(index * each.sin().mean() for index, each in enumerate(trees.tensors(kept), 1)).backward()
        torch.testing.assert_close(*found, atol=1e-4, rtol=1e-3)
        self._split.finish_gradients()
        for shard, whole in zip(self._split.shards, self.models[1].parameters(), strict=True):
            if shard.is_held and whole.grad is not None:
                torch.testing.assert_close(shard.gradient, whole.grad, atol=1e-4, rtol=1e-2)


@pytest.mark.parametrize("way", ["pipeline", "shares"])
@pytest.mark.parametrize("family", [*test_pipeline.FAMILIES, *OTHERS])
def test_every_family(family, way):
    model, batch = build(family)

    def rank(split):
        pair = Pair(split, model, batch)
        pair.compare(HIDDEN | ATTENTIONS if way == "shares" else HIDDEN)
        pair.compare(HIDDEN | ATTENTIONS, is_training=False)

    run_way(way, rank)


@pytest.mark.parametrize("way", ["pipeline on one host", "pipeline", "shares", "chosen pipeline", "chosen shares"])
def test_later_requests(way):
    model, batch = build("bert")

    def rank(split):
        pair = Pair(split, model, batch)
        for is_training in (True, False):
            pair.compare({}, is_training)
        pair.configure(HIDDEN)
        for flags in {}, {"output_hidden_states": [1]}, {"output_hidden_states": [2]}:
            pair.compare(flags)
        pair.configure(ATTENTIONS)
        pair.compare({}, is_training=False)
        if way.startswith("pipeline"):
            with pytest.raises(ModelError, match="output_attentions=True"):
                pair.compare({})
        else:
            pair.compare({})

    run_way(way, rank)


@pytest.mark.parametrize("way", ["chosen pipeline", "chosen shares", "alone"])
@pytest.mark.parametrize(("family", "flags"), [("segformer", {}), ("bloom", HIDDEN | ATTENTIONS)])
def test_machines_that_measure_first(family, flags, way):
    model, batch = build(family)
    run_way(way, lambda split: Pair(split, model, batch).compare(flags))


class Student(nn.Module):
    wants_attentions = False

    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def forward(self, **batch):
        return self.inner(**batch, output_attentions=self.wants_attentions)


def test_a_request_from_inside_forward_is_followed_or_refused():
    model, batch = build("bert")

    def rank(split):
        pair = Pair(split, Student(model), batch)
        pair.compare({})
        Student.wants_attentions = True
        pair.compare({}, is_training=False)
        pair.compare({})

    run_way("shares", rank)
    with pytest.raises(CheckFailed, match="starts to ask for output_attentions after its first call"):
        run_way("pipeline", rank)


class LateReader(nn.Module):
    layer = None

    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def forward(self, tokens):
        output = self.inner(tokens, output_hidden_states=self.layer is not None)
        return (output.last_hidden_state if self.layer is None else output.hidden_states[self.layer])[..., 0]


def test_hidden_states_that_forward_starts_to_ask_for_fail_a_check():
    model, batch = build("bert")

    def rank(split):
        student = LateReader(model.base_model).eval()
        reference, _ = copy.deepcopy(student), split(student)
        for LateReader.layer in (None, -1):
            losses = [each(batch["input_ids"]).square().mean() for each in (student, reference)]
            torch.testing.assert_close(*losses)
            sum(losses).backward()

    with pytest.raises(CheckFailed, match="starts to ask for output_hidden_states after its first call"):
        run_way("pipeline on one host", rank)
