"""Observe where the script makes one machine wait for another between the passes of a step."""

from collections.abc import Callable


class Habit:
    """Notices whether a counter rises within some stretches of the script, in this step or in the previous one."""

    def __init__(self, count: Callable[[], int]) -> None:
        self._count = count
        self._count_before: int | None = None
        self._is_in_this_step = False
        self._was_in_previous_step = False

    @property
    def is_seen(self) -> bool:
        return self._is_in_this_step or self._was_in_previous_step

    def begin_stretch(self) -> None:
        self._count_before = self._count()

    def end_stretch(self) -> None:
        self._is_in_this_step |= self._count_before not in (None, self._count())
        self._count_before = None

    def end_step(self) -> None:
        """A stretch that is still open does not count, because all machines meet at the end of a step anyway."""
        self._was_in_previous_step = self._is_in_this_step
        self._is_in_this_step = False
        self._count_before = None
