"""Choose a program's features from its seed, and compute its result in one plain process."""

import functools
import random
from typing import NamedTuple

from tests.generated import layers, loops
from tests.generated.script import Run

FEATURES = {kind.__name__: kind for kind in (*layers.FEATURES, *loops.FEATURES)}


class Program(NamedTuple):
    """The seed fixes the weights, the data, and where and when each of the named features acts."""

    seed: int
    names: tuple[str, ...]

    def __str__(self):
        return f"seed {self.seed}: " + (", ".join(map(str, self._features())) or "no features")

    def train(self, prepare):
        return Run(self.seed, self._features()).train(prepare)

    def without(self, name):
        return self._replace(names=tuple(each for each in self.names if each != name))

    def _features(self):
        return [FEATURES[name](self.seed) for name in self.names]


@functools.cache
def in_one_process(program):
    """Return the program's result, or None if PyTorch rejects its mix of features."""
    try:
        return program.train(lambda *things: things)
    except RuntimeError:
        return None


def generate(seed):
    """Return a program that one process can run. Consecutive seeds take turns at including each feature."""
    names, choices = list(FEATURES), random.Random(seed)
    included = names.pop(seed % len(names))
    for _ in range(100):
        program = Program(seed, (included, *choices.sample(names, choices.randint(1, 4))))
        if in_one_process(program) is not None:
            return program
    raise AssertionError(f"no program with {included} runs in one process")
