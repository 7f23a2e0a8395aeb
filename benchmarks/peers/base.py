"""Base class for baselines whose helper processes run from construction until `close()`."""

from collections.abc import Callable
from typing import Self

from benchmarks.harness import Pair

LR = 0.01


class Peer:
    """`_pair` is set by the constructor of each peer."""

    _pair: Pair

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def awake(self, body: Callable[[], float]) -> Callable[[], float]:
        """Suspend the helpers, and return a wrapper of `body` that resumes them while it runs."""
        self._pair.stop(True)

        def run() -> float:
            self._pair.stop(False)
            try:
                return body()
            finally:
                self._pair.stop(True)

        return run

    def close(self) -> None:
        self._pair.close()
