"""Containers of batches, and loaders."""

import collections
import dataclasses

import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, IterableDataset, Subset, default_collate

from tests.matrix.script import EXAMPLES, GLOBAL_BATCH, Idiom

Pair = collections.namedtuple("Pair", "tokens labels")


@dataclasses.dataclass
class Batch:
    tokens: torch.Tensor
    labels: torch.Tensor


class NamedTupleBatch(Idiom):
    """Collate into a named tuple, with the data in reverse order."""

    container = Pair
    loops = ("plain", "with_accelerate", "with_lightning")

    def loader(self, run):
        data = Subset(run.data, range(EXAMPLES)[::-1])
        return DataLoader(data, run.batch_size, collate_fn=lambda rows: self.container(**default_collate(rows)))

    def unpack(self, run, batch):
        return batch.tokens, batch.labels


class DataclassBatch(NamedTupleBatch):
    """Collate into a dataclass."""

    container = Batch
    loops = ("plain",)


class NestedBatchWithText(Idiom):
    """Use nested dicts that also hold strings."""

    def loader(self, run):
        rows = [
            {"id": f"row {n}", "inputs": {"tokens": run.data[n]["tokens"]}, "target": n % 3} for n in range(EXAMPLES)
        ]
        return DataLoader(rows, run.batch_size)

    def unpack(self, run, batch):
        return batch["inputs"]["tokens"], batch["target"]


class ListOfSequences(Idiom):
    """Collate into a list of sequences of different lengths, and pad them in the loop."""

    def loader(self, run):
        rows = [(run.data[n]["tokens"][: 5 - n % 2], run.data[n]["labels"]) for n in range(EXAMPLES)]
        return DataLoader(rows, run.batch_size, collate_fn=list)

    def unpack(self, run, batch):
        sequences, labels = zip(*batch, strict=True)
        return pad_sequence(sequences, batch_first=True), torch.stack(labels)


class ShortLastBatch(Idiom):
    """End each epoch with a batch of three examples."""

    def loader(self, run):
        return DataLoader(Subset(run.data, range(27)), run.batch_size)


class LastBatchOfOne(Idiom):
    """End each epoch with a batch of one example."""

    def loader(self, run):
        return DataLoader(Subset(run.data, range(25)), run.batch_size)


class DropLast(Idiom):
    """Drop a last batch that is too short."""

    def loader(self, run):
        return DataLoader(Subset(run.data, range(26)), run.batch_size, drop_last=True)


class SeededShuffle(Idiom):
    """Shuffle with the loader's own generator."""

    def loader(self, run):
        data = Subset(run.data, range(30))  # With full batches, Lightning never exhausts the sampler's generator.
        return DataLoader(data, run.batch_size, shuffle=True, generator=torch.Generator().manual_seed(3))


class Rotation(torch.utils.data.Sampler):
    epoch = 0

    def __len__(self):
        return EXAMPLES

    def __iter__(self):
        return iter([(n + 3 * self.epoch) % EXAMPLES for n in range(EXAMPLES)])


class SamplerFollowsEpoch(Idiom):
    """Tell the script's own sampler the epoch."""

    def loader(self, run):
        self.sampler = Rotation()
        return DataLoader(run.data, run.batch_size, sampler=self.sampler)

    def before_epoch(self, run):
        self.sampler.epoch = run.epoch


class Stream(IterableDataset):
    def __init__(self, data, length=EXAMPLES):
        self.data, self.length = data, length

    def __len__(self):
        return self.length

    def __iter__(self):
        return (self.data[n * 5 % EXAMPLES] for n in range(self.length))


class StreamedData(Idiom):
    """Read an `IterableDataset`."""

    def loader(self, run):
        return DataLoader(Stream(run.data), run.batch_size)


class CountStepsOfOddStream(Idiom):
    """Read a stream that ends with half a global batch, and scale a weight at every other step of a counter."""

    def loader(self, run):
        return DataLoader(Stream(run.data, EXAMPLES - GLOBAL_BATCH // 2), run.batch_size)

    def steps(self, run):
        return run.step

    def after_step(self, run):
        if self.steps(run) % 2 == 0:
            run.model.head.weight.data.mul_(0.9)


class CountVersionsOfOddStream(CountStepsOfOddStream):
    """Read a stream that ends with half a global batch, and scale a weight at every other `worker.version`."""

    loops = ("plain",)

    def steps(self, run):
        return run.worker.version // len(run.optimizers) or run.step  # One plain process has no version.


class PeekAtBatch(Idiom):
    """Look at `next(iter(loader))` before the loop, and halve a bias at the end."""

    loops = ("plain",)

    def start(self, run):
        assert run.ask("unpack", next(iter(run.loader)))[0].dim() == 2

    def finish(self, run):
        run.model.head.bias.data.mul_(0.5)
