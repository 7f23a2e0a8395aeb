"""Give a resumed fit the loaders that `reload_dataloaders_every_n_epochs` had built last.

Lightning would build them for the epoch in which it resumes. But a hook such as `train_dataloader` may choose its data
by the epoch, by a counter or at random, so it is called once more under the circumstances of its last call.
"""

from collections.abc import Callable
from typing import Any

from torch.utils.data import DataLoader

from paceline.train.lockstep import copy_score, is_score, rng_state

Circumstances = dict[str, Any]
"""What a loader hook may depend on. Older checkpoints have only the "epoch"."""


class LoaderReloads:
    """Wraps `setup_data` of one of Lightning's loops.

    Args:
        trainer: Lightning's Trainer.
        loop: Its fit loop, or the validation loop within that.
        kind: "train" or "val", as in the names of that loop's attributes.

    Attributes:
        last: The circumstances of the latest load, which checkpoints store.
        has_restored: Set it when the run's state is loaded, which reading ahead in a stream does within `setup_data`.
    """

    def __init__(self, trainer: Any, loop: Any, kind: str) -> None:
        self.last: Circumstances | None = None
        self.has_restored = False
        self._trainer = trainer
        self._loop = loop
        self._kind = kind
        self._saved: Circumstances | None = None
        self._setup_data: Callable[[], None] = type(loop).setup_data.__get__(loop)
        if trainer.reload_dataloaders_every_n_epochs:
            loop.setup_data = self.setup_data

    def resume_from(self, saved: Circumstances | None) -> None:
        """Let the next load repeat a saved one."""
        self.last = self._saved = saved

    def setup_data(self) -> None:
        """Build the loop's loaders if Lightning would."""
        trainer = self._trainer
        is_due = self._loop._combined_loader is None or getattr(self._loop, f"_should_reload_{self._kind}_dl")
        if not is_due or trainer.state.fn != "fit":
            self._setup_data()
            return
        saved = self._saved
        self._saved = None
        if saved is not None and trainer.current_epoch - saved["epoch"] < trainer.reload_dataloaders_every_n_epochs:
            self._repeat(saved)
            return
        self.last = self._circumstances()
        self._setup_data()
        if self._kind == "train" and trainer.current_epoch > 0 and not self._loop.restarting:
            _draw_for_unused_iterator(trainer.train_dataloader)

    def _repeat(self, saved: Circumstances) -> None:
        present = self._circumstances()
        had_restored = self.has_restored
        self._enter(saved)
        self._setup_data()
        if self.has_restored == had_restored:
            self._enter(present)
        setattr(self._loop, f"_last_{self._kind}_dl_reload_epoch", saved["epoch"])

    def _owners(self) -> dict[str, Any]:
        owners = {"module": self._trainer.lightning_module, "datamodule": self._trainer.datamodule}
        return {name: owner for name, owner in owners.items() if owner is not None}

    def _circumstances(self) -> Circumstances:
        numbers = {name: _numbers(owner) for name, owner in self._owners().items()}
        return {"epoch": self._trainer.current_epoch, "random": rng_state.states(), "numbers": numbers}

    def _enter(self, circumstances: Circumstances) -> None:
        self._trainer.fit_loop.epoch_progress.current.completed = circumstances["epoch"]
        rng_state.restore(circumstances.get("random", {}))
        for name, owner in self._owners().items():
            vars(owner).update(_copied(circumstances.get("numbers", {}).get(name, {})))


def _draw_for_unused_iterator(loader: Any) -> None:
    """Lightning opens a reloaded loader twice. A plain one draws a seed each time, and ours only once it is read."""
    plain = getattr(loader, "unsharded", None)
    if isinstance(plain, DataLoader) and plain.generator is None and not plain.persistent_workers:
        iter(plain)


def _numbers(owner: Any) -> dict[str, Any]:
    """Return an object's counters. Dicts are left out, because a module keeps its layers and hooks in them."""
    values = {name: value for name, value in vars(owner).items() if type(value) is not dict and is_score(value)}
    return _copied({name: value for name, value in values.items() if name != "training"})


def _copied(numbers: dict[str, Any]) -> dict[str, Any]:
    return {name: copy_score(value) for name, value in numbers.items()}
