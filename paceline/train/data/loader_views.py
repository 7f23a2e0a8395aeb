"""Show the script its own loader while paceline chooses the batches. All kinds of loops and workers share these."""

from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from paceline.train.data.epoch_order import Sampling, copy_loader


class LoaderView:
    """Has the attributes of `_loader`, with the script's own sampler."""

    _loader: Any

    def __getattr__(self, name: str) -> Any:
        if not vars(self):  # during copying or unpickling
            raise AttributeError(name)
        found = getattr(object.__getattribute__(self, "_loader"), name)
        return found.original if isinstance(found, SamplerProxy) else found


class SamplerProxy:
    """Replaces a DataLoader's sampler. It iterates over `draw()`, and forwards everything else to the original."""

    def __init__(self, original: Any, draw: Callable[[], Iterator[Any]]) -> None:
        self.original = original
        self._draw = draw

    def __iter__(self) -> Iterator[Any]:
        return self._draw()

    def __len__(self) -> int:
        return len(self.original)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.original, name)


def listed_sampling(loader: Any, seed: int = 0) -> Sampling | None:
    """Return how a loader forms its batches, if its indices can be listed. Otherwise it must be read as a stream."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return None
    sampling = Sampling.of(copy_loader(loader)[1])
    count = sampling.count(seed)
    return None if count is None or sampling.is_endless(count, loader.dataset) else sampling


def drawing_from(loader: Any, sampling: Sampling, draw: Callable[[], Iterator[Any]], **settings: Any) -> Any:
    """Return a copy of `loader` that loads the batches of indices from `draw()` in order, with other `settings`."""
    copy, inner = copy_loader(loader)
    vars(inner).update({sampling.name: SamplerProxy(getattr(inner, sampling.name), draw)}, in_order=True, **settings)
    return copy
