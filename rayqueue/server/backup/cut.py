"""Takes a cut: the committed metadata and the high watermark of every partition at one instant.

The active coordinator takes the cuts, and the replica actors upload the batches::

    coordinator     prepare      hold          T      release        upload     reserve   append   delete
                       |           |           |         |              |       (Raft)   (store)  garbage
    replica actor 1  ready      [pin ....... held .......]          objects
    replica actor 2  ready         [pin .... held ..........]       objects

1. **Prepare.** Every unfenced replica actor confirms that its leaders know their high watermarks. This step is not
   needed for safety. It keeps a hung process from making the others hold in vain.
2. **Hold.** Each of these actors stops advancing all of its high watermarks. In the same iteration of its loop, it
   records the leader epoch and the high watermark of each partition that it leads, and pins the log's segments. Appends
   and replication continue. The actor ends the hold after a bounded time, whatever happens to the coordinator.
3. **Read the metadata.** When all actors have responded, the coordinator copies its committed metadata. Call this
   instant T.
4. **Release.** Each actor ends its hold, and returns what it has recorded. It returns an error if the hold had ended.

The cut is valid only if all of these conditions hold. Otherwise the coordinator tries again, with a longer limit.

* Every hold has lasted until its release.
* For each partition in the metadata of T, the leader's process has reported it in the leader epoch of T.
* Each reported high watermark has reached the offset at which its leader epoch started.
* After T, a majority has confirmed the coordinator in the same Raft epoch.

There is one exception, so that a stream of new topics cannot prevent all cuts. A partition counts as empty if its
record has never changed, and its leader's process held without ever having led it.

Why the cut is consistent
-------------------------

**Each reported high watermark is the committed end of its partition at T.** The hold began before T and ended after T,
so the reporting leader had committed exactly that much. An earlier leader cannot commit a record that the reporting
leader lacked at its election, so it cannot have exceeded the start of the epoch. A later leader did not exist at T,
because a replica leads only after the active coordinator has committed its election. The confirmation by a majority
shows that no other coordinator had committed anything by T. The argument uses the order of messages, and no clock. It
assumes clean elections. After an unclean one, the backup lacks the same records as the cluster.

**The cut is therefore the committed state of the whole cluster at T.** Every process acts only on committed state. A
consumer reads below the high watermark. A coordinator responds, and writes a transaction's markers, after its own
record is committed. A leader appends a transaction's first batch after the participant is committed. If the cut
contains an effect, it therefore contains the cause.

**The cluster can continue from that state.** It is what remains if all processes crash at T and every uncommitted
record is truncated. Ordinary recovery handles that case. A decided transaction has all its records in the cut, because
its producer waited for them before it requested the commit.

Without the hold, the coordinator could read a target partition first and a group's offsets later. A transaction that
commits in between would have its offsets in the backup, and its results would be missing.

A write with `acks=1` is acknowledged before it is committed, so a periodic cut can lack it, as a failover can. A
requested backup and the last backup first wait until such writes are committed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any, Protocol

from rayqueue.common.format.backup import BackupStore, Counters, PartitionKey
from rayqueue.common.metadata import records
from rayqueue.common.metadata.records import PartitionRecord, Record, ReplicaActorRecord
from rayqueue.common.metadata.state import ClusterState, MetadataImage
from rayqueue.common.protocol import backup as rpc
from rayqueue.common.protocol.api import Api
from rayqueue.errors import NotLeaderOrFollower, RayQueueError, RequestTimeout

log = logging.getLogger(__name__)


REQUEST_TIMEOUT_S = 5.0
# The limit doubles after a hold that has reached it, so that a busy cluster gets its cuts too.
MIN_HOLD_LIMIT_MS = 125
MAX_HOLD_LIMIT_MS = 2_000


class BackupServices(Protocol):
    """What a backup needs from the active coordinator, for one Raft epoch. The simulator has another implementation.

    Attributes:
        epoch: The Raft epoch.
        incarnation: The id of the coordinator's process.
    """

    epoch: int
    incarnation: str

    @property
    def image(self) -> MetadataImage:
        """The committed metadata."""

    def wall_ms(self) -> int:
        """Returns the time since the epoch, in milliseconds."""

    def random_id(self) -> int:
        """Returns 64 random bits."""

    def open_store(self, uri: str) -> BackupStore:
        """Returns the store at a URI, without accessing it."""

    def run[T](self, function: Callable[..., T], *args: Any) -> Awaitable[T]:
        """Runs a blocking function on another thread."""

    async def check_store(self, uri: str) -> None:
        """Raises a `RayQueueError` unless all brokers can use a store."""

    async def call[T](self, actor: ReplicaActorRecord, api: Api[Any, T], request: Any, timeout_s: float) -> T:
        """Sends a request to a replica actor."""

    async def submit(self, request: Any) -> Any:
        """Sends a request to the controller. A response proves that it was still active in `epoch` after the call."""


@dataclass(frozen=True)
class Cut:
    """A cut. It is valid once a later request to the controller has succeeded.

    Attributes:
        state: A copy of the metadata.
        records: The encoded records of that metadata which a restore needs.
        logs: The partitions, except new ones that cannot have a record yet.
        held_ms: The longest hold of any actor.
    """

    cut_id: int
    taken_ms: int
    state: ClusterState
    records: list[bytes]
    counters: Counters
    logs: dict[PartitionKey, rpc.HeldLog]
    held_ms: float

    def check_complete(self) -> None:
        """Raises a `RayQueueError` if the cut lacks a write that its preparation has waited for."""
        for (topic_id, number), held in self.logs.items():
            if not held.is_complete:
                raise RequestTimeout(
                    f"Partition {self.state.topic_name(topic_id)}-{number} has records that are not committed. Check "
                    "that enough of its replicas are in sync."
                )


class CutTaker:
    """Takes the cuts of one coordinator. The caller must call `end` after each call of `take`."""

    def __init__(self, services: BackupServices) -> None:
        self._services = services
        self._hold_limit_ms = MIN_HOLD_LIMIT_MS
        self._request = rpc.CutRequest(0)
        self._actors: list[ReplicaActorRecord] = []

    async def take(self, awaits_commits: bool, seal: str) -> Cut:
        """Returns a cut whose logs are pinned. `PrepareCutRequest` describes the arguments.

        Raises:
            RayQueueError: The cut is void.
        """
        services = self._services
        cut_id = services.random_id()
        self._request = rpc.CutRequest(cut_id)
        self._actors = _participants(services.image.state)
        await self._call_all(rpc.PREPARE_CUT, rpc.PrepareCutRequest(cut_id, awaits_commits, seal))
        await self._call_all(rpc.HOLD_CUT, rpc.HoldRequest(cut_id, self._hold_limit_ms))
        snapshot = services.image.state.snapshot_records()
        position = Counters(epoch=services.epoch, metadata_index=services.image.end)
        taken_ms = services.wall_ms()
        try:
            responses = await self._call_all(rpc.RELEASE_CUT, self._request)
        except RequestTimeout:
            self._hold_limit_ms = min(2 * self._hold_limit_ms, MAX_HOLD_LIMIT_MS)
            raise
        reports = dict(zip(self._actors, responses, strict=True))
        cut = await services.run(_build_cut, cut_id, taken_ms, snapshot, position, reports)
        if 4 * cut.held_ms < self._hold_limit_ms:
            self._hold_limit_ms = max(self._hold_limit_ms // 2, MIN_HOLD_LIMIT_MS)
        return cut

    async def end(self) -> None:
        """Ends the holds and the pins. An actor that does not receive the request ends them after a timeout."""
        try:
            await self._call_all(rpc.END_CUT, self._request)
        except RayQueueError as error:
            log.debug("Failed to end a cut: %s", error)
        self._actors = []

    async def _call_all[T](self, api: Api[Any, T], request: Any) -> list[T]:
        return await gather_all(self._services.call(actor, api, request, REQUEST_TIMEOUT_S) for actor in self._actors)


async def gather_all[T](calls: Iterable[Awaitable[T]]) -> list[T]:
    """Works like `asyncio.gather`, but raises the first error only after all calls have ended."""
    results = []
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
        results.append(outcome)
    return results


def _participants(state: ClusterState) -> list[ReplicaActorRecord]:
    """Returns the actors that lead a partition or can get a new one. Raises an error if a partition is offline."""
    if state.leaderless or state.fenced_actors:
        for topic, partition in state.partitions():
            if not state.is_online(partition, partition.leader):
                raise NotLeaderOrFollower(
                    f"Partition {topic.name}-{partition.partition} is offline, and a backup needs all partitions. "
                    "Bring one of its replicas back, or delete the topic."
                )
    return [actor for key, actor in state.replica_actors.items() if key not in state.fenced_actors]


def _build_cut(
    cut_id: int,
    taken_ms: int,
    snapshot: list[Record],
    position: Counters,
    reports: dict[ReplicaActorRecord, rpc.ReleaseResponse],
) -> Cut:
    """Checks the reports against the metadata that was copied during all holds."""
    state = ClusterState()
    state.replay_all(snapshot)
    logs = {}
    for actor, report in reports.items():
        for held in report.logs:
            if held.topic_id not in state.topics_by_id:
                continue
            partition = state.partition(held.topic_id, held.partition)
            if (actor, held.leader_epoch) == (state.leader_actor(partition), partition.leader_epoch):
                logs[held.topic_id, held.partition] = held
    epoch = 0
    for topic, partition in state.partitions():
        epoch = max(epoch, partition.leader_epoch, partition.partition_epoch)
        if state.follows_owner(topic.topic_id):  # Its log is always empty.
            logs.pop((topic.topic_id, partition.partition), None)
        elif (topic.topic_id, partition.partition) not in logs and not _is_new(state, partition, reports):
            raise NotLeaderOrFollower(f"The leader of partition {topic.name}-{partition.partition} is changing.")
    content = []
    for record in snapshot:
        if not isinstance(record, records.DeploymentRecord):
            content.append(records.encode_record(record))
    counters = Counters(epoch=epoch, producer_id=state.next_producer_id, schema_id=state.registry.next_id)
    held_ms = max((report.held_ms for report in reports.values()), default=0.0)
    return Cut(cut_id, taken_ms, state, content, counters.at_least(position), logs, held_ms)


def _is_new(
    state: ClusterState, partition: PartitionRecord, reports: dict[ReplicaActorRecord, rpc.ReleaseResponse]
) -> bool:
    """Returns whether the first leader of a partition has held its watermarks since before it began to lead."""
    actor = state.leader_actor(partition)
    if partition.partition_epoch != 0 or actor is None or actor not in reports:
        return False
    return (partition.topic_id, partition.partition) not in reports[actor].unready
