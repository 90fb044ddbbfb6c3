"""`ShutdownUploader`, which gets everything into the store before the cluster stops, and leaves the marks.

One broker does this for the whole cluster, in rounds. Each round sends `PrepareShutdown` to all processes:

1. The group coordinators let no further transaction write to a tiered topic. Those that have done so can finish.
2. The replica actors reject all other records for tiered partitions with a retriable error, and return their ends.
3. The brokers upload and update the Iceberg tables without waiting for the interval.

The first round also lets all processes do their periodic work, which a job of a few seconds would never reach.

When the uploads have reached the ends, the broker writes the `ShutdownMark` of each topic whose records are all in the
store.

The request holds for `PREPARATION_S`, and every round renews it. If the caller dies before it has stopped the cluster,
the cluster therefore accepts writes again, and the brokers delete the marks.
"""

# Decision: Before a shutdown uploads the last records, the leaders of tiered partitions reject all records outside
#   transactions, and the transaction coordinators let no further transaction reach a tiered topic. A transaction that
#   is still open at the timeout is reported, and its topics get no mark.
# Reason: Without a stop of the writes, the uploads of a busy cluster never end, and a record can be acknowledged after
#   the mark. Most shutdowns are not moves, and an open transaction survives them, so aborting it would cause needless
#   damage.
# Cost: An abandoned transaction delays a shutdown until one of the two timeouts.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from rayqueue.common.config.names import TRANSACTION_STATE_TOPIC
from rayqueue.common.format.tiered.manifests import RemoteTopic, ShutdownMark, check_marker
from rayqueue.common.format.tiered.retries import is_rejected
from rayqueue.common.metadata.records import PartitionRecord, RemoteLogRecord
from rayqueue.common.metadata.state import Topic
from rayqueue.common.protocol import tiering as rpc
from rayqueue.common.protocol.controller import RemotePointer
from rayqueue.common.protocol.tiering import MissingUpload
from rayqueue.errors import RayQueueError, RemoteStorageError
from rayqueue.server.cluster.peers import Peer, PeerConnections
from rayqueue.server.cluster.process import ServerProcess
from rayqueue.server.tiering.publisher import DescriptorPublisher
from rayqueue.server.tiering.restore import newest_manifest

PREPARATION_S = 60.0
PEER_TIMEOUT_S = 5.0
CONCURRENT_TOPICS = 4
# The part of its timeout for which the first round waits for the periodic work.
CLEANUP_SHARE = 0.25

PartitionKey = tuple[bytes, int]
_Responses = dict[str, rpc.PrepareShutdownResponse | RayQueueError]  # By the incarnation of the process.


@dataclass
class _Round:
    """What the processes have reported in one round."""

    coordinators: _Responses
    transactions: dict[bytes, str] = field(default_factory=dict)
    ends: dict[PartitionKey, rpc.PartitionEnd] = field(default_factory=dict)
    failures: dict[PartitionKey, rpc.UploadFailure] = field(default_factory=dict)
    tables: dict[bytes, rpc.TableProgress] = field(default_factory=dict)

    def add(self, response: rpc.PrepareShutdownResponse) -> None:
        self.transactions.update(response.transactions)
        self.tables.update(response.tables)
        for end in response.ends:
            known = self.ends.setdefault((end.topic_id, end.partition), end)
            if end.leader_epoch > known.leader_epoch:
                self.ends[end.topic_id, end.partition] = end
        self.failures.update({(failure.topic_id, failure.partition): failure for failure in response.failures})


