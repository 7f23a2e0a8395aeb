"""Vectors for Python's identifiers: skip-gram with negative sampling over the standard library's own source.

    python examples/identifiers.py
    python examples/identifiers.py --alone       # the same model in one process, with plain torch
    paceline train examples/identifiers.toml --set args.files=100

An identifier's row is found by a 64-bit hash of its name, so the table needs no fixed vocabulary and accepts new
names at any time. After Mikolov et al. 2013, arXiv 1310.4546. Settings (`args`): see DEFAULTS.
"""

import hashlib
import keyword
import re
import sys
import sysconfig
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import paceline.nn

DEFAULTS = {
    "files": 700,  # maximum number of source files; a tenth is held out
    "window": 3,  # identifiers on either side that count as context
    "negatives": 5,  # negative samples per pair
    "dim": 32,
    "batch": 4096,  # pairs
    "epochs": 3,
    "lr": 0.05,  # learning rate of the tables
}
MIN_COUNT = 5  # rarer identifiers are left out
SUBSAMPLE = 1e-3  # identifiers that make up more than this share of the text are subsampled
SKIPPED = {"test", "tests", "idle_test", "site-packages", "dist-packages"}
SHOWN = ["os", "int", "append", "True", "isinstance", "ValueError", "i", "read", "lock", "self"]
# Comments and strings are matched only to skip them; the capture group is an identifier or a keyword.
WORD = re.compile(
    r"""
    \#[^\n]* | (?:\b(?i:[bfru]{1,2}))?
    (?: "{3}(?:\\[\s\S]|[^\\])*?"{3} | '{3}(?:\\[\s\S]|[^\\])*?'{3}
      | "(?:\\[\s\S]|[^"\\\n])*" | '(?:\\[\s\S]|[^'\\\n])*' )
    | \b([^\W\d]\w*)
    """,
    re.VERBOSE,
)


class SkipGram(nn.Module):
    """Score context words for a center word. `embedding(rows, dim, name)` creates a table."""

    def __init__(self, embedding: Callable[..., nn.Module], rows: int | None, dim: int) -> None:
        super().__init__()
        self.center = embedding(rows, dim, "center")
        self.context = embedding(rows, dim, "context")
        self.bias = nn.Parameter(torch.zeros(()))

    def forward(self, center_B: torch.Tensor, contexts_BK: torch.Tensor) -> torch.Tensor:
        center_B, contexts_BK = center_B.to(self.bias.device), contexts_BK.to(self.bias.device)
        return torch.einsum("bd,bkd->bk", self.center(center_B), self.context(contexts_BK)) + self.bias


class Pairs(TensorDataset):
    """Pairs of (center, context) ids. A whole batch is indexed at once, for speed."""

    __getitems__ = TensorDataset.__getitem__


@dataclass
class Corpus:
    words: list[str]  # the most frequent first
    ids: torch.Tensor  # one id per word
    cumulative: torch.Tensor  # cumulative distribution for negative sampling
    train: Pairs
    held_out: Pairs

    def draw(self, *shape: int) -> torch.Tensor:
        """Sample word ids in proportion to their frequency to the power of 3/4."""
        drawn = torch.searchsorted(self.cumulative, torch.rand(shape, dtype=torch.float64) * self.cumulative[-1])
        return self.ids[drawn]


def name_id(word: str) -> int:
    """Hash a word to 64 bits. Unlike `hash()`, the result is the same in every process."""
    return int.from_bytes(hashlib.blake2b(word.encode(), digest_size=8).digest(), "little", signed=True)


