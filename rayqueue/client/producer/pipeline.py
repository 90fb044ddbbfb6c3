"""Everything behind a producer, put together; what it takes, and how it is flushed and closed.

The threads hold the pipeline, not the `Producer`, so a producer that is forgotten can be collected and warn.
"""

from __future__ import annotations

import atexit
import logging
import os
import threading
import time
import weakref
from random import Random
from threading import get_ident
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.client.cluster_client import ClusterClient
from rayqueue.client.producer.batches import Destination, TablePiece
from rayqueue.client.producer.buffer import Buffer
from rayqueue.client.producer.callbacks import CallbackThread
from rayqueue.client.producer.core.accumulator import RECORD_OVERHEAD, Chunk
from rayqueue.client.producer.core.sequences import Identity
from rayqueue.client.producer.encoding.tables import pieces
from rayqueue.client.producer.future import BatchFuture, Receipt
from rayqueue.client.producer.sender import Sender
from rayqueue.client.producer.topics import ProducerTopic
from rayqueue.client.producer.transport import Transport
from rayqueue.config.clients import ProducerConfig
from rayqueue.errors import BrokerNotAvailable, RayQueueError

log = logging.getLogger("rayqueue.producer")

_JOIN_S = 2.0
_PIECE_BYTES_MAX = 16 << 20  # of a table: so much is split over the partitions at once
_SMALL = 64 * 1024  # an idle connection takes so much without blocking, even if the server does not read
_running: weakref.WeakSet[Pipeline] = weakref.WeakSet()


