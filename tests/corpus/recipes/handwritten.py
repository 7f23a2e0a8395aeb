"""Models that scripts define themselves."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from tests.corpus.recipes.common import (
    BATCH,
    EXAMPLES,
    WORDS,
    adamw,
    batches,
    integers,
    normal,
    padded,
    recipe,
    token_ids,
)


def fit(worker, model, loader, criterion):
    """Train on batches whose last item is the target."""
    model, optimizer, loader = worker.prepare(model, adamw(model.parameters()), loader)
    for *inputs, target in loader:
        optimizer.zero_grad()
        criterion(model(*inputs), target).backward()
        optimizer.step()
    return model


class Block(nn.Module):
    def __init__(self, width, heads):
        super().__init__()
        self.heads, self.norm = heads, nn.LayerNorm(width)
        self.qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x):
        rows, length, width = x.shape
        q, k, v = self.qkv(self.norm(x)).view(rows, length, 3, self.heads, -1).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).reshape(rows, length, width))
        return x + self.mlp(x)


class GPT(nn.Module):
    def __init__(self, width=32):
        super().__init__()
        self.tokens, self.positions = nn.Embedding(WORDS, width), nn.Embedding(32, width)
        self.blocks = nn.ModuleList(Block(width, heads=2) for _ in range(4))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, WORDS, bias=False)
        self.tokens.weight = self.head.weight

    def forward(self, ids, targets):
        x = self.tokens(ids) + self.positions(torch.arange(ids.shape[1]))
        for block in self.blocks:
            x = block(x)
        logits = self.head(self.norm(x))
        return logits, F.cross_entropy(logits.flatten(0, 1), targets.flatten())


@recipe
def nanogpt(worker):
    """A GPT in nanoGPT's style: tied weights, no loader, and a model that returns its logits and its loss."""
    model, text = GPT(), integers(0, WORDS, 1000)
    model, optimizer = worker.prepare(model, adamw(model.parameters()))
    for step in range(5):
        optimizer.param_groups[0]["lr"] = 3e-3 * min(1, (step + 1) / 2)
        length = 8 + 2 * step
        windows = torch.stack([text[start : start + length + 1] for start in integers(0, 900, BATCH)])
        _, loss = model(windows[:, :-1], windows[:, 1:])
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)
    return model


class Tabular(nn.Module):
    def __init__(self):
        super().__init__()
        self.embeddings, self.input_norm = nn.ModuleList(nn.Embedding(10, 4) for _ in range(3)), nn.BatchNorm1d(6)
        layers = [nn.Sequential(nn.Linear(size, 32), nn.ReLU(), nn.BatchNorm1d(32)) for size in (18, 32, 32)]
        self.layers = nn.Sequential(*layers, nn.Linear(32, 1))

    def forward(self, categories, numbers):
        embedded = [embedding(categories[:, column]) for column, embedding in enumerate(self.embeddings)]
        return self.layers(torch.cat([*embedded, self.input_norm(numbers)], 1))


@recipe
def tabular(worker):
    """A tabular model with embeddings and batch norm."""
    table = TensorDataset(integers(0, 10, EXAMPLES, 3), 5 + 3 * normal(EXAMPLES, 6), normal(EXAMPLES, 1))
    return fit(worker, Tabular(), batches(table), F.mse_loss)


class Recommender(nn.Module):
    def __init__(self):
        super().__init__()
        self.users, self.items = nn.Embedding(20, 16), nn.Embedding(30, 16)
        self.mlp = nn.Sequential(nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 1))

    def forward(self, users, items):
        return self.mlp(torch.cat([self.users(users), self.items(items)], -1)).squeeze()


@recipe
def recommender(worker):
    """A recommender that ends in `.squeeze()`."""
    clicks = TensorDataset(integers(0, 20, EXAMPLES), integers(0, 30, EXAMPLES), integers(0, 2, EXAMPLES).float())
    return fit(worker, Recommender(), batches(clicks), F.binary_cross_entropy_with_logits)


class GraphLayer(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.own, self.neighbours = nn.Linear(width, width), nn.Linear(width, width)

    def forward(self, nodes, edges):
        messages = torch.zeros_like(nodes).index_add(0, edges[1], nodes[edges[0]])
        return F.relu(self.own(nodes) + self.neighbours(messages))


class GraphNetwork(nn.Module):
    def __init__(self, width=16):
        super().__init__()
        self.layers, self.head = nn.ModuleList(GraphLayer(width) for _ in range(4)), nn.Linear(width, 2)

    def forward(self, nodes, edges, graph_of_node):
        for layer in self.layers:
            nodes = layer(nodes, edges)
        pooled = nodes.new_zeros(int(graph_of_node.max()) + 1, nodes.shape[1]).index_add(0, graph_of_node, nodes)
        return self.head(pooled)


@recipe
def graph_network(worker):
    """A graph network, whose batch is one graph with a list of edges."""

    def collate(graphs):
        nodes, edges, labels = zip(*graphs, strict=True)
        sizes = torch.tensor([len(each) for each in nodes])
        shifted = [each + start for each, start in zip(edges, sizes.cumsum(0) - sizes, strict=True)]
        return torch.cat(nodes), torch.cat(shifted, 1), torch.repeat_interleave(sizes), torch.stack(labels)

    graphs = [(normal(n, 16), integers(0, n, 2, 2 * n), integers(0, 2)) for n in integers(3, 9, EXAMPLES).tolist()]
    return fit(worker, GraphNetwork(), batches(graphs, collate), F.cross_entropy)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(WORDS, 16), nn.Linear(32, 2)
        self.lstm = nn.LSTM(16, 16, num_layers=2, batch_first=True, bidirectional=True)

    def forward(self, ids, lengths):
        packed = nn.utils.rnn.pack_padded_sequence(self.embedding(ids), lengths, batch_first=True, enforce_sorted=False)
        states, _ = nn.utils.rnn.pad_packed_sequence(self.lstm(packed)[0], batch_first=True)
        return self.head(states.sum(1) / lengths[:, None])


@recipe
def packed_lstm(worker):
    """An LSTM on packed sequences."""

    def collate(rows):
        texts, labels = zip(*rows, strict=True)
        return padded(texts), torch.tensor([len(each) for each in texts]), torch.stack(labels)

    loader = batches([(token_ids(), integers(0, 2)) for _ in range(EXAMPLES)], collate)
    return fit(worker, Recurrent(), loader, F.cross_entropy)


@recipe(calls_several_times=True)
def gan(worker):
    """A GAN with two optimizers."""

    def perceptron(inputs, outputs):
        return nn.Sequential(nn.Linear(inputs, 32), nn.SiLU(), nn.Linear(32, 32), nn.SiLU(), nn.Linear(32, outputs))

    generator, critic, loader = perceptron(8, 16), perceptron(16, 1), batches(1 + normal(EXAMPLES, 16))
    generator, critic, generator_optimizer, critic_optimizer, loader = worker.prepare(
        generator, critic, adamw(generator.parameters()), adamw(critic.parameters()), loader
    )
    for real in loader:
        fake = generator(normal(len(real), 8))
        critic_optimizer.zero_grad()
        (F.softplus(-critic(real)).mean() + F.softplus(critic(fake.detach())).mean()).backward()
        critic_optimizer.step()
        generator_optimizer.zero_grad()
        F.softplus(-critic(fake)).mean().backward()
        generator_optimizer.step()
    return generator, critic
