"""A follower's link to one leader's process: one stream for all partitions that it leads and we follow.

The link's own thread opens the connection, checks what the leader sends (nothing that is damaged gets into a log), and
gives it to the loop. The loop says which partitions to follow and how far their logs go; all that it says in one turn
goes out in one message. The loop never waits for a leader that does not read: it sends the rest of a message in a later
turn, and joins what it has to say meanwhile into the next message.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec
import pyarrow as pa

from rayqueue.actors import legacy as codec
from rayqueue.actors.legacy import PROTOCOL_VERSION, DataChannel, Exchange, Hello, on_this_host, request_repair
from rayqueue.actors.replication.leader_file import read_batches, stretch
from rayqueue.errors import CorruptRecord, RayQueueError
from rayqueue.protocol import ipc
from rayqueue.protocol.batch_header import BatchHeader
from rayqueue.protocol.batches import matches_crc
from rayqueue.protocol.controller import Endpoint
from rayqueue.protocol.index_entries import unpack_headers
from rayqueue.protocol.replica import (
    ANYWHERE,
    FollowAck,
    FollowHello,
    FollowPart,
    FollowPartition,
    FollowRequest,
    FollowResponse,
)
from rayqueue.replication import events as ev
from rayqueue.replication.producer_state import ProducerStates

if TYPE_CHECKING:
    from rayqueue.actors.replication.hosted_partition import HostedPartition

log = logging.getLogger(__name__)

OPEN_TIMEOUT_S = 5.0
CREDIT_BYTES = 32 << 20
# Subscriptions of a partition in a row that found the leader's file gone. After more, the leader's files are taken to
# lie elsewhere for this process, and are not read any more.
MISSED_MAX = 5
AGAIN_MS = 20  # a leader that does not read is tried again after so long


class FedBatch(msgspec.Struct, frozen=True, gc=False):
    """A batch as it stands in the leader's log: the machine's `ref`."""

    header: bytes
    body: pa.Buffer


class FromLeader(msgspec.Struct, frozen=True):
    """What its leader says to a partition, for the loop. credit: bytes to give back once it is written."""

    partition: HostedPartition
    event: ev.FollowerEvent
    link: LeaderLink
    credit: int = 0


class LeaderLink:
    """See the module. All methods but the thread's belong to the loop.

    Args:
        leader: whose process. hello: who we are. token: the cluster's.
        submit: gives what came to the loop, a message's worth at a time.
        after: the link before this one to the same address, if any. If that one could not connect, a further failure
            to connect is logged for debugging only.

    Attributes:
        reads_files: whether the link reads the leader's files if the leader is on this host; False once that failed.
    """

    def __init__(
        self,
        leader: Endpoint,
        hello: FollowHello,
        token: str | None,
        submit: Callable[[list[FromLeader]], None],
        after: LeaderLink | None = None,
    ) -> None:
        self.leader = leader
        self.reads_files: bool = after is None or after.reads_files
        # By partition, the subscriptions that found the leader's file gone since a file could last be read. Not parts:
        # many parts of one subscription may find the same file gone.
        self._missed: dict[tuple[bytes, int], set[int]] = {}
        self._unreached = after is not None and after._exchange is None  # and logged
        self._hello = hello
        self._channel = DataChannel(leader.host, leader.port, token, OPEN_TIMEOUT_S)
        self._repairing: set[HostedPartition] = set()  # a thread waits for the leader to repair a batch of these
        self._submit = submit
        self._request = FollowRequest([], [], [], CREDIT_BYTES)  # the loop's: what it has said and not sent
        self._acks: dict[int, FollowAck] = {}  # of it, the last of each subscription
        self._unsent = False  # a part of the last message is still to be sent
        self._lock = threading.Lock()  # guards all below
        self._following: dict[int, tuple[HostedPartition, int]] = {}  # by subscription, with the leader epoch
        self._next = 0
        self._unused = 0  # bytes that came for subscriptions that had ended: credit to give back
        self._exchange: Exchange | None = None
        self._ended = False
        self._thread = threading.Thread(target=self._run, name=f"follow-{leader.broker_id}", daemon=True)
        self._thread.start()

    def __repr__(self) -> str:
        return f"LeaderLink(broker {self.leader.broker_id} at {self.leader.host}:{self.leader.port})"

    # --- the loop ---------------------------------------------------------------------------------------------------

    def follow(self, partition: HostedPartition, effect: ev.Follow) -> int:
        """Subscribes; gives the subscription's number, 0 when the link has just ended."""
        with self._lock:
            if self._ended:
                return 0
            self._next += 1
            self._following[self._next] = partition, effect.leader_epoch
            self._request.add.append(
                FollowPartition(
                    self._next,
                    partition.topic_id,
                    partition.partition,
                    effect.leader_epoch,
                    effect.offset,
                    effect.last_epoch,
                )
            )
            return self._next

    def unfollow(self, subscription: int) -> None:
        """Ends a subscription."""
        with self._lock:
            if self._following.pop(subscription, None) is not None:
                self._request.remove.append(subscription)
                self._acks.pop(subscription, None)

    def ack(self, subscription: int, effect: ev.AckFollow, watched: bool = False, log_start: int = 0) -> None:
        """Tells the leader how far the log goes here. watched: consumers wait here for the high watermark."""
        self._acks[subscription] = FollowAck(subscription, effect.leader_epoch, effect.end, watched, log_start)

    def give_back(self, credit: int) -> None:
        """What was fed has been written."""
        self._request.credit += credit

    def flush(self) -> None:
        """Sends what was said since the last time, once the link is open, as far as it goes out at once."""
        request, exchange = self._request, self._exchange
        if self._unused:
            with self._lock:
                request.credit, self._unused = request.credit + self._unused, 0
        if exchange is None:
            return
        try:
            if self._unsent and not exchange.send_nowait():
                return
            self._unsent = False
            if request.add or request.remove or self._acks or request.credit:
                request.acks = list(self._acks.values())
                self._request = FollowRequest([], [], [], 0)
                self._acks.clear()
                self._unsent = not exchange.send_nowait(codec.encode(request))
        except RayQueueError as error:  # its reader sees the same break
            self._unsent = False
            log.debug("%r: %s", self, error)

    @property
    def unsent(self) -> bool:
        """The leader does not read: `flush` is to be called again, though nothing more is said."""
        return self._unsent

    @property
    def idle(self) -> bool:
        """Nothing is followed on it."""
        return not self._following

    def close(self) -> None:
        """Ends it; nothing more comes of it."""
        with self._lock:
            self._following.clear()
            self._ended = True
            exchange = self._exchange
        if exchange is not None:
            exchange.close()

    # --- the thread -------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            exchange = self._open()
            while True:
                message, rows = exchange.receive()
                self._take(codec.decode(message, FollowResponse), rows)
        except RayQueueError as error:
            known = self._unreached and self._exchange is None
            log.log(logging.DEBUG if known else logging.INFO, "%r has ended: %s", self, error)
        except OSError as error:
            self.reads_files = False
            log.info("%r has ended, the next one is sent everything: %s", self, error)
        except Exception:
            log.exception("%r failed", self)
        if self._exchange is not None:
            self._exchange.close()
        with self._lock:
            self._ended = True
            lost = list(self._following.values())
            self._following.clear()
        self._submit([FromLeader(partition, ev.FeedLost(epoch), self) for partition, epoch in lost])

    def _open(self) -> Exchange:
        leader = self.leader
        hello = Hello(
            PROTOCOL_VERSION, "follow", "", leader.broker_id, leader.incarnation, f"broker-{self._hello.broker_id}"
        )
        exchange = self._channel.exchange(hello, OPEN_TIMEOUT_S)
        self._hello.reads_files = self.reads_files and on_this_host(exchange.welcome)
        exchange.send(codec.encode(self._hello))
        with self._lock:
            self._exchange = exchange
            ended = self._ended
        if ended:
            exchange.close()
        self._submit([])  # what waits to be said is sent at the end of the turn
        return exchange

    def _take(self, response: FollowResponse, rows: list[pa.Buffer]) -> None:
        news = []
        for number, part in enumerate(response.parts):
            row = rows[number] if number < len(rows) else None
            size = stretch(part.entries)[1] if part.file else 0 if row is None else row.size
            following = self._following.get(part.subscription)
            if following is not None:
                news.append(FromLeader(following[0], self._news(following[0], part, row), self, size))
            elif size:
                with self._lock:
                    self._unused += size
        self._submit(news)

    def _news(self, partition: HostedPartition, part: FollowPart, row: pa.Buffer | None) -> ev.FollowerEvent:
        """What a part says. If its data is damaged or gone, only its own partition fails, which then asks again.

        Raises:
            OSError: the leader's file cannot be read.
        """
        if part.error == CorruptRecord.__name__:
            self._ask_repair(partition, partition.log.log_end_offset)
        try:
            if 0 < part.damaged_below < ANYWHERE:  # before anything is acked: this replica may lead next
                partition.log.inherit_hole(part.log_start, part.damaged_below)
            if part.file:
                row = read_batches(part.file, part.entries)
                self._missed.clear()
            return _event(part, row)
        except (FileNotFoundError, EOFError) as error:  # the leader has deleted the topic, or written the file anew
            met = self._missed.setdefault((partition.topic_id, partition.partition), set())
            met.add(part.subscription)
            if len(met) > MISSED_MAX:
                raise OSError(f"{part.file} and those before it are not there") from error
            log.info("%r is too late for what %r had: %s", partition, self, error)
            return ev.FeedRefused(part.leader_epoch, type(error).__name__)
        except RayQueueError as error:
            if part.subscription in self._following:  # else another one leads: this one may have cut its file
                log.error("%r cannot take what %r sent: %s", partition, self, error)
                if isinstance(error, CorruptRecord) and error.offset is not None:
                    self._ask_repair(partition, error.offset)
            return ev.FeedRefused(part.leader_epoch, type(error).__name__)

    def _ask_repair(self, partition: HostedPartition, offset: int) -> None:
        """Has the leader repair a batch. On a thread of its own: the other partitions go on meanwhile."""
        if partition not in self._repairing:
            self._repairing.add(partition)
            threading.Thread(target=self._repair, args=(partition, offset), name="repair", daemon=True).start()

    def _repair(self, partition: HostedPartition, offset: int) -> None:
        try:
            request_repair(self._channel, partition.topic_id, partition.partition, offset)
        except RayQueueError as error:  # the partition asks to be fed again, and so comes here again
            log.info("%r: %s", partition, error)
        finally:
            self._repairing.discard(partition)


