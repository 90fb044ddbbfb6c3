"""What a producer has taken and nobody has acked yet, and the memory that it may use (`buffer.memory`).

`core.accumulator` says which records are together and when they are due; here callers wait until there is room.
"""

from __future__ import annotations

import threading
import time

from rayqueue.client.producer.core.accumulator import Accumulator
from rayqueue.client.producer.doorbell import Doorbell
from rayqueue.client.producer.future import Receipt
from rayqueue.client.producer.topics import ProducerTopic
from rayqueue.config.clients import ProducerConfig
from rayqueue.errors import BufferFull, RayQueueError, RecordTooLarge


class Buffer:
    """See the module.

    Attributes:
        lock: guards all of it, and the topics' open chunks.
        accumulator: records that are not on their way. memory: what is left.
        outstanding: receipts of records without an outcome.
        closed: why nothing is taken any more, or None.
        bell: wakes the sender: there is something for it to look at.
    """

    def __init__(self, config: ProducerConfig) -> None:
        self.lock = threading.Lock()
        self.accumulator = Accumulator(config.linger_ms, config.buffer_memory)
        self.memory = self.accumulator.memory
        self.outstanding: dict[Receipt, None] = {}
        self.closed: RayQueueError | None = None
        self.bell = Doorbell()
        self._max_block_ms = config.max_block_ms
        self._room = threading.Condition(self.lock)
        self._waiting = 0

    def check_open(self) -> None:
        """Refuses work after `shut`."""
        if self.closed is not None:
            raise type(self.closed)(str(self.closed))

    def reserve(self, size: int, roomy: int = 0, bounded: bool = True) -> None:
        """Waits until `size` bytes are free; the caller then takes them. It holds `lock`, which is released meanwhile.

        Args:
            size: bytes that are needed.
            roomy: if it has to wait at all, it waits for this many bytes (a quarter of the memory at most), so that the
                next chunk is not tiny.
            bounded: wait at most `max.block.ms`; False: as long as it takes (part of a call was taken already; every
                batch ends within `delivery.timeout.ms`, so there will be room).

        Raises:
            BufferFull: there was no room in time. RecordTooLarge: there never will be.
        """
        memory = self.memory
        if size > memory.limit:
            raise RecordTooLarge(
                f"{size} bytes do not fit into buffer.memory={memory.limit}. Raise that setting, or send less data in "
                "one call."
            )
        deadline = time.monotonic() + self._max_block_ms / 1000
        while not memory.fits(size):
            size = max(size, min(roomy, memory.limit // 4))
            left = deadline - time.monotonic() if bounded else 60.0
            if left <= 0:
                raise BufferFull(
                    f"The buffer (buffer.memory={memory.limit}) stayed full for max.block.ms={self._max_block_ms}. "
                    "The brokers are unavailable or slower than the producer. Run `rayqueue status`, produce more "
                    "slowly, or raise these settings."
                )
            self._waiting += 1
            self.accumulator.hurry += 1  # has lingering records sent: they fill the memory
            self.bell.ring()
            try:
                self._room.wait(left)
            finally:
                self._waiting -= 1
                self.accumulator.hurry -= 1
            self.check_open()

    def freed(self, size: int, complete: list[Receipt]) -> None:
        """Gives back the bytes of records that have their outcome, and forgets the receipts that are complete."""
        with self.lock:
            self.memory.give(size)
            for receipt in complete:
                self.outstanding.pop(receipt, None)
            if self._waiting:
                self._room.notify_all()

    def drop(self, topic: ProducerTopic) -> None:
        """Ends the open chunk of a topic that is gone."""
        with self.lock:
            self.accumulator.close(topic)

    def undelivered(self) -> int:
        """Records without an outcome."""
        with self.lock:
            receipts = list(self.outstanding)
        return sum(receipt.undelivered() for receipt in receipts)

    def shut(self, why: RayQueueError) -> None:
        """Refuses new records. Closes the open chunks, so that every later record has to pass `check_open`."""
        with self.lock:
            self.closed = self.closed or why
            for topic in self.accumulator.open_topics():
                self.accumulator.close(topic)
            self._room.notify_all()
