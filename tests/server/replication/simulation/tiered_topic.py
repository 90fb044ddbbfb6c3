"""The object store and the uploaders of the simulated topic if it is tiered, and the invariants of the store.

* The committed manifest has exactly the committed records of its range.
* A record in the store never changes, even after an unclean election.
* After the faults, the store has every record, and the replicas keep only a short tail.

`checker.py` has the invariants of the replicas' two start offsets. `test_uploads.py` simulates the races between the
operations on the store, which run as one step here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from rayqueue.common.format.tiered.manifests import RemoteTopic, TopicDescriptor, mark_store
from rayqueue.common.format.tiered.reader import MetadataCache, RemoteLogReader
from rayqueue.common.network.connection import ClientConnection
from rayqueue.common.protocol import tiering as rpc
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.backlog import UNLIMITED
from rayqueue.errors import RayQueueError, RemoteStorageError, RequestTimeout
from rayqueue.server.tiering.uploader import PartitionUploader, UploadState
from tests.server.replication.simulation.broker import MEMBER_TOKEN, TOPIC, Broker
from tests.server.replication.simulation.checker import Checker, KeyValue, decode_records
from tests.server.replication.simulation.clients import REQUEST_TIMEOUT_S
from tests.server.replication.simulation.coordinator import TOPIC_ID, Coordinator
from tests.server.replication.simulation.event_loop import EventLoop
from tests.server.replication.simulation.transport import SimulatedConnector
from tests.simulation.memory_store import MemoryStore

MAX_POLL_INTERVAL_S = 0.3
MAX_DELAY_S = 0.01


class TieredTopic:
    """The store, with the checks of its content.

    Attributes:
        store: The store as the processes see it.
        failure_rate: The probability that an operation fails, either before or after it has taken effect.
        failures: The number of operations that have failed.
    """

    def __init__(self, coordinator: Coordinator, checker: Checker, random: Callable[[], float]) -> None:
        objects: dict[str, bytes] = {}
        self.store = MemoryStore(objects, self._maybe_fail)
        self.failure_rate, self.failures = 0.0, 0
        self._coordinator, self._checker, self._random = coordinator, checker, random
        directory = coordinator.state.remote_logs[TOPIC_ID].uri.rpartition("/")[2]
        self._observed = RemoteTopic(MemoryStore(objects), directory)
        self._cache = MetadataCache()
        self._checked_files: set[str] = set()
        self._stored: dict[tuple[int, int], KeyValue] = {}  # By partition and offset.
        mark_store(self._observed.store)

    def _maybe_fail(self) -> None:
        if self.failure_rate and self._random() < self.failure_rate:
            self.failures += 1
            raise RemoteStorageError("The store has failed.")

    def check_store(self, index: int) -> None:
        """Checks the committed manifest of a partition, and reads its new files."""
        checker, pointer = self._checker, self._coordinator.remote_pointer(index)
        if not pointer.sequence:
            return
        reader = RemoteLogReader(self._observed, index, pointer.sequence, checker.schemas, self._cache)
        covered = pointer.start_offset
        for file in reader.manifest.files_between(pointer.start_offset, pointer.end_offset):
            assert file.start_offset <= covered, f"The store lacks offset {covered} of partition {index}."
            covered = file.end_offset
            if file.name not in self._checked_files:
                self._checked_files.add(file.name)
                self._check_records(index, reader, file.start_offset, file.end_offset)
        assert covered == pointer.end_offset, f"The files of partition {index} end at {covered}, unlike {pointer}."

    def _check_records(self, index: int, reader: RemoteLogReader, start: int, end: int) -> None:
        while start < end:
            found = reader.read(start).read(start, 1 << 20, end)
            assert found is not None
            records = decode_records(found.entries, found.data, self._checker.schemas)
            self._checker.compare_with_committed(index, start, found.next_offset, records, "The store has")
            for offset, record in records.items():
                assert self._stored.setdefault((index, offset), record) == record, f"{index}@{offset} has changed."
            start = found.next_offset

    def obstacle(self) -> str:
        """Describes records that should have been uploaded or deleted from a disk by now, or returns ""."""
        for record in self._coordinator.partitions:
            uploaded = self._coordinator.remote_pointer(record.partition).end_offset
            for broker_id in record.replicas:
                replica = self._checker.replicas[broker_id, record.partition]
                if replica.end != uploaded:
                    return f"{replica} does not end at offset {uploaded}, where the store ends."
                if replica.partition.log.segment_count > 2 and not replica.damaged:
                    return f"{replica} keeps {replica.partition.log.segment_count} uploaded segments."
        return ""


class Uploads:
    """Runs the real uploaders of one broker, in place of `RemoteLogManager`. It implements `UploadServices`.

    A broker is not in the process of its replica actor, so an upload can outlast that process and its leader epoch.

    Attributes:
        max_delay_s: The maximum time that an operation on the store waits before it starts.
    """

    def __init__(self, broker: Broker, loop: EventLoop, topic: TieredTopic) -> None:
        self.max_delay_s = MAX_DELAY_S
        self._broker, self._loop, self._topic = broker, loop, topic
        self._coordinator, self._random = broker.coordinator, broker.random
        self._connector = SimulatedConnector(broker.network, f"u{broker.broker_id}", loop, MEMBER_TOKEN)
        self._connection: ClientConnection | None = None
        self._uploaders: dict[int, PartitionUploader] = {}
        self._task = loop.spawn(self._serve())

    def restart(self) -> None:
        """Ends the current step at any point, and forgets all state."""
        self._task.cancel()
        self._uploaders = {}
        self._task = self._loop.spawn(self._serve())

    async def _serve(self) -> None:
        while True:
            await asyncio.sleep(self._random.random() * MAX_POLL_INTERVAL_S)
            try:
                response = await self._call_replica(rpc.DESCRIBE_UPLOADS, Empty())
                for status in self._random.sample(response.partitions, len(response.partitions)):
                    await self._upload(status, response.is_disk_low)
            except RayQueueError as error:
                self._broker.trace.add(f"u{self._broker.broker_id}", f"Failed to upload: {error!r}")

    async def _upload(self, status: rpc.UploadStatus, is_disk_low: bool) -> None:
        state, index = self._coordinator.state, status.partition
        topic, remote = state.topics_by_id[TOPIC_ID], state.remote_logs[TOPIC_ID]
        if topic.partitions[index].leader_epoch != status.leader_epoch:
            return
        uploader = self._uploaders.get(index)
        if uploader is None or uploader.leader_epoch != status.leader_epoch:
            uploader = PartitionUploader(self, RemoteTopic.open(remote.uri), remote.generation, status)
            self._uploaders[index] = uploader
        descriptor = TopicDescriptor(
            sequence=1,
            generation=1,
            name=TOPIC,
            partitions=len(topic.partitions),
            replication_factor=topic.replication_factor,
            schema=topic.schema,
            overrides={},
        )
        current = UploadState(state.topic_config(topic), topic.remote_pointer(index), descriptor, status, is_disk_low)
        if uploader.has_work(current):
            await uploader.step(current)

    async def _call_replica(self, api: Any, request: Any) -> Any:
        if self._connection is None or self._connection.closed:
            self._connection = await self._connector.connect("host", self._broker.broker_id, REQUEST_TIMEOUT_S)
        try:
            return await self._connection.call(api, request, REQUEST_TIMEOUT_S)
        except RequestTimeout:
            self._connection.close()
            raise

    def wall_ms(self) -> int:
        return self._broker.clock.wall_ms()

    def random_id(self) -> int:
        return self._random.getrandbits(64)

    async def run(self, function: Callable[..., Any], *args: Any) -> Any:
        await asyncio.sleep(self._random.random() * self.max_delay_s)
        return function(*args)

    async def read(self, request: rpc.ReadForUploadRequest) -> rpc.ReadForUploadResponse:
        return await self._call_replica(rpc.READ_FOR_UPLOAD, request)

    async def retention_limit(self, topic_id: bytes, partition: int) -> int:
        return UNLIMITED  # This simulation has no stages.

    async def commit(self, request: rpc.CommitRemoteLogRequest) -> None:
        future = self._loop.create_future()

        def respond(response: Any) -> None:
            if not future.done():
                future.set_result(response)

        self._coordinator.call(request, respond)
        self._loop.call_later(REQUEST_TIMEOUT_S, respond, RequestTimeout("The controller did not respond."))
        if isinstance(response := await future, RayQueueError):
            raise response
        self._broker.checker.counts["uploads"] += 1
        self._topic.check_store(request.partition)
