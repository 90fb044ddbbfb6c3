"""When records are sent, and by whose thread.

Only one thread at a time makes batches of what is due and offers them to the transport, so requests leave in the order
in which the delivery machine made them. Usually that is the sender thread. A caller that produces a lone record may
send it itself, which saves waking the sender thread. Where the only server shares memory, so that a send is just a
short notice, a caller may also send its table, and a link's thread what the answer it has read makes room for.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable

from rayqueue.client.interrupts import Uninterrupted
from rayqueue.client.producer.backlog import Backlog, Work
from rayqueue.client.producer.batches import TablePiece, chunk_to_batches, pieces_to_batches
from rayqueue.client.producer.buffer import Buffer
from rayqueue.client.producer.core.lanes import Batch
from rayqueue.client.producer.future import Part
from rayqueue.client.producer.topics import ProducerTopic
from rayqueue.client.producer.transport import Transport, now_ms
from rayqueue.config.clients import ProducerConfig
from rayqueue.errors import RayQueueError, UnknownTopicOrPartition

log = logging.getLogger("rayqueue.producer")

# With no linger, records that are close behind each other wait for the answers that are owed, for this long at most.
GATHER_MS = 25.0


class Sender:
    """See the module.

    Args:
        config: the producer's settings.
        buffer: where records wait.
        transport: where their batches go.
        died: called when nothing can be sent any more.
    """

    def __init__(
        self, config: ProducerConfig, buffer: Buffer, transport: Transport, died: Callable[[BaseException], None]
    ) -> None:
        self._config = config
        self._buffer = buffer
        self._accumulator = buffer.accumulator
        self._bell = buffer.bell
        self._transport = transport
        self._died = died
        transport.on_answer = self._on_answer
        self._stepping = threading.Lock()  # held by the thread that makes and sends requests: they leave in order
        self._asked = False  # a thread wants a step: the holder of `_stepping` checks this after releasing it
        self._backlog = Backlog()  # changed only by the holder of `_stepping`
        self._stopping = False
        self._sleeps_until = math.inf
        self._awake = False
        self._thread = threading.Thread(target=self._run, name="rayqueue-producer-sender", daemon=True)

    # --- whose turn it is ------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Starts the thread, unless it runs. One caller at a time."""
        if self._thread.ident is None and not self._stopping:
            self._thread.start()

    def _run(self) -> None:
        try:
            while not self._stopping:
                with self._stepping:
                    self._awake = True
                    self._sleeps_until = math.inf  # a thread that finds a deadline rings; the bell keeps it
                    self._asked = False
                    deadline = self._step()
                if self._asked:
                    continue  # another thread wanted a step during this one
                if self._config.linger_ms == 0 and self._transport.owing()[0]:
                    deadline = min(deadline or math.inf, now_ms() + GATHER_MS)
                if deadline is None:
                    self._awake = False
                    self._bell.wait(None)
                elif (left := deadline - now_ms()) > 0:
                    self._sleeps_until = deadline
                    self._awake = False
                    self._bell.wait(left / 1000)
        except BaseException as error:
            log.exception("the producer's sender failed")
            self._died(error)

    def send_now(self) -> None:
        """Has a record sent that opened a chunk.

        If nothing is on its way, the calling thread sends it: that saves waking the sender thread. While servers owe
        answers, the record waits for the last of them, `GATHER_MS` at most, and leaves with all that gathers meanwhile:
        sent at once, records would fill every server's window with requests of one record each, and queue there.
        Otherwise the sender thread sends it.
        """
        owing, quiet = self._transport.owing()
        # While answers are owed, the sender thread sleeps for `GATHER_MS` at most. If another thread sent the request
        # while it slept, it may sleep longer, and has to be woken.
        bounded = self._awake or self._sleeps_until <= now_ms() + GATHER_MS
        if owing and bounded and not self._accumulator.closed:
            return
        if quiet and not self._backlog:
            self._step_here()
        else:
            self._bell.ring()

    def send_pieces(self, topic: ProducerTopic) -> None:
        """Has the added pieces of a table sent: by the calling thread, if a send is just a notice of a few bytes.

        While there is no room, no thread is woken for them: the answer that makes room has them sent. When a batch
        waits for anything else, the sender thread is awake or has a deadline, and sends them.
        """
        if not self._transport.has_room(topic):
            return
        if self._transport.is_direct():
            self._step_here()
        else:
            self._bell.ring()

    def _on_answer(self, owing: int, more: bool, deadline: float | None) -> bool:
        """See `OnAnswer`. The thread that read the answer sends what now has room, if a send is just a few bytes."""
        closed = self._accumulator.closed
        if (closed or self._backlog) and self._transport.is_direct():
            self._step_here()
            return False
        gathering = self._config.linger_ms == 0 and owing > 0 and not closed
        if more or self._backlog or (self._accumulator.pending and not gathering):
            return True
        return deadline is not None and deadline < self._sleeps_until

    def _step_here(self) -> None:
        """Steps on the calling thread. If another thread is stepping already, that one steps once more instead."""
        with Uninterrupted():
            deadline: float | None = None
            self._asked = True
            try:
                while self._asked and self._stepping.acquire(blocking=False):
                    try:
                        self._asked = False
                        deadline = 0.0  # if the step is cut short, the sender thread is woken for the rest
                        deadline = self._step()
                    finally:
                        self._stepping.release()
            except BaseException as error:
                log.exception("the producer's sender failed")
                self._died(error)
                raise
            finally:
                if deadline is not None and deadline < self._sleeps_until:
                    self._bell.ring()

    # --- a step: what is due, into batches, to the transport -------------------------------------------------------

    def _step(self) -> float | None:
        """Takes what is due and sends what may be sent. Returns when (ms) there will be more to do, or None."""
        accumulator, transport, lock = self._accumulator, self._transport, self._buffer.lock
        now = now_ms()
        with lock:
            topics = accumulator.open_topics()
        roomy = transport.roomy(topics)
        with lock:
            work = accumulator.take_due(now, roomy)
            linger = accumulator.next_deadline_ms(roomy)
        self._backlog.extend(work)
        run, due = self._take(), None
        if not run:
            due = transport.offer([], now)
            run = self._take()  # with acks=0 no answer tells of the room that the requests just sent have made
        while run and not self._stopping:
            due = transport.offer(self._encode(run, now), now)
            run = self._take()
        return due if linger is None else linger if due is None else min(linger, due)

    def _take(self) -> list[Work]:
        """What can be encoded and sent now."""
        return self._backlog.take(self._transport.has_room, self._config.max_request_size) if self._backlog else []

    def _encode(self, run: list[Work], now: float) -> list[Batch]:
        first = run[0]
        topic: ProducerTopic = first.topic
        if now - topic.refreshed_ms > self._config.metadata_max_age_ms:
            topic.refreshed_ms = now
            self._transport.metadata.refresh(topic.name)
        deadline = (first.opened_ms if first.opened_ms >= 0 else now) + self._config.delivery_timeout_ms
        try:
            if self._transport.topics.get(topic.name) is not topic:
                raise UnknownTopicOrPartition(f"topic {topic.name!r} was deleted")
            if not isinstance(first, TablePiece):
                return chunk_to_batches(first, self._config.batch_size, deadline, self._transport.memory_of)
            pieces = [piece for piece in run if isinstance(piece, TablePiece)]
            batches = pieces_to_batches(pieces, self._config.max_request_size, deadline, self._transport.memory_of)
        except Exception as error:
            for item in run:
                self._refuse(item, error)
            return []
        if first.last and first.receipt.complete:
            self._buffer.freed(0, [first.receipt])  # cut short: nothing is left that could complete it
        return batches

    def _refuse(self, item: Work, error: Exception) -> None:
        """Fails records that were never offered."""
        ours = error if isinstance(error, RayQueueError) else RayQueueError(f"the records cannot be encoded: {error}")
        if not isinstance(error, RayQueueError):
            log.error("records of %s cannot be encoded", item.topic.name, exc_info=error)
        if isinstance(item, TablePiece):
            count, reserved, last = (0 if item.batch is None else item.batch.num_rows), item.reserved, item.last
        else:
            count, reserved, last = item.count, item.size, True
        part = Part(item.receipt, -1, range(count), reserved)
        item.receipt.place([part], last=last)
        complete = item.receipt.settle(part, -1, -1, ours)
        self._buffer.freed(reserved, [item.receipt] if complete else [])

    # --- the end ---------------------------------------------------------------------------------------------------

    def abort(self, error: RayQueueError) -> None:
        """Fails everything that is outstanding; called when the thread has ended, or by it."""
        with self._stepping:
            with self._buffer.lock:
                for topic in self._accumulator.open_topics():
                    self._accumulator.close(topic)
                self._backlog.extend(self._accumulator.take_due(now_ms(), ()))
            for item in self._backlog.drain():
                self._refuse(item, error)
        self._transport.abort(error)

    def stop(self, timeout_s: float) -> None:
        """Ends the thread and the transport; each thread is waited for so long."""
        self._stopping = True
        self._bell.ring()
        self._transport.close(timeout_s)
        if self._thread.ident is not None and self._thread is not threading.current_thread():
            self._thread.join(timeout_s)
