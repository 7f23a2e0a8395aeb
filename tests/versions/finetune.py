"""Fine-tune all weights of a pretrained MiniLM to tell even from odd numbers, with or without paceline."""

import json
from pathlib import Path

import torch
from torch.utils.data import DataLoader, StackDataset
from transformers import AutoModelForSequenceClassification, AutoTokenizer

MODEL = "sentence-transformers/all-MiniLM-L6-v2"


def train(worker=None):
    torch.manual_seed(0)
    model = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=2)
    model.eval()  # Machines would draw other dropout masks.
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    numbers = torch.randint(10, (64,))
    texts = [f"The number is {number}." for number in numbers.tolist()]
    ids = AutoTokenizer.from_pretrained(MODEL)(texts, return_tensors="pt").input_ids
    loader = DataLoader(StackDataset(input_ids=ids, labels=numbers % 2), batch_size=8)
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    losses = []
    for batch in loader:
        loss = model(**batch).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    if worker and worker.process_rank == 0:
        Path("losses.json").write_text(json.dumps(losses))
    return losses, model
