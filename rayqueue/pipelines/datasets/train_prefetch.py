"""The thread that prepares the next batches of a training loop."""

from __future__ import annotations

import os
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from typing import Any, Self

from rayqueue.errors import RayQueueError

# The time that `close` waits for the prefetch thread, which may be running the user's `collate` function.
_CLOSE_TIMEOUT_S = 5.0


def _current_gpu() -> int:
    """Returns the GPU that PyTorch's `.cuda()` selects on this thread. On a new thread, that is always GPU 0."""
    cuda = sys.modules.get("torch.cuda")
    return cuda.current_device() if cuda is not None and cuda.is_initialized() else 0


class Prefetcher:
    """Runs an iterator on a background thread.

    The thread stops when this object is closed or garbage-collected, and when the process exits. For that reason the
    thread must not hold a reference to this object. A forked child does not inherit the thread.

    The thread uses the same GPU as the thread that creates this object.

    Args:
        lists: An iterator of lists, which are not empty. The threads switch once for each list.
        depth: The thread starts the next list while fewer items than this are waiting. It must be at least 1.
        interrupt: Makes the iterator stop waiting. It is called on the thread that closes the prefetcher.
        cleanup: Is called on the background thread when that thread ends.
    """

    def __init__(
        self, lists: Iterator[list[Any]], depth: int, interrupt: Callable[[], None], cleanup: Callable[[], None]
    ) -> None:
        self._items: deque[Any] = deque()  # The rest of the list that `take` has started.
        taken: SimpleQueue[int] = SimpleQueue()  # The length of each list that `take` has started.
        self._taken = taken
        results: SimpleQueue[tuple[list[Any], BaseException | None]] = SimpleQueue()
        self._results = results
        closed = threading.Event()
        pid = self._pid = os.getpid()
        gpu = _current_gpu()

        def run() -> None:
            try:
                if gpu:  # Selecting GPU 0 is needless, and can allocate memory on it.
                    sys.modules["torch.cuda"].set_device(gpu)
                waiting = 0
                while not closed.is_set():
                    if waiting >= depth:
                        waiting -= taken.get()
                    else:
                        items = next(lists)
                        waiting += len(items)
                        results.put((items, None))
                raise RayQueueError("The iterator is closed.")  # Another thread may be waiting in `take`.
            except BaseException as error:
                results.put(([], error))
            finally:
                cleanup()

        def stop() -> None:
            if os.getpid() != pid:
                return  # The parent's thread may have held one of the locks during the fork.
            closed.set()
            taken.put(0)
            interrupt()
            # The garbage collector can call this function on the background thread itself.
            if thread is not threading.current_thread() and thread.ident is not None:
                thread.join(_CLOSE_TIMEOUT_S)

        thread = threading.Thread(target=run, name="rayqueue-prefetch", daemon=True)
        self._stop = weakref.finalize(self, stop)
        thread.start()

    @property
    def is_running(self) -> bool:
        """Whether this process has the thread, and has not closed it."""
        return self._stop.alive and os.getpid() == self._pid

    def take(self) -> Any:
        """Waits for the next item, or raises the exception that ended the iterator. Do not call it after that."""
        if not self._items:
            items, error = self._results.get()
            if error is not None:
                raise error
            self._items.extend(items)
            self._taken.put(len(items))
            items.clear()  # The thread still refers to the list.
        return self._items.popleft()

    def close(self) -> None:
        """Stops the thread, and waits a limited time for it to end."""
        self._stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
