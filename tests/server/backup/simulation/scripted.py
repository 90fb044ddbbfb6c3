"""A simulated cluster without random faults, in which a test stops a backup at any step. All time is virtual."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from rayqueue.common.format.backup import BackupEntry, BackupStore, StoredLog
from rayqueue.common.format.batch_header import NO_PRODUCER
from rayqueue.common.metadata.records import BackupRecord, ReplicaActorRecord
from rayqueue.common.protocol.controller import AlterClusterConfigRequest
from rayqueue.common.protocol.replica import DELETE_RECORDS, DeleteRecordsQuery, DeleteRecordsRequest
from rayqueue.errors import RayQueueError
from rayqueue.server.backup.manager import BackupManager
from rayqueue.server.backup.participant import BackupParticipant
from rayqueue.server.network.server import Server
from rayqueue.server.replication.isr import IsrTracker
from rayqueue.server.replication.partition import Partition
from rayqueue.server.replication.replica_manager import ReplicaManager
from tests.server.backup.simulation.checker import BackupChecker
from tests.server.backup.simulation.simulation import Services
from tests.server.replication.simulation.broker import Broker
from tests.server.replication.simulation.coordinator import TOPIC_ID
from tests.server.replication.simulation.world import World
from tests.simulation.memory_store import MemoryStore

KEY = TOPIC_ID, 0
TIMEOUT_S = 5.0


class ScriptedCluster:
    """Takes the place of `Backups` in a world with one partition. The checker restores every backup.

    Attributes:
        paused: The steps at which the coordinator waits. A step is the name of an API or of a blocking function.
        waiting: The steps at which it is waiting now.
        edits: By the name of an API, a function that changes each response or raises an error.
    """

    max_skew_s = 0.0
    max_upload_delay_s = 0.0
    manager: BackupManager

    def __init__(self, world: World) -> None:
        self.world = world
        self.objects: dict[str, bytes] = {}
        self.store = BackupStore(MemoryStore(self.objects))
        self.checker = BackupChecker(world, self.objects)
        self.paused: set[str] = set()
        self.waiting: set[str] = set()
        self.edits: dict[str, Callable[[Any], Any]] = {}
        self._rounds: asyncio.Task[None] | None = None
        settings = {"backup.uri": MemoryStore.uri, "backup.interval.ms": "3600000", "backup.retention.ms": "0"}
        world.coordinator.bootstrap([AlterClusterConfigRequest(settings)])
        for broker in world.brokers.values():
            broker.on_server = self._add_participant

    def _add_participant(self, server: Server, replicas: ReplicaManager) -> None:
        BackupParticipant(replicas, lambda uri: self.store, lambda: self.world.random.getrandbits(64)).register(server)

    @property
    def leader(self) -> Broker:
        return self.world.brokers[self.world.coordinator.partitions[0].leader]

    @property
    def partition(self) -> Partition:
        """The leader's replica."""
        return self.leader.process.partitions[0]

    @property
    def record(self) -> BackupRecord:
        return self.world.coordinator.state.backup

    @property
    def entry(self) -> BackupEntry:
        return self.store.newest()

    @property
    def stored_log(self) -> StoredLog:
        """The partition in the newest backup."""
        return self.store.read_index(self.entry.backups[0]).logs[0]

    def write(self, producer_id: int = NO_PRODUCER) -> int | RayQueueError:
        """Sends one record, and returns its offset or its error. Without a producer id, it uses `acks=1`."""
        producer = self.world.new_producer(0, producer_id)
        return self.world.complete(producer.send([producer.build([producer.random_record()])]))[0]

    def delete_before(self, offset: int) -> int:
        """Returns the error code of a deletion."""
        self.world.checker.histories[0].deletable = offset
        request = DeleteRecordsRequest([DeleteRecordsQuery(*KEY, offset)])
        return self.world.complete(self.world.new_client(0).call(DELETE_RECORDS, request)).results[0].error

    def start_manager(self) -> None:
        """Replaces the manager by one that knows only the metadata and the store."""

        async def start() -> None:
            if self._rounds is not None:
                self._rounds.cancel()
            self.manager = BackupManager(ScriptedServices(self))
            self._rounds = self.world.loop.spawn(self.manager.run())

        self.world.complete(start())

    def back_up(self) -> None:
        """Takes a backup, and leaves time for the deletion of its garbage."""
        self.world.complete(self.manager.create(TIMEOUT_S))
        self.world.run_for(0.1)

    def result_of(self, task: asyncio.Task[Any]) -> Any:
        assert self.world.run_until(task.done)
        return task.result()

    @contextmanager
    def paused_before(self, step: str, work: Coroutine[Any, Any, Any]) -> Iterator[asyncio.Task[Any]]:
        """Starts some work, and keeps the coordinator in front of a step until the block ends."""
        self.paused.add(step)
        task = self.world.loop.create_task(work)
        assert self.world.run_until(lambda: step in self.waiting, TIMEOUT_S)
        yield task
        self.paused.remove(step)
        self.waiting.remove(step)

    @contextmanager
    def without_commits(self) -> Iterator[None]:
        """Makes the leader ignore the progress of its followers."""
        with patch.object(IsrTracker, "replicated_offset", return_value=0):
            yield
        self.leader.process.loop.call_soon(self.partition.leader.advance)


class ScriptedServices(Services):
    """Applies the pauses and the edits of a `ScriptedCluster`."""

    async def run(self, function: Callable[..., Any], *args: Any) -> Any:
        await self._reach(function.__name__)
        result = function(*args)
        self._backups.checker.check_store()
        return result

    async def call(self, actor: ReplicaActorRecord, api: Any, request: Any, timeout_s: float) -> Any:
        await self._reach(api.name)
        response = await super().call(actor, api, request, timeout_s)
        edit = self._backups.edits.get(api.name)
        return response if edit is None else edit(response)

    async def _reach(self, step: str) -> None:
        while step in self._backups.paused:
            self._backups.waiting.add(step)
            await asyncio.sleep(0.01)