class ShutdownUploader:
    """Prepares the shutdown of the cluster from one broker. It must be used on the loop.

    Args:
        process: The broker.
        peers: Its connections to the other processes.
        publisher: Writes the descriptors.
        run: Runs a blocking function on another thread.
        on_mark: Called when a thread has finished writing the mark of a directory.
    """

    def __init__(
        self,
        process: ServerProcess,
        peers: PeerConnections,
        publisher: DescriptorPublisher,
        run: Callable[..., asyncio.Future[Any]],
        on_mark: Callable[[RemoteLogRecord], None],
    ) -> None:
        self._process = process
        self._metadata = process.metadata
        self._peers = peers
        self._publisher = publisher
        self._run = run
        self._on_mark = on_mark
        self._rounds: set[asyncio.Task[Any]] = set()
        self._has_cleaned_up = False

    async def run_round(self, is_last: bool, timeout_s: float) -> list[MissingUpload]:
        """Returns what the store lacks. It also writes the marks, unless it is worth waiting for another round."""
        state = self._metadata.state
        task = asyncio.current_task()
        assert task is not None
        self._rounds.add(task)
        task.add_done_callback(self._rounds.discard)
        remotes = state.owned_tiered_topics()
        if (remotes or state.backup.uri) and not (is_last or self._has_cleaned_up or state.backup.write_error):
            await self._clean_up(timeout_s * CLEANUP_SHARE)
        if not remotes or state.backup.fenced:
            return []
        reports = await self._prepare(PREPARATION_S)
        missing = [upload for topic, _ in remotes for upload in self._missing_records(topic, reports)]
        incomplete = {upload.topic for upload in missing}
        uploaded = [(topic, remote) for topic, remote in remotes if topic.name not in incomplete]
        missing += filter(None, (self._check_table(topic, reports) for topic, _ in uploaded))
        if not is_last and not all(upload.is_permanent for upload in missing):
            return missing
        return missing + await self._mark_all(uploaded)

    async def _clean_up(self, timeout_s: float) -> None:
        """Waits for the periodic work. The next start repeats any part that fails or takes too long."""
        self._has_cleaned_up = True
        state = self._metadata.state
        peers: list[Peer] = [*state.group_actors.values(), *state.replica_actors.values(), *state.brokers.values()]
        await self._call_all(
            peers,
            rpc.PrepareShutdownRequest(round(PREPARATION_S * 1000), cleans_up=True),
            min(timeout_s, PREPARATION_S / 2),
        )

    async def cancel(self) -> None:
        """Ends the round that is running, and lets the cluster accept writes again."""
        for task in self._rounds:
            task.cancel()
        self._has_cleaned_up = False
        await self._prepare(0.0)

    async def _prepare(self, duration_s: float) -> _Round:
        state = self._metadata.state
        request = rpc.PrepareShutdownRequest(round(duration_s * 1000))
        # The ends are final only if they are read after the last transaction has finished.
        coordinators = await self._call_all(state.group_actors.values(), request)
        replicas = await self._call_all(state.replica_actors.values(), request)
        brokers = await self._call_all(state.brokers.values(), request)
        reports = _Round(coordinators)
        for response in (*coordinators.values(), *replicas.values(), *brokers.values()):
            if not isinstance(response, RayQueueError):
                reports.add(response)
        return reports

    async def _call_all(
        self, peers: Iterable[Peer], request: rpc.PrepareShutdownRequest, timeout_s: float = PEER_TIMEOUT_S
    ) -> _Responses:
        async def call(peer: Peer) -> rpc.PrepareShutdownResponse | RayQueueError:
            try:
                return await self._peers.call(peer, rpc.PREPARE_SHUTDOWN, request, timeout_s)
            except RayQueueError as error:
                return error.with_traceback(None)

        live = [peer for peer in peers if peer.broker_id not in self._metadata.state.fenced_brokers]
        responses = await asyncio.gather(*map(call, live))
        return {peer.incarnation: response for peer, response in zip(live, responses, strict=True)}

    # The records

    def _missing_records(self, topic: Topic, reports: _Round) -> list[MissingUpload]:
        missing = []
        for partition in topic.partitions:
            if (upload := self._check_partition(topic, partition, reports)) is not None:
                missing.append(upload)
        if not missing and (upload := self._check_transactions(topic, reports)) is not None:
            missing.append(upload)
        return missing

    def _check_partition(self, topic: Topic, partition: PartitionRecord, reports: _Round) -> MissingUpload | None:
        number = partition.partition
        end = reports.ends.get((topic.topic_id, number))
        if end is None or end.leader_epoch < partition.leader_epoch:
            return MissingUpload(topic.name, number, None, "Its leader is not available.")
        offsets = end.end_offset - topic.remote_pointer(number).end_offset
        if offsets <= 0:
            return None
        if self._metadata.state.topic_config(topic).remote_log_copy_disable:
            return MissingUpload(topic.name, number, offsets, "The topic has remote.log.copy.disable=true.", True)
        if reason := self._metadata.state.backup.write_error:
            return MissingUpload(topic.name, number, offsets, reason, True)
        if (failure := reports.failures.get((topic.topic_id, number))) is not None:
            return MissingUpload(topic.name, number, offsets, failure.message, failure.is_permanent)
        if topic.topic_id in reports.transactions:
            return MissingUpload(topic.name, number, offsets, _open_transaction(reports.transactions[topic.topic_id]))
        return MissingUpload(topic.name, number, offsets, "The upload has not finished.")

    def _check_transactions(self, topic: Topic, reports: _Round) -> MissingUpload | None:
        """Checks that no transaction can still add records to a topic."""
        state = self._metadata.state
        if topic.topic_id in reports.transactions:
            return MissingUpload(topic.name, None, None, _open_transaction(reports.transactions[topic.topic_id]))
        state_topic = state.topics.get(TRANSACTION_STATE_TOPIC)
        for broker_id in {partition.leader for partition in state_topic.partitions} if state_topic else ():
            coordinator = state.group_actors.get(broker_id)
            response = None if coordinator is None else reports.coordinators.get(coordinator.incarnation)
            if not isinstance(response, rpc.PrepareShutdownResponse):
                return MissingUpload(topic.name, None, None, "A transaction coordinator is not available.")
        return None

    def _check_table(self, topic: Topic, reports: _Round) -> MissingUpload | None:
        """Checks that the Iceberg table of a topic shows all uploaded records."""
        state = self._metadata.state
        table = reports.tables.get(topic.topic_id, rpc.TableProgress(0, "Its broker is not available."))
        uploaded = sum(pointer.end_offset for pointer in topic.remote_pointers.values())
        if not state.topic_config(topic).iceberg_enable or table.offsets >= uploaded:
            return None
        reason = f"Its Iceberg table may lack the last rows. {state.backup.write_error or table.message}".rstrip()
        is_permanent = table.is_permanent or bool(state.backup.write_error)
        return MissingUpload(topic.name, None, 0, reason, is_permanent, is_only_table=True)

    # The marks

    async def _mark_all(self, remotes: list[tuple[Topic, RemoteLogRecord]]) -> list[MissingUpload]:
        """Writes the marks of topics whose records have been uploaded. Returns why any of them got no mark."""
        loop = self._process.loop
        renew_s = loop.time() + PREPARATION_S / 4
        missing: list[MissingUpload] = []
        for first in range(0, len(remotes), CONCURRENT_TOPICS):
            batch = remotes[first : first + CONCURRENT_TOPICS]
            steps = [self._mark(topic, remote) for topic, remote in batch]
            missing += filter(None, await asyncio.gather(*steps))
            if loop.time() >= renew_s:
                renew_s = loop.time() + PREPARATION_S / 4
                await self._prepare(PREPARATION_S)
        # A topic can have accepted records after all, if a leader has restarted or the store was very slow.
        reports = await self._prepare(PREPARATION_S)
        unmarked = {upload.topic for upload in missing}
        for topic, remote in remotes:
            if topic.name not in unmarked and (late := self._missing_records(topic, reports)):
                await self._run(delete_mark, remote)
                missing += late
        return missing

    async def _mark(self, topic: Topic, remote: RemoteLogRecord) -> MissingUpload | None:
        try:
            descriptor = await self._publisher.publish(topic, remote)
            pointers = [topic.remote_pointer(number) for number in range(len(topic.partitions))]
            writing = self._run(_write_mark, remote, descriptor.sequence, pointers)
            writing.add_done_callback(lambda _: self._on_mark(remote))
            await asyncio.shield(writing)  # The thread continues if the round is cancelled.
        except RayQueueError as error:
            return MissingUpload(
                topic.name, None, None, str(error), is_permanent=not error.retriable or is_rejected(error)
            )
        return None


