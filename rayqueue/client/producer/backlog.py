"""What is closed and not yet encoded. Tables wait here while their topic's batches could not be sent anyway.

Then the next batch can reuse the memory of one just sent, and tables that have piled up are sent as one batch, which
costs about as much as a small one. Work that cannot be joined like that is encoded without waiting.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from rayqueue.client.producer.batches import TablePiece
from rayqueue.client.producer.core.accumulator import Chunk
from rayqueue.client.producer.topics import ProducerTopic

Work = Chunk | TablePiece

# How many pieces for other partitions are skipped at most in the search for more for the same partition.
_LOOK_AHEAD = 256


class Backlog:
    """Chunks and pieces of tables, each topic's in order. One thread at a time."""

    def __init__(self) -> None:
        self._topics: dict[ProducerTopic, deque[Work]] = {}

    def __bool__(self) -> bool:
        return bool(self._topics)

    def extend(self, work: Iterable[Work]) -> None:
        """Takes more, behind what is there."""
        for item in work:
            queue = self._topics.get(item.topic)
            if queue is None:
                queue = self._topics[item.topic] = deque()
            queue.append(item)

    def take(self, roomy: Callable[[Any], bool], limit: int) -> list[Work]:
        """What is to be encoded next: one item, or pieces of tables for one partition that can be one batch.

        Args:
            roomy: whether batches of this topic could be sent now.
            limit: bytes of a batch.

        Returns:
            Empty when there is nothing, or no room for what is first.
        """
        for topic, queue in self._topics.items():
            if _choose_partition(queue[0]) is None or roomy(topic):
                run = _run(queue, limit)
                del self._topics[topic]
                if queue:
                    self._topics[topic] = queue  # behind the others: each topic gets its turn
                return run
        return []

    def drain(self) -> Iterator[Work]:
        """Everything, without looking for room."""
        while self._topics:
            topic = next(iter(self._topics))
            yield from self._topics.pop(topic)


def _run(queue: deque[Work], limit: int) -> list[Work]:
    first = queue.popleft()
    run: list[Work] = [first]
    partition = _choose_partition(first)
    if partition is None or not isinstance(first, TablePiece):
        return run
    size = first.reserved
    passed: list[Work] = []
    while queue and len(passed) < _LOOK_AHEAD:
        piece = queue[0]
        its = _choose_partition(piece)
        if its is None or not isinstance(piece, TablePiece):
            break  # it may have rows for this partition, which must not be overtaken
        if its == partition:
            size += piece.reserved
            if size > limit:
                break
            run.append(queue.popleft())
        else:
            passed.append(queue.popleft())
    queue.extendleft(reversed(passed))
    return run


def _choose_partition(item: Work) -> int | None:
    """Where all rows of a piece go; None: it is no piece whose rows stay together."""
    return item.choose_partition() if isinstance(item, TablePiece) and item.batch is not None else None
