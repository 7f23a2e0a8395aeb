"""Embedding models, whose losses couple the rows of a batch."""

import torch
import torch.nn.functional as F
from datasets import Dataset
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.base.sampler import DefaultBatchSampler
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss
from torch import nn
from torch.utils.data import SequentialSampler
from transformers import BertModel, CLIPConfig, CLIPModel

from tests.corpus.recipes.common import (
    END,
    EXAMPLES,
    WORDS,
    adamw,
    batches,
    bert_config,
    integers,
    normal,
    recipe,
    scratch_folder,
    sentence,
    tokenizer,
    trainer_arguments,
    trainer_class,
    transformer_sizes,
)


def encode(texts):
    return dict(tokenizer()(list(texts), padding=True, return_tensors="pt"))


def batches_in_order(dataset, **settings):
    return DefaultBatchSampler(SequentialSampler(dataset), **settings)


@recipe(calls_several_times=True)
def sentence_transformer(worker):
    """SentenceTransformerTrainer with in-batch negatives."""
    BertModel(bert_config()).save_pretrained(base := scratch_folder(worker))
    tokenizer().save_pretrained(base)
    model = SentenceTransformer(base, device="cpu")
    trainer = trainer_class(SentenceTransformerTrainer, worker)(
        model=model,
        args=SentenceTransformerTrainingArguments(batch_sampler=batches_in_order, **trainer_arguments(worker)),
        train_dataset=Dataset.from_list([{"anchor": sentence(), "positive": sentence()} for _ in range(EXAMPLES)]),
        loss=MultipleNegativesRankingLoss(model),
    )
    trainer.train()
    return model


@recipe
def clip(worker):
    """CLIP, which computes its contrastive loss itself."""

    def collate(rows):
        images, captions = zip(*rows, strict=True)
        return {"pixel_values": torch.stack(images), **encode(captions)}

    text = {"vocab_size": WORDS, "bos_token_id": END, "eos_token_id": END} | transformer_sizes(layers=2)
    vision = {"image_size": 32, "patch_size": 8} | transformer_sizes(layers=2)
    model = CLIPModel(CLIPConfig(text_config=text, vision_config=vision, projection_dim=16))
    loader = batches([(normal(3, 32, 32), f"{sentence()} <end>") for _ in range(EXAMPLES)], collate)
    model, optimizer, loader = worker.prepare(model, adamw(model.parameters()), loader)
    for batch in loader:
        model(**batch, return_loss=True).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


class TripletModel(nn.Module):
    def __init__(self):
        super().__init__()
        self.bert = BertModel(bert_config(), add_pooling_layer=False)

    def forward(self, input_ids, attention_mask, labels):
        states = self.bert(input_ids, attention_mask).last_hidden_state
        embeddings = F.normalize((states * attention_mask[..., None]).sum(1), dim=-1)
        distances, is_same = 1 - embeddings @ embeddings.T, labels[:, None] == labels
        is_positive = is_same & ~torch.eye(len(labels), dtype=torch.bool)
        anchor, positive, negative = torch.where(is_positive[:, :, None] & ~is_same[:, None, :])
        losses = F.relu(distances[anchor, positive] - distances[anchor, negative] + 0.1)
        return losses.sum() / max(1, int((losses > 0).sum()))


@recipe
def triplets(worker):
    """A model that mines triplets in its batch, and averages over those that violate the margin."""

    def collate(rows):
        texts, labels = zip(*rows, strict=True)
        return {**encode(texts), "labels": torch.stack(labels)}

    model, loader = TripletModel(), batches([(sentence(), integers(0, 3)) for _ in range(EXAMPLES)], collate)
    model, optimizer, loader = worker.prepare(model, adamw(model.parameters()), loader)
    for batch in loader:
        model(**batch).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


@recipe(calls_several_times=True)
def two_encoders(worker):
    """A retriever with two trained encoders, for questions and for passages."""
    questions, passages = (BertModel(bert_config(layers=2), add_pooling_layer=False) for _ in range(2))
    optimizer = adamw([*questions.parameters(), *passages.parameters()])
    pairs = [(sentence(), f"{sentence()} {sentence()}") for _ in range(EXAMPLES)]
    loader = batches(pairs, lambda rows: [encode(texts) for texts in zip(*rows, strict=True)])
    questions, passages, optimizer, loader = worker.prepare(questions, passages, optimizer, loader)
    for question, passage in loader:
        scores = questions(**question).last_hidden_state[:, 0] @ passages(**passage).last_hidden_state[:, 0].T
        F.cross_entropy(scores, torch.arange(len(scores))).backward()
        optimizer.step()
        optimizer.zero_grad()
    return questions, passages