def read(files: int) -> list[list[str]]:
    """Return the identifiers of up to `files` source files, without keywords other than constants."""
    library = Path(sysconfig.get_paths()["stdlib"])
    paths = sorted(path for path in library.rglob("*.py") if not SKIPPED & set(path.relative_to(library).parts))
    paths = paths[:: max(1, len(paths) // files)][:files]
    dropped = {"", *keyword.kwlist} - {"True", "False", "None"}
    return [[w for w in WORD.findall(path.read_text("utf-8", "replace")) if w not in dropped] for path in paths]


def data(files: int, window: int, dense: bool = False) -> Corpus:
    """Build the same corpus on every worker. Ids are hashes, or consecutive numbers if `dense` is set."""
    texts = read(files)
    held_out, train = texts[9::10], [text for number, text in enumerate(texts) if number % 10 != 9]
    known = [(word, n) for word, n in Counter(word for text in train for word in text).most_common() if n >= MIN_COUNT]
    words, counts = [word for word, _ in known], torch.tensor([n for _, n in known], dtype=torch.float64)
    ids = torch.arange(len(words)) if dense else torch.tensor([name_id(word) for word in words])
    place = {word: number for number, word in enumerate(words)}
    kept = (SUBSAMPLE / (counts / counts.sum())).sqrt()  # the probability to keep an occurrence
    generator = torch.Generator().manual_seed(0)

    def pairs(texts: list[list[str]]) -> Pairs:
        file, word = torch.tensor(
            [(number, place[word]) for number, text in enumerate(texts) for word in text if word in place]
        ).T
        keep = torch.rand(len(word), generator=generator) < kept[word]
        file, word = file[keep], word[keep]
        near = []
        for distance in range(1, window + 1):
            together = file[distance:] == file[:-distance]
            left, right = word[:-distance][together], word[distance:][together]
            near += [torch.stack([left, right]), torch.stack([right, left])]
        return Pairs(*ids[torch.cat(near, 1)])

    return Corpus(words, ids, (counts**0.75).cumsum(0), pairs(train), pairs(held_out))


def loss_of(model: nn.Module, corpus: Corpus, pairs: tuple[torch.Tensor, ...], negatives: int) -> torch.Tensor:
    """The mean over the pairs of -log p(true context) - sum of log(1 - p(drawn context))."""
    center_B, true_B = pairs
    logits_BK = model(center_B, torch.cat([true_B.unsqueeze(1), corpus.draw(len(center_B), negatives)], 1))
    targets_BK = torch.zeros_like(logits_BK)
    targets_BK[:, 0] = 1
    return F.binary_cross_entropy_with_logits(logits_BK, targets_BK, reduction="sum") / len(center_B)


def score(model: nn.Module, corpus: Corpus) -> float:
    """Return how often a held-out pair's true context outscores a random one. Chance is 0.5."""
    generator = torch.Generator().manual_seed(0)
    first, other = torch.randint(len(corpus.held_out), (2, 20_000), generator=generator)
    center, context = corpus.held_out.tensors
    true_B, other_B = context[first], context[other]
    logits_B2 = model(center[first], torch.stack([true_B, other_B], 1))
    return (logits_B2[:, 0] > logits_B2[:, 1]).cpu()[true_B != other_B].float().mean().item()


def neighbours(model: nn.Module, corpus: Corpus, count: int = 5) -> str:
    """List the nearest neighbours of each word in SHOWN, by cosine similarity among the 1,500 most frequent."""
    words = corpus.words[:1500]
    vectors = F.normalize(model.center(corpus.ids[: len(words)]), dim=1)
    lines = []
    for word in SHOWN:
        if word in words:
            order = (vectors @ vectors[words.index(word)]).argsort(descending=True)
            near = [words[i] for i in order[: count + 1].tolist() if words[i] != word]
            lines.append(f"{word:>12}: {' '.join(near[:count])}")
    return "\n".join(lines)


def train(worker: paceline.Worker) -> None:
    args = DEFAULTS | worker.args
    corpus = data(args["files"], args["window"])

    def embedding(rows: int | None, dim: int, name: str) -> nn.Module:
        return paceline.nn.Embedding(rows, dim, name=name, scale=0.01, rule=paceline.nn.Adagrad(lr=args["lr"]))

    model = SkipGram(embedding, None, args["dim"]).to(worker.device)  # None: any 64-bit id
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)  # trains the bias; the tables use `rule`
    loader = DataLoader(corpus.train, batch_size=args["batch"], shuffle=True, collate_fn=tuple)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for epoch in range(args["epochs"]):
        for pairs in loader:
            loss = loss_of(model, corpus, pairs, args["negatives"])
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            worker.log(loss=loss)
        if worker.rank == 0:
            with worker.evaluate():
                right = score(model, corpus)
            worker.log(right=right)
            print(f"epoch {epoch + 1}: {right:.1%} of the held-out contexts rank above a random one")
    if worker.rank == 0:
        with worker.evaluate():
            print(neighbours(model, corpus))


def alone(args: dict) -> None:
    """Train the same model in plain PyTorch, with sparse gradients and consecutive ids."""
    torch.manual_seed(0)
    torch.sparse.check_sparse_tensor_invariants.disable()  # setting the default explicitly avoids a warning
    corpus = data(args["files"], args["window"], dense=True)

    def embedding(rows: int, dim: int, name: str) -> nn.Module:
        return nn.Embedding(rows, dim, sparse=True, _weight=torch.randn(rows, dim) * 0.01)

    model = SkipGram(embedding, len(corpus.words), args["dim"])
    tables = torch.optim.Adagrad([model.center.weight, model.context.weight], lr=args["lr"])
    optimizer = torch.optim.Adam([model.bias], lr=0.01)
    loader = DataLoader(corpus.train, batch_size=args["batch"], shuffle=True, collate_fn=tuple)
    for epoch in range(args["epochs"]):
        for pairs in loader:
            loss_of(model, corpus, pairs, args["negatives"]).backward()
            for each in (tables, optimizer):
                each.step()
                each.zero_grad()
        with torch.no_grad():
            right = score(model, corpus)
        print(f"epoch {epoch + 1}: {right:.1%} of the held-out contexts rank above a random one")
    with torch.no_grad():
        print(neighbours(model, corpus))


if __name__ == "__main__":
    from paceline.job import load

    job = load(Path(__file__).with_suffix(".toml"))
    if "--alone" in sys.argv:
        alone(DEFAULTS | job.args)
    else:
        run = paceline.launch(job)
        print(f"{run.metrics['examples']:g} pairs in {run.metrics['seconds']:.1f} s; see {run.folder}")