class Pipeline:
    """See the module.

    Args:
        config: the producer's settings.
        identity: of a producer that is not new; None: a new producer. With an identity, the producer ends at the first
            batch that fails.

    Attributes:
        config: as given. cluster: its connections.
        buffer: what was taken and is not acked.
        is_forked: this is a forked child, where nothing of the parent's works (a lock may be held for ever).
    """

    def __init__(self, config: ProducerConfig, identity: Identity | None = None) -> None:
        if config.idempotence_lost:
            log.warning(
                "The producer is not idempotent because of %s, so retries may duplicate or reorder records. Omit "
                "that setting, or set enable.idempotence=False to silence this warning.",
                config.idempotence_lost,
            )
        self.config = config
        self._random = Random()  # chooses where round robin begins
        self.cluster = ClusterClient(config)
        self.buffer = Buffer(config)
        self._callbacks = CallbackThread("rayqueue-producer-callbacks")
        self._transport = Transport(config, self.cluster, self.buffer, identity)
        self._sender = Sender(config, self.buffer, self._transport, self._died)
        self._topics = self._transport.topics
        self._metadata = self._transport.metadata
        self._opening = threading.Lock()
        self._ring = self.buffer.bell.ring
        self._send_now = self._ring if config.linger_ms > 0 else self._sender.send_now
        self._closed = False
        self.is_forked = False
        _running.add(self)

    # --- topics ----------------------------------------------------------------------------------------------------

    def check_open(self) -> None:
        """Refuses work after `close` and in a forked child."""
        if self.is_forked:
            self.cluster.check_process()
        if self.buffer.closed is not None:
            self.buffer.check_open()

    def topic(self, name: str) -> ProducerTopic:
        """The topic's state, asked for when it is first produced to.

        Raises:
            UnknownTopicOrPartition: there is no such topic; InvalidTopic: the name is none.
            BrokerNotAvailable, RequestTimeout: nobody told within `max.block.ms`.
        """
        if not isinstance(name, str):
            raise TypeError(
                f"The topic must be a str, not {type(name).__name__}. The arguments are produce(topic, value, key)."
            )
        topic = self._topics.get(name)
        return topic if topic is not None else self._open_topic(name)

    def _open_topic(self, name: str) -> ProducerTopic:
        max_block_ms = self.config.max_block_ms
        deadline = time.monotonic() + max_block_ms / 1000
        if not self._opening.acquire(timeout=max_block_ms / 1000):
            raise BrokerNotAvailable(
                f"Failed to fetch the metadata of topic {name!r} within max.block.ms={max_block_ms}. Run `rayqueue "
                "status` to check the cluster."
            )
        try:
            if name in self._topics:
                return self._topics[name]
            topic = ProducerTopic(self._metadata.topic(name, deadline), self.config, self._random)
            self._transport.open_topic(topic, deadline)
            self._sender.start()
            return topic
        except RayQueueError as error:
            if error.retriable and max_block_ms < self.config.request_timeout_ms:
                # `max.block.ms` may be too short for an answer: the metadata is fetched in the background, and the next
                # call finds it (as in Kafka).
                self._transport.ask_ahead(name)
            raise
        finally:
            self._opening.release()

    def refresh_topic(self, topic: ProducerTopic) -> None:
        """Brings the topic's metadata up to date, on the caller's thread."""
        self._metadata.look_again(topic.name)

    def look_soon(self, topic: ProducerTopic) -> None:
        """Refreshes a topic's metadata in the background, after a record was refused because of it. Otherwise a
        producer whose records are all refused would never learn that the topic was altered or created again."""
        self._metadata.refresh(topic.name)

    # --- records ---------------------------------------------------------------------------------------------------

    def add_record(
        self, topic: ProducerTopic, value: Any, key: bytes | None, time_ns: int, headers: Any, partition: int, size: int
    ) -> tuple[Receipt, int]:
        """Sends a record of `size` bytes after all that was produced before. Returns its receipt and its place there.

        Args: see `Chunk.append`.

        Raises:
            BufferFull, RecordTooLarge: as `Buffer.reserve`.
        """
        accumulator = self.buffer.accumulator
        try:
            with self.buffer.lock:
                chunk = self._writable(topic, size)
                index = chunk.append(value, key, time_ns, headers, partition, size)
                accumulator.offer_fast(topic)
                if chunk.room <= 0:
                    accumulator.close(topic)
            if index == 0 and chunk.room > 0 and size <= _SMALL:
                self._send_now()
            elif index == 0 or chunk.room <= 0:
                self._ring()
        except BaseException:
            self._ring()  # after Ctrl-C above, later records of the chunk would not wake the sender thread
            raise
        return chunk.receipt, index

    def _writable(self, topic: ProducerTopic, size: int) -> Chunk:
        """The chunk that takes a record of `size` bytes; the caller holds the lock, which may be let go for a while."""
        buffer, me = self.buffer, get_ident()
        accumulator = buffer.accumulator
        while (chunk := accumulator.writable(topic, me, size)) is None:
            buffer.check_open()
            buffer.reserve(size, roomy=topic.full_at)
            if topic.chunk is not None:
                continue  # another thread opened one while the lock was let go
            granted = accumulator.grant(topic, size)
            buffer.memory.take(granted)
            receipt = Receipt(topic.name, self._callbacks.run, trouble=self._transport.trouble)
            chunk = accumulator.open(topic, receipt, granted, me)
            receipt.rows = chunk.values
            buffer.outstanding[receipt] = None
            return chunk
        return chunk

    # --- tables ----------------------------------------------------------------------------------------------------

    def add_table(
        self,
        topic: ProducerTopic,
        batch: pa.RecordBatch,
        whole: Destination | None = None,
        explicit: npt.NDArray[np.int64] | None = None,
    ) -> BatchFuture:
        """Sends rows with the topic's log schema, behind all that was produced before.

        Args:
            topic: as `topic` gave it.
            batch: not changed any more.
            whole, explicit: where they go, see `TablePiece`.

        Raises:
            BufferFull: as `Buffer.reserve`; nothing was sent.
        """
        buffer = self.buffer
        receipt = Receipt(topic.name, self._callbacks.run, together=True, trouble=self._transport.trouble)
        limit = min(self.config.max_request_size * topic.partitions, max(1, buffer.memory.limit // 4), _PIECE_BYTES_MAX)
        start, rows = 0, batch.num_rows
        if not rows:
            receipt.place([])
        try:
            for piece in pieces(batch, limit):
                reserved = min(piece.nbytes + RECORD_OVERHEAD, buffer.memory.limit)
                chosen = None if explicit is None else explicit[start : start + piece.num_rows]
                with buffer.lock:
                    buffer.check_open()  # another thread may have closed the producer while the table was fitted
                    buffer.reserve(reserved, bounded=start == 0)
                    buffer.memory.take(reserved)
                    buffer.accumulator.close(topic)  # rows produced before stay before
                    buffer.outstanding[receipt] = None
                    start += piece.num_rows
                    now_ms = time.monotonic() * 1000
                    buffer.accumulator.add(
                        TablePiece(topic, receipt, piece, whole, chosen, reserved, start == rows, now_ms)
                    )
                self._sender.send_pieces(topic)
        except BaseException:
            if 0 < start < rows:
                with buffer.lock:
                    buffer.accumulator.add(TablePiece(topic, receipt, None, whole, None, 0, True, -1.0))
                self._ring()
            raise
        return BatchFuture(receipt)

    # --- flushing and closing --------------------------------------------------------------------------------------

    def flush(self, timeout: float | None) -> int:
        """Waits until everything produced so far has its outcome and its callbacks have run; how many have not."""
        deadline = None if timeout is None else time.monotonic() + timeout
        buffer = self.buffer
        with buffer.lock:
            receipts = list(buffer.outstanding)
            buffer.accumulator.hurry += 1
        self._ring()
        try:
            if all(receipt.wait_complete(deadline) for receipt in receipts):
                self._callbacks.wait(None if deadline is None else max(0.0, deadline - time.monotonic()))
        finally:
            with buffer.lock:
                buffer.accumulator.hurry -= 1
        return sum(receipt.undelivered() for receipt in receipts)

    def give_up(self, error: RayQueueError) -> None:
        """Fails all that is on its way, and all that comes. From any thread; it does not wait, and closes nothing."""
        self._transport.give_up(error)

    def _died(self, error: BaseException) -> None:
        self.buffer.shut(
            RayQueueError(
                f"The producer has failed with {error!r}. See the log for details, and create a new producer."
            )
        )
        self._sender.abort(
            RayQueueError(f"The producer failed with {error!r}. These records may or may not have been written.")
        )

    def close(self, timeout: float | None) -> int:
        """Refuses new records, flushes, ends all threads and connections. How many records were not delivered."""
        if self.is_forked:
            return 0  # the parent's; nothing here works in a forked child
        with self.buffer.lock:
            first, self._closed = not self._closed, True
        if not first:
            return 0
        self.buffer.shut(RayQueueError("The producer is closed. Create a new one."))
        try:
            self.flush(timeout)
        finally:
            left = self._stop()
        return left

    def _stop(self) -> int:
        _running.discard(self)
        self._sender.stop(_JOIN_S)
        left = self.buffer.undelivered()
        if left:
            log.warning("Closed a producer with %d undelivered records", left)
            error = RayQueueError(
                "The producer was closed before the acknowledgement arrived. The record may or may not have been "
                "written."
            )
            self._sender.abort(error)
        self._callbacks.stop()
        self.cluster.close()
        return left

    def close_when_flushed(self) -> None:
        """Flushes and closes in the background: nobody holds the producer any more."""
        threading.Thread(target=self.close, args=(None,), name="rayqueue-producer-close", daemon=True).start()

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed


def _in_child() -> None:
    for pipeline in list(_running):
        pipeline.is_forked = True
        pipeline.buffer.accumulator.fast.clear()  # the hot path is shut, so that `check_open` speaks up


def _at_exit() -> None:
    for pipeline in list(_running):
        if pipeline.is_forked:
            continue
        left = pipeline.buffer.undelivered()
        if left:
            log.warning(
                "The process is exiting with %d undelivered records. Call close() or flush() on the producer first.",
                left,
            )
        pipeline.close(pipeline.config.request_timeout_ms / 1000)


os.register_at_fork(after_in_child=_in_child)
atexit.register(_at_exit)
