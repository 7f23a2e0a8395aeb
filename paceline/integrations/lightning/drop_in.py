"""Give a Lightning Trainer paceline's strategy under `paceline run`."""

from collections.abc import Mapping
from typing import Any

from paceline.errors import ScriptError
from paceline.integrations import workers
from paceline.integrations.lightning.strategy import PacelineStrategy

REPLACED = ("auto", "single_device", "SingleDeviceStrategy", "DDPStrategy")
"""On one device, these strategies and those named ddp* train as a plain process does."""


class _DropInStrategy(PacelineStrategy):
    def on_train_start(self) -> None:
        super().on_train_start()
        self._report_output()

    def on_train_end(self) -> None:
        """A resumed run has meanwhile returned to the folder of its earlier checkpoints."""
        super().on_train_end()
        self._report_output()

    def _report_output(self) -> None:
        workers.report_output(getattr(self._trainer.checkpoint_callback, "dirpath", None))


def with_strategy(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return a Trainer's arguments with the strategy. Raises ScriptError if they distribute the training themselves."""
    strategy = arguments.get("strategy", "auto")
    if isinstance(strategy, PacelineStrategy):
        return dict(arguments)
    name = strategy.lower() if isinstance(strategy, str) else type(strategy).__name__
    if name not in REPLACED and not name.startswith("ddp"):
        fix = "remove it. With --machines, paceline splits a model that does not fit"
        raise ScriptError(f"paceline cannot be combined with Lightning's strategy {name}", fix)
    for key in ("devices", "num_nodes"):
        given = arguments.get(key, 1)
        count = len(given) if isinstance(given, list | tuple) else int(given) if str(given).isdecimal() else 1
        if count > 1:
            what = f"Lightning's {key}={given!r} starts several training processes itself"
            fix = f"set {key}=1, and give the number to `paceline run` as --machines or --workers. Or add --ddp"
            raise ScriptError(what, fix)
    return {**arguments, "strategy": _DropInStrategy(workers.adopted_worker("Lightning"))}