def _open_transaction(transactional_id: str) -> str:
    return f"The transaction of {transactional_id!r} is still open. 'rayqueue transaction abort' can end it."


def _write_mark(remote: RemoteLogRecord, descriptor: int, pointers: list[RemotePointer]) -> None:
    """Writes the mark if a restore would find exactly what the metadata has committed."""
    directory = RemoteTopic.open(remote.uri)
    for number, pointer in enumerate(pointers):
        manifest = newest_manifest(directory, number)
        if manifest.end_offset != pointer.end_offset or manifest.start_offset < pointer.start_offset:
            raise RemoteStorageError(f"The newest manifest of partition {number} in {directory.uri} is not up to date.")
    end_offsets = tuple(pointer.end_offset for pointer in pointers)
    if remote.generation in directory.shutdown_marks.sequences():  # An earlier round has written one.
        directory.shutdown_marks.delete(remote.generation)
    directory.shutdown_marks.create(
        ShutdownMark(sequence=remote.generation, descriptor=descriptor, end_offsets=end_offsets)
    )


def delete_mark(remote: RemoteLogRecord) -> None:
    """Deletes the mark that this cluster has left in a directory. It blocks.

    Raises:
        RemoteStorageError: The store has failed, or it is not mounted.
    """
    directory = RemoteTopic.open(remote.uri)
    if not directory.descriptors.sequences():
        check_marker(directory.store)
    if remote.generation in directory.shutdown_marks.sequences():  # A store can deny even a deletion without effect.
        directory.shutdown_marks.delete(remote.generation)
