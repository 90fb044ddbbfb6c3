"""The policy that decides when the producer sends its pending records. It does no I/O.

A batch costs the producer, each replica and every reader about the same time, however few records it has. Records
therefore wait for further ones under load. A light load does not wait at all, unless the user has set `linger.ms`.
"""

# Decision: After 64 KiB have gone to eight or more partitions at once, later ones wait for their acknowledgement, for
#   full batches or for a time limit. Tables also wait while their burst lasts, unless a caller waits for them. The
#   sender then copies them together.
# Reason: The limit of requests in flight does not make batches large, because a request holds hundreds of tiny ones.
#   Nor does the acknowledgement alone, because sending slows the caller. A default for `linger.ms` would also delay a
#   light load.
# Cost: The last tables of a burst wait up to 25 ms longer. While one leader is frozen, heavy writes to the others wait
#   up to a millisecond for each partition, or a second once half of the buffer is used. The sender copies up to 32 MiB
#   in one step, which delays the event loop of an asyncio producer.

from __future__ import annotations

import math
from collections.abc import Reversible
from itertools import islice
from operator import attrgetter
from typing import Protocol

import msgspec

from rayqueue.client.producer.accumulator import RecordAccumulator
from rayqueue.client.producer.batches import ALL_ROWS, TablePart, TopicBatch
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.config.clients import ProducerConfig

# The deadline of a rule that does not hold a batch.
NO_WAIT = -math.inf

# The longest wait for a busy sender, for a tight loop, or for the next table of a burst.
MAX_GATHER_S = 0.025

# The sender is busy with this many recent requests in flight, or with one whose response is imminent.
BUSY_REQUESTS = 2
IMMINENT_RESPONSE_S = 0.0005
# It is also busy above this number of topic batches, which limits the overhead while a partition is stalled.
BUSY_BATCHES = 1000
# A small buffer allows only one batch for each of these bytes, so that most of it remains for the records.
BUFFER_BYTES_PER_BATCH = 16 * 1024

# A tight loop gets this multiple of the time of a send, so sending takes at most a quarter of its time.
TIGHT_LOOP_FACTOR = 3
# A caller that waits for the effect of each record can look like a tight loop. If a wait has gathered no further
# record, the rule does not apply for this long.
TIGHT_LOOP_RETRY_S = 0.25

# A send is a round if it has at least this many partitions and bytes. A light load stays below them.
MIN_ROUND_PARTITIONS = 8
MIN_ROUND_BYTES = 64 * 1024
# The wait for each partition of a round is a few times as long as the work for one batch.
ROUND_WAIT_PER_PARTITION_S = 0.001
MAX_ROUND_WAIT_S = 1.0
# Records stop waiting at this size, which bounds the time to partition them.
MAX_ROUND_BYTES = 32 << 20
# Tables are joined beyond `batch.size`. With few partitions, a full round of tables still has this multiple of it.
MIN_TABLE_ROUND_BATCHES = 48

# Tables form a burst while they exceed both rates. Sending each of them separately would keep the producer busy.
BURST_SLICES_PER_S = 1000
BURST_BYTES_PER_S = 4 << 20
MAX_BURST_WAIT_S = 0.25

_partition_of = attrgetter("partition")


class _Request(Protocol):
    sent_at: float


class Round(msgspec.Struct):
    """Records of one topic that went to many partitions at the same time.

    Attributes:
        last_batch: The last topic batch of the round.
        deadline: The time at which later records stop waiting for its acknowledgement.
        full_at_bytes: The value of `ProducerTopic.accepted_bytes` at which later records fill the next round.
        burst_end: The time at which the burst of the waiting tables ends, unless another table arrives.
    """

    last_batch: TopicBatch
    deadline: float
    full_at_bytes: int
    burst_end: float = 0.0


