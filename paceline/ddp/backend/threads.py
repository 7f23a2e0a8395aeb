"""The threads in which collectives continue, and in which the callbacks of their futures run."""

import queue
import threading
from collections.abc import Callable

IDLE_THREAD_S = 30.0


class GrowingThreadPool:
    """Runs each task at once, in an idle thread or a new one, because a future's callback may wait for another task.

    A `ThreadPoolExecutor` would refuse the collectives of a program's exit handlers.
    """

    def __init__(self) -> None:
        self._tasks: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        self._changed = threading.Condition()
        self._threads = 0
        self._busy = 0

    def run(self, task: Callable[[], object]) -> None:
        with self._changed:
            self._busy += 1
            if self._busy > self._threads:
                self._threads += 1
                threading.Thread(target=self._work, name="paceline-collective", daemon=True).start()
            self._tasks.put(task)

    def wait_until_idle(self, timeout_s: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._busy, timeout_s)

    def _work(self) -> None:
        while True:
            try:
                self._tasks.get(timeout=IDLE_THREAD_S)()
            except queue.Empty:
                with self._changed:
                    if self._threads > self._busy:
                        self._threads -= 1
                        return
            else:
                with self._changed:
                    self._busy -= 1
                    self._changed.notify_all()
