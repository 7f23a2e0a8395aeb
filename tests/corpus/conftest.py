"""Choose the runs: every recipe with the choice left to the machines, and a seeded sample of the given ways."""

import random

from tests.corpus import results


def pytest_addoption(parser):
    parser.addoption("--given", type=int, help="how many runs in a given way to make; the default is all")
    parser.addoption("--given-seed", type=int, default=0, help="chooses those runs")


def pytest_generate_tests(metafunc):
    if "given" in metafunc.fixturenames:
        options = metafunc.config.option
        runs = [(name, way) for name, row in results.load().items() for way in row.outcomes if way != "chosen"]
        sample = random.Random(options.given_seed).sample(runs, len(runs))[: options.given]
        metafunc.parametrize("given", sorted(sample), ids="-".join)