def _event(part: FollowPart, row: pa.Buffer | None) -> ev.FollowerEvent:
    """What a part says, for the machine.

    Raises:
        CorruptRecord: the data was damaged on the way, or in the leader's file.
    """
    epoch = part.leader_epoch
    if part.error == "OffsetOutOfRange":
        return ev.OutOfRange(epoch, part.log_start, part.log_end, _producers(part))
    if part.error:
        return ev.FeedRefused(epoch, part.error)
    if part.epoch >= 0 or part.end >= 0:
        return ev.Diverged(epoch, part.epoch, part.end, _producers(part))
    headers: list[BatchHeader] = []
    batches: list[FedBatch] = []
    if row is not None:
        headers, batches = _batches(part.entries, row)
    return ev.Fed(epoch, headers, list(batches), part.high_watermark, part.log_start, part.damaged_below)


def _producers(part: FollowPart) -> ProducerStates | None:
    """What the leader knows of producers; None: it does not say."""
    if not part.producers:
        return None
    states = ProducerStates()
    try:
        states.load(part.producers)
    except msgspec.DecodeError as error:
        raise CorruptRecord(f"the leader's producers are damaged: {error}") from error
    return states


def _batches(raw: bytes, row: pa.Buffer) -> tuple[list[BatchHeader], list[FedBatch]]:
    headers: list[BatchHeader] = []
    batches: list[FedBatch] = []
    at = 0
    for made, length, header_length in unpack_headers(raw):
        if not 0 < header_length <= length <= row.size - at:
            raise CorruptRecord("the leader's index entries do not fit its data")
        header = row.slice(at, header_length).to_pybytes()
        body = row.slice(at + header_length, length - header_length)
        if not matches_crc(header, body, made.crc) or ipc.read_header(header) != made:
            base = made.base_offset
            raise CorruptRecord(f"the batch at offset {base} does not match its CRC32C", offset=base)
        headers.append(made)
        batches.append(FedBatch(header, body))
        at += length
    if not headers:
        raise CorruptRecord("the leader sent data without index entries")
    return headers, batches