class SendPolicy:
    """Decides when the pending batches of a topic move to the partition queues, which send whenever they can.

    A batch is sent as soon as none of these rules holds it. `flush` overrides all of them.

    | Rule        | It holds                         | Until                        | At most                 | Ends  |
    | ----------- | -------------------------------- | ---------------------------- | ----------------------- | ----- |
    | Linger      | the open batch                   | `linger.ms` has passed       |                         | F M   |
    | Busy sender | the open batch, after its linger | `is_busy` is false           | 25 ms                   | F M   |
    | Tight loop  | the open batch                   | 3 times the longest pause    | 25 ms                   | F M R |
    | Round       | all batches after a round        | the round is acknowledged    | 1 ms for each partition | N     |
    | Backlog     | those, with a half-full buffer   | the round is acknowledged    | 1 s                     | N R   |
    | Burst       | rapid tables after a round       | the tables pause             | 250 ms                  | N R   |

    The last column has the events that end a wait early:

    * F: The batch is full.
    * M: A caller waits for memory.
    * R: A caller waits for the result of one of the topic's pending batches. This ends each rule for an open batch
      that has a table.
    * N: The pending batches fill the next round.

    The *open batch* is the one that collects single records and small tables. It follows a send in a *tight loop* if
    the pause before it was shorter than that send, or if that send was a `flush` of several calls. For a table, the
    pause includes its conversion and may be three times as long. Each further table lets the batch wait as long again
    as it already has. A *round* is a send of at least 64 KiB to at least eight partitions. The batches of a topic keep
    their order, so a batch that waits also holds the later ones.

    A round is Nagle's algorithm (RFC 896) with a time limit, so that a slow partition does not stop the others.

    The times are in seconds on the scheduler's clock. Callers hold the client's lock unless a method states otherwise.

    Args:
        config: The producer's settings.
        accumulator: The records.
        in_flight: A live view of the requests without a response, from oldest to newest.
    """

    def __init__(self, config: ProducerConfig, accumulator: RecordAccumulator, in_flight: Reversible[_Request]) -> None:
        self._config = config
        self._accumulator = accumulator
        self._in_flight = in_flight
        self._linger = config.linger_ms / 1000
        self._max_round_wait_s = min(MAX_ROUND_WAIT_S, config.outage_timeout_s / 4)
        # The buffer must have room for one round in flight and for the next one.
        self._max_round_bytes = min(config.buffer_memory // 2, MAX_ROUND_BYTES)
        self._busy_batches = min(BUSY_BATCHES, config.buffer_memory // BUFFER_BYTES_PER_BATCH + BUSY_REQUESTS)
        self._rounds: dict[ProducerTopic, Round] = {}
        self._send_ended_at = -math.inf
        self._futile_waits: dict[ProducerTopic, float] = {}  # The end of the last wait that has gathered nothing.
        self._flushes_groups: set[ProducerTopic] = set()  # Their last send was a `flush` of several records.
        self._send_durations = (0.0, 0.0)  # They are those of the last two sends.
        # These describe the pending batches of each topic.
        self._tight_loop_ends: dict[ProducerTopic, float] = {}
        self._urgent: set[ProducerTopic] = set()  # Further records are not worth waiting for.
        self._flushed: set[ProducerTopic] = set()

    # Decisions

    def send_time(self, topic: ProducerTopic, now: float) -> float:
        """Returns the time until which the first pending batch of a topic waits. It may have passed."""
        # No rule applies to a light load, whose latency is that of this method.
        is_idle = not self._in_flight and not self._accumulator.ready
        has_recent_load = topic in self._rounds or topic in self._tight_loop_ends
        if is_idle and not has_recent_load and not self._linger:
            return NO_WAIT
        first = topic.pending[0]
        until = self._topic_deadline(first)
        return max(until, self._open_batch_deadline(first, now)) if first is topic.open_batch else until

    def release_due(self, topic: ProducerTopic, now: float) -> list[TopicBatch]:
        """Ends the wait of the leading pending batches that no rule holds, and returns them for `enqueue`."""
        if topic.pending and now < self.send_time(topic, now):
            return []
        due = list(topic.pending)
        if len(due) > 1 and due[-1] is topic.open_batch and now < self._open_batch_deadline(due[-1], now):
            due.pop()
        if topic in self._tight_loop_ends and _is_one_call(due):
            self._futile_waits[topic] = now
        if topic in self._flushed and len(due) == 1 and not _is_one_call(due):
            self._flushes_groups.add(topic)
        elif due:
            self._flushes_groups.discard(topic)
        self._end_wait(topic)
        return due

    def is_busy(self, now: float) -> bool:
        """Returns whether a response will soon give the sender another chance to send. See `BUSY_REQUESTS`."""
        accumulator = self._accumulator
        if not self._in_flight and not accumulator.ready:
            return False
        ages = [now - request.sent_at for request in islice(reversed(self._in_flight), BUSY_REQUESTS)]
        is_response_imminent = bool(ages) and ages[0] < IMMINENT_RESPONSE_S
        has_recent_requests = len(ages) == BUSY_REQUESTS and ages[-1] <= MAX_GATHER_S
        return is_response_imminent or has_recent_requests or len(accumulator.incomplete) > self._busy_batches

    def fills_next_round(self, topic: ProducerTopic) -> bool:
        """Returns whether the last send of a topic was a round, and its pending batches fill the next one."""
        last_round = self._rounds.get(topic)
        return last_round is not None and topic.accepted_bytes >= last_round.full_at_bytes

    def _open_batch_deadline(self, batch: TopicBatch, now: float) -> float:
        if self._accumulator.memory_waiters:
            return NO_WAIT  # A caller that waits for memory cannot fill the batch.
        if batch.tables and batch.topic in self._urgent:
            return NO_WAIT
        return max(self.open_batch_linger_end(batch), self.busy_sender_end(batch, now), self.tight_loop_end(batch))

    def _topic_deadline(self, first: TopicBatch) -> float:
        """Applies the rules for all pending batches of a topic, the oldest of which is `first`."""
        topic = first.topic
        last_round = self._rounds.get(topic)
        if topic in self._flushed or last_round is None or self.fills_next_round(topic):
            return NO_WAIT
        round_wait_end = max(
            self.round_end(last_round), self.backlog_end(last_round), self.burst_end(first, last_round)
        )
        return min(round_wait_end, first.created + self._max_round_wait_s)

    # The rows of the table. Each method returns the time until which its rule holds the batches, or `NO_WAIT`.

    def open_batch_linger_end(self, batch: TopicBatch) -> float:
        """Applies `linger.ms` to the open batch."""
        return batch.created + self._linger

    def busy_sender_end(self, batch: TopicBatch, now: float) -> float:
        """Holds the open batch after its linger, because a response will soon give it another chance."""
        linger_end = self.open_batch_linger_end(batch)
        return linger_end + MAX_GATHER_S if now >= linger_end and self.is_busy(now) else NO_WAIT

    def tight_loop_end(self, batch: TopicBatch) -> float:
        """Holds an open batch that has followed a send immediately."""
        return NO_WAIT if batch.topic in self._urgent else self._tight_loop_ends.get(batch.topic, NO_WAIT)

    def round_end(self, last_round: Round) -> float:
        """Holds the batches that follow an unacknowledged round."""
        return last_round.deadline if self._is_awaited(last_round) else NO_WAIT

    def backlog_end(self, last_round: Round) -> float:
        """Holds them longer if the caller is faster than the brokers. Smaller batches would slow those further."""
        is_half_full = self._accumulator.available_memory < self._config.buffer_memory // 2
        wants_more = last_round.last_batch.topic not in self._urgent
        return math.inf if is_half_full and wants_more and self._is_awaited(last_round) else NO_WAIT

    def burst_end(self, first: TopicBatch, last_round: Round) -> float:
        """Holds the tables that follow a round in quick succession."""
        return NO_WAIT if first.topic in self._urgent else min(last_round.burst_end, first.created + MAX_BURST_WAIT_S)

    def _is_awaited(self, last_round: Round) -> bool:
        # Without a request in flight, no acknowledgement is coming.
        return bool(self._in_flight) and not last_round.last_batch.is_done(ALL_ROWS)

    # Events

    def on_append(self, batch: TopicBatch) -> None:
        """Notes a new pending batch. A signal handler can call this method while its thread is in another one."""
        topic = batch.topic
        if batch.tables:
            self._extend_burst(batch.tables[0], batch.created, is_first=len(topic.pending) == 1)
        elif len(topic.pending) > 1:
            self._urgent.add(topic)  # `produce` has filled a batch, or would have appended to it.
        # The shorter of two durations ignores a send during which the process was paused.
        send_s = min(self._send_durations)
        longest_pause_s = TIGHT_LOOP_FACTOR * send_s if batch.tables else send_s
        # Sent alone, the first record of the next group would make the others wait for a second fsync.
        is_tight_loop = batch.created - self._send_ended_at < longest_pause_s or topic in self._flushes_groups
        if is_tight_loop and batch.created - self._futile_waits.get(topic, -math.inf) > TIGHT_LOOP_RETRY_S:
            # The wait must outlast the next pause. Otherwise it is futile, and a fast loop sends each table separately.
            self._tight_loop_ends[topic] = batch.created + min(TIGHT_LOOP_FACTOR * longest_pause_s, MAX_GATHER_S)

    def on_table(self, batch: TopicBatch, part: TablePart, now: float) -> bool:
        """Notes a further table in an open batch, and returns `fills_next_round`."""
        # A table takes too long for many to arrive during a few sends.
        if (end := self._tight_loop_ends.get(batch.topic)) is not None:
            self._tight_loop_ends[batch.topic] = max(end, min(2 * now - batch.created, batch.created + MAX_GATHER_S))
        if batch.topic not in self._rounds:
            return False
        self._extend_burst(part, now, is_first=False)
        return self.fills_next_round(batch.topic)

    def _extend_burst(self, part: TablePart, now: float, is_first: bool) -> None:
        """Lets the pending tables wait for further ones. `is_first` means that no other records are pending."""
        topic = part.topic
        last_round = self._rounds.get(topic)
        # Only a table that is divided into small slices gains from waiting longer.
        if last_round is None or not topic.pending or not part.is_small or isinstance(part.destination, int):
            return
        follows_pause = is_first and last_round.last_batch.is_done(ALL_ROWS)
        if not follows_pause and (now < last_round.burst_end or now < self._topic_deadline(topic.pending[0])):
            slices = min(part.count, topic.partition_count)
            duration_s = min(slices / BURST_SLICES_PER_S, part.size / BURST_BYTES_PER_S)
            last_round.burst_end = min(max(last_round.burst_end, now) + duration_s, now + MAX_GATHER_S)

    def on_sent(self, sent: dict[ProducerTopic, list[TopicBatch]], started_at: float, now: float) -> None:
        """Notes the batches that have just been sent, as far as the connections accept them."""
        self._send_durations = self._send_durations[1], now - started_at
        self._send_ended_at = now
        for topic, batches in sent.items():
            self._rounds.pop(topic, None)
            if topic.partition_count < MIN_ROUND_PARTITIONS or sum(one.size for one in batches) < MIN_ROUND_BYTES:
                continue
            partitions = len(set[int]().union(*(map(_partition_of, one.slices or ()) for one in batches)))
            if partitions >= MIN_ROUND_PARTITIONS:
                full_size = self._full_round_bytes(batches[-1], partitions)
                # The caller could add no records while the sender held the lock, so the wait starts only now.
                deadline = now + partitions * ROUND_WAIT_PER_PARTITION_S
                self._rounds[topic] = Round(batches[-1], deadline, topic.accepted_bytes + full_size)

    def _full_round_bytes(self, last_batch: TopicBatch, partitions: int) -> int:
        """Returns the size at which the pending batches fill the round after one with this last batch."""
        if last_batch.tables:
            partitions = max(partitions, MIN_TABLE_ROUND_BATCHES)
        elif last_batch.topic.keeps_dicts:
            return last_batch.topic.max_batch_size  # More dicts would take too much memory.
        return min(partitions * self._config.batch_size, self._max_round_bytes)

    def on_wait(self, topic: ProducerTopic) -> bool:
        """Notes that a caller waits for a pending batch of a topic. Returns whether that can shorten the wait."""
        is_new = topic not in self._urgent
        self._urgent.add(topic)
        return is_new

    def flush(self) -> None:
        """Closes the open batches, and makes all pending ones due. This method does not need the lock."""
        for topic in list(self._accumulator.active_topics):
            topic.open_batch = None
            self._flushed.add(topic)

    def on_topic_replaced(self, topic: ProducerTopic) -> None:
        """Forgets a deleted topic. Batches that have become pending again have already waited, so they are due."""
        self._rounds.pop(topic, None)
        self._futile_waits.pop(topic, None)
        self._flushes_groups.discard(topic)
        self._end_wait(topic)
        if topic.pending:
            self._urgent.add(topic)  # A flush may be waiting for them, so a later table must not make them linger.

    def _end_wait(self, topic: ProducerTopic) -> None:
        self._tight_loop_ends.pop(topic, None)
        self._urgent.discard(topic)
        self._flushed.discard(topic)


def _is_one_call(batches: list[TopicBatch]) -> bool:
    """Returns whether the batches have only the records of one call of `produce` or `produce_batch`."""
    return len(batches) == 1 and batches[0].call_count == 1
