"""All that one process needs to repeat the workers' steps, which are numbered by the version that they produce."""

import dataclasses
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from paceline.model.serialization import state_dicts
from paceline.model.serialization.weights_file import bare_names, load_weights


@dataclass
class Call:
    """One call of `optimizer.step()`, and the events since the previous one. An accumulated step has several."""

    batches: list[dict[str, Any]] = field(default_factory=list)
    """Each batch's "data", the loader's "pass", and the "random" states when the loop received it."""
    gathered: list[Any] = field(default_factory=list)
    """The results of `worker.all_gather`."""
    arrivals: dict[str, int] = field(default_factory=dict)
    """The number of backward passes that reached each parameter."""
    optimizer: int = 0
    weight: float = 0.0
    settings: dict[str, float] = field(default_factory=dict)
    clips: bool = False
    obstacle: str = ""
    """Why one process cannot repeat this call, if it cannot."""


@dataclass(frozen=True)
class Trace:
    """The records in `folder` of one worker, or of one of its fsdp ranks."""

    folder: Path
    rank: int = 0

    def write(self, kind: str, step: int, value: Any) -> None:
        path = self._path(kind, step)
        state_dicts.EncodedState(value, kind).write(path.with_suffix(".part"))
        path.with_suffix(".part").replace(path)

    def read(self, kind: str, step: int = 0) -> Any:
        """Return a record, or None if there is none."""
        path = self._path(kind, step)
        return state_dicts.read(path) if path.exists() else None

    def calls(self, step: int) -> list[Call]:
        return [Call(**fields) for fields in self.read("calls", step) or ()]

    def weights(self, step: int, model: nn.Module) -> dict[str, Tensor]:
        """Return the trained weights and the buffers after a step. A split worker saves them as a model."""
        weights: dict[str, Tensor] | None = self.read("weights", step)
        if weights is not None:
            return weights
        saved = load_weights(self.model_path(step))
        return {name: saved[bare] for name, bare in bare_names(model).items() if bare in saved}

    def model_path(self, step: int) -> Path:
        return self.folder / f"model-{step}.safetensors"

    @property
    def steps(self) -> list[int]:
        return sorted(int(path.stem.split("-")[-1]) for path in self.folder.glob(self._path("calls", "*").name))

    @property
    def peer(self) -> Trace:
        return dataclasses.replace(self, rank=1 - self.rank)

    def _path(self, kind: str, step: int | str) -> Path:
        return self.folder / f"{kind}-{self.rank}-{step}.safetensors"
