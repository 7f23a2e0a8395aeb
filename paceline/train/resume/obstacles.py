"""Find, while a checkpoint is saved, what would stop a run that resumes from it."""

from collections.abc import Collection, Iterator, Sequence

from torch.optim import Optimizer

from paceline.errors import PacelineError
from paceline.model.describe import is_standard
from paceline.model.optimizers.restorability import FreshOptimizer
from paceline.train.resume import script_loops
from paceline.utils.log import notice


class ResumeObstacles:
    """Compares what a checkpoint holds with what a resumed script will have built when it loads that checkpoint.

    Create it before the optimizers' first step. It only warns, because the weights can still be exported.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = [FreshOptimizer(each) for each in optimizers if not is_standard(each)]
        self._before_pass: set[str] | None = None
        self._made_in_passes: set[str] = set()
        """The components that the loop over the batches has created. A resumed script skips those batches."""

    def begin_pass(self, components: Collection[str]) -> None:
        """Record the names of the components that exist before a pass over the batches."""
        self._before_pass = set(components)

    def end_pass(self, components: Collection[str]) -> None:
        """Record the names of the components that exist after it."""
        self._made_in_passes = self._made_by_loop(components)
        self._before_pass = None

    def _made_by_loop(self, components: Collection[str]) -> set[str]:
        if self._before_pass is None:
            return self._made_in_passes
        return self._made_in_passes | (set(components) - self._before_pass)

    def warn(self, components: Collection[str], is_prepared_loop: bool) -> None:
        """Warn of each obstacle once.

        Args:
            components: The names of the components that the checkpoint holds.
            is_prepared_loop: Whether the batches come from the loader of `worker.prepare`.
        """
        for what, fix in self._find(components, is_prepared_loop):
            notice(f"this run's checkpoints can be exported, but not resumed: {what}; {fix}")

    def _find(self, components: Collection[str], is_prepared_loop: bool) -> Iterator[tuple[str, str]]:
        for optimizer in self._optimizers:
            if what := optimizer.find_obstacle():
                yield what, "create it in the optimizer's constructor, or keep tensors, numbers, lists and dicts there"
        if late := sorted(self._made_by_loop(components) & set(components)):
            yield f"the loop over the batches has created {', '.join(late)}", "create and keep it before that loop"
        try:
            if is_prepared_loop:
                script_loops.check_no_library_loop()
        except PacelineError as error:
            yield error.what, error.fix
