"""Choose the cells to run, and count their outcomes."""

import collections
import itertools
import random

import torch

from paceline.train.device import select_device
from tests.matrix import idioms  # noqa: F401
from tests.matrix.script import Idiom, runnable_idioms
from tests.matrix.settings import SETTINGS

KNOWN_PAIRS = {
    ("resume", "AccumulateAcrossEpochs", "SlowWorker"),
    ("resume", "SkipSomeBatches", "SlowWorker"),
    ("servers", "ClipNorm", "ClipEachAveragedGradient"),
    ("servers", "LastBatchOfOne", "RateFromGatheredLoss"),
    ("trainer", "ClipValue", "ClipEachAveragedGradient"),
}
"""These pairs exercise code that no single idiom reaches, so every sample of pairs includes them."""


def pytest_addoption(parser):
    parser.addoption("--cells", type=int, help="how many cells with one idiom to run; the default is all")
    parser.addoption("--pairs", type=int, default=0, help="how many cells with two idioms to run")
    parser.addoption("--seed", type=int, default=0, help="chooses those cells")


def can_combine(first, second):
    if {first.__name__, second.__name__} == {"SeededShuffle", "PeekAtBatch"}:
        return False  # One process shuffles again after the look, so it trains in another random order.
    return not any(first.overrides(hook) and second.overrides(hook) for hook in Idiom.EXCLUSIVE)


def pytest_generate_tests(metafunc):
    if "cell" not in metafunc.fixturenames:
        return
    options, singles, pairs = metafunc.config.option, [], []
    device = select_device(0)
    settings = {name: each for name, each in SETTINGS.items() if each.runs_on(device, torch.accelerator.device_count())}
    for name, setting in settings.items():
        own = [idiom for idiom in runnable_idioms().values() if setting.applies_to(idiom)]
        singles += [(name, idiom.__name__) for idiom in own]
        pairs += [(name, a.__name__, b.__name__) for a, b in itertools.combinations(own, 2) if can_combine(a, b)]
    chance = random.Random(options.seed)
    cells = chance.sample(singles, len(singles) if options.cells is None else options.cells)
    known = {cell for cell in KNOWN_PAIRS if cell[0] in settings}
    cells += known.union(chance.sample(pairs, options.pairs)) if options.pairs else ()
    metafunc.parametrize("cell", sorted(cells), ids="-".join)  # Sorted, a library is imported only once.


def pytest_terminal_summary(terminalreporter):
    counts = collections.Counter(
        outcome
        for report in (*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed"))
        for name, outcome in report.user_properties
        if name == "outcome" and report.when == "call"
    )
    if total := counts.total():
        shares = ", ".join(f"{count} {name} ({count / total:.1%})" for name, count in counts.most_common())
        terminalreporter.write_line(f"{total} cells: {shares}")
