"""Some items ahead: an iterator that runs on a thread of its own."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from typing import Generic, TypeVar

from rayqueue.errors import RayQueueError

T = TypeVar("T")

_JOIN_S = 5.0  # for an item under way, when it is closed


class Prefetch(Generic[T]):
    """Makes an iterator's items before they are asked for, at most `depth` ahead.

    A thread cannot be ended from outside. So it is told to end when this object is closed or garbage-collected, and at
    the end of the process.

    Args:
        items: they run on the thread.
        depth: how many may be ready or in the making; at least 1.
        interrupt: called when it is closed, from any thread: has `items` end if it waits for something.
        cleanup: called on the thread when it ends, whichever way.
    """

    def __init__(
        self, items: Iterator[T], depth: int, interrupt: Callable[[], None], cleanup: Callable[[], None]
    ) -> None:
        self._line = _Line[T](depth)
        thread = threading.Thread(target=self._line.run, args=(items, cleanup), name="rayqueue-prefetch", daemon=True)
        self._close = weakref.finalize(self, _end, self._line, thread, interrupt)
        thread.start()

    def take(self) -> T:
        """The next item, as soon as it is there.

        Raises:
            StopIteration: there is none. Exception: what the iterator raised. Nothing can be taken after either.
        """
        found = self._line.ready.get()
        if isinstance(found, _Failure):
            raise found.error
        self._line.room.release()
        return found

    def close(self) -> None:
        """Ends the thread, and waits a while for it."""
        self._close()


class _Failure:
    def __init__(self, error: BaseException) -> None:
        self.error = error


class _Line(Generic[T]):
    """What the thread and the taker share. The thread holds nothing else, or a forgotten Prefetch would live on."""

    def __init__(self, depth: int) -> None:
        self.room = threading.Semaphore(depth)
        self.ready: SimpleQueue[T | _Failure] = SimpleQueue()
        self.closed = False

    def run(self, items: Iterator[T], cleanup: Callable[[], None]) -> None:
        """On the thread."""
        try:
            while self.room.acquire() and not self.closed:
                self.ready.put(next(items))
            raise RayQueueError("The iterator is closed.")  # for who waits for an item on another thread
        except BaseException as error:  # it is raised where an item is taken
            self.ready.put(_Failure(error))
        finally:
            cleanup()


def _end(line: _Line[T], thread: threading.Thread, interrupt: Callable[[], None]) -> None:
    line.closed = True
    line.room.release()
    interrupt()
    # The thread itself may be the one that runs the garbage collection which got here.
    if thread is not threading.current_thread() and thread.ident is not None:
        thread.join(_JOIN_S)
