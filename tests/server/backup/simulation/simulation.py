"""Runs the real `BackupManager` and `BackupParticipant` during the faults of another simulation.

The store fails and is slow from time to time, and shutdowns start and are abandoned. An operation on the store can
outlive the coordinator that started it. In the end, the cluster must achieve a clean shutdown.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from random import Random
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from rayqueue.common.format.backup import BackupStore
from rayqueue.common.metadata.records import ReplicaActorRecord
from rayqueue.common.metadata.state import MetadataImage
from rayqueue.common.protocol import backup as rpc
from rayqueue.common.protocol.controller import AlterClusterConfigRequest
from rayqueue.errors import BrokerNotAvailable, ClusterMismatch, NotController, RayQueueError, RemoteStorageError
from rayqueue.server.backup import instants, manager, participant, pieces
from rayqueue.server.backup.manager import BackupManager
from rayqueue.server.backup.participant import BackupParticipant
from rayqueue.server.network.server import Server
from rayqueue.server.replication.replica_manager import ReplicaManager
from tests.server.backup.simulation.checker import BackupChecker
from tests.server.replication.simulation import simulation as partitions
from tests.server.replication.simulation.broker import MEMBER_TOKEN, WALL_CLOCK_START_MS
from tests.server.replication.simulation.clients import REQUEST_TIMEOUT_S
from tests.server.replication.simulation.coordinator import COORDINATOR
from tests.server.replication.simulation.faults import KINDS
from tests.server.replication.simulation.transport import SimulatedConnector
from tests.server.replication.simulation.world import World
from tests.server.transactions.simulation import simulation as transactions
from tests.simulation.framework import Result
from tests.simulation.memory_store import MemoryStore

# A leader cannot notice that an older copy has replaced its log, so a cut can lack records until a follower reports it.
BROKER_KINDS = [kind for kind in KINDS if kind != "shortened log"]
REQUIRED_KINDS = ("quick restart", "delete records", "coordinator failover")
# With such short hours, older instants are kept and expire within a run.
HOUR_MS = 1_500


class Backups:
    """Adds the backup to a world whose brokers have not started yet.

    Attributes:
        store: The store as the processes see it.
        max_skew_s: The maximum time by which a request of a cut is delayed.
        max_upload_delay_s: The same for an upload, which gives compaction and retention time to run.
    """

    def __init__(self, world: World) -> None:
        objects: dict[str, bytes] = {}
        self.world = world
        self.checker = BackupChecker(world, objects)
        self.store = BackupStore(MemoryStore(objects, self._maybe_fail))
        self.max_skew_s = world.random.choice((0.001, 0.03, 0.08))
        self.max_upload_delay_s = world.random.choice((0.0, 0.2, 1.0))
        self._failure_rate = 0.0
        self._manager: BackupManager | None = None
        settings = {"backup.uri": MemoryStore.uri, "backup.interval.ms": str(world.random.choice((100, 100, 700)))}
        settings["backup.retention.ms"] = str(4 * HOUR_MS)
        world.coordinator.bootstrap([AlterClusterConfigRequest(settings)])
        for broker in world.brokers.values():
            broker.on_server = self._add_participant
        world.loop.spawn(self._follow_active_coordinator())
        self._disturbances = world.loop.spawn(self._disturb())

    def _maybe_fail(self) -> None:
        if self._failure_rate and self.world.random.random() < self._failure_rate:
            raise RemoteStorageError("The store has failed.")

    def _add_participant(self, server: Server, replicas: ReplicaManager) -> None:
        BackupParticipant(replicas, lambda uri: self.store, lambda: self.world.random.getrandbits(64)).register(server)

    async def _follow_active_coordinator(self) -> None:
        """Runs one manager for each epoch. A deposed one keeps running for a while, as it does behind a cut link."""
        world = self.world
        while True:
            services = Services(self)
            self._manager = BackupManager(services)
            task = world.loop.spawn(self._manager.run())
            while world.coordinator.epoch == services.epoch:
                await asyncio.sleep(0.02)
                self._manager.on_metadata()
            world.loop.call_later(world.random.choice((0.0, 0.3, 1.0)), task.cancel)

    async def _disturb(self) -> None:
        random = self.world.random
        while True:
            await asyncio.sleep(2 * random.random())
            self._failure_rate = random.choice((0.0, 0.0, 0.0, 0.02, 0.2))
            if random.random() < 0.15:
                with suppress(RayQueueError):  # The faults can prevent the last backup.
                    await self._manager.finish(random.random())
                self._manager.cancel_shutdown()

    def shut_down(self) -> None:
        """Ends the disturbances, and checks that the recovered cluster gets its last backup."""
        self._disturbances.cancel()
        self._failure_rate = 0.0

        async def finish() -> None:
            while True:
                with suppress(NotController):
                    return await self._manager.finish(60.0)

        self.world.complete(finish())
        self.checker.check_last_backup()


class Services:
    """Implements `BackupServices` for the coordinator that is active now."""

    def __init__(self, backups: Backups) -> None:
        self._backups = backups
        self._world = backups.world
        self._process = self._world.coordinator.process
        self._connector = SimulatedConnector(self._world.network, COORDINATOR, self._world.loop, MEMBER_TOKEN)
        self._last_image: MetadataImage | None = None
        self.epoch = self._world.coordinator.epoch
        self.incarnation = str(self.epoch)

    @property
    def image(self) -> MetadataImage:
        """A deposed coordinator learns of no further commit."""
        image = self._world.coordinator.image
        if self._last_image is None and not self._process.alive:
            self._last_image = MetadataImage.load(image.dump())
        return self._last_image or image

    def wall_ms(self) -> int:
        return WALL_CLOCK_START_MS + self._world.scheduler.now_us // 1000

    def random_id(self) -> int:
        return self._world.random.getrandbits(64)

    def open_store(self, uri: str) -> BackupStore:
        return self._backups.store

    async def run(self, function: Callable[..., Any], *args: Any) -> Any:
        random = self._world.random
        await asyncio.sleep(random.random() * (0.5 if random.random() < 0.01 else 0.002))
        try:
            return function(*args)
        finally:
            self._backups.checker.check_store()

    async def check_store(self, uri: str) -> None:
        """Does nothing, because all processes share one store."""

    async def call(self, actor: ReplicaActorRecord, api: Any, request: Any, timeout_s: float) -> Any:
        backups = self._backups
        max_delay_s = backups.max_upload_delay_s if api is rpc.UPLOAD_CUT else backups.max_skew_s
        await asyncio.sleep(self._world.random.random() * max_delay_s)
        try:
            connection = await self._connector.connect(
                actor.host, actor.port, REQUEST_TIMEOUT_S, incarnation=actor.incarnation
            )
        except ClusterMismatch as error:
            raise BrokerNotAvailable(str(error)) from error
        with closing(connection):
            return await connection.call(api, request, timeout_s)

    async def submit(self, request: Any) -> Any:
        responses: list[Any] = []
        if self._process.alive:
            self._world.coordinator.call(request, responses.append)
        while not responses:
            if not self._process.alive:
                raise NotController("The coordinator has been deposed.")
            await asyncio.sleep(0.002)
        if isinstance(responses[0], RayQueueError):
            raise responses[0]
        return responses[0]


class _WithPartitions(partitions.Simulation):
    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._backups = Backups(self.world)

    def _check_liveness(self) -> None:
        super()._check_liveness()
        self._backups.shut_down()


class _WithTransactions(transactions.Simulation):
    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._backups = Backups(self._world)

    def _recover(self) -> None:
        super()._recover()
        self._backups.shut_down()


class Simulation:
    """One run. Two of three seeds have transactions, and one of those two has a compacted topic.

    Args:
        seed: Determines everything that happens.
        trace: Whether to keep a trace. It does not change the run.
        kinds: The kinds of faults. By default, the seed selects some.
    """

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = ()) -> None:
        random = Random(seed)
        chosen = [*random.sample(REQUIRED_KINDS, 2), *random.sample(BROKER_KINDS, 3)]
        self._object_bytes = random.choice((2_000, 20_000))
        if seed % 3 == 2:
            self._simulation = _WithPartitions(seed, trace, kinds or chosen, typed=random.random() < 0.3)
        else:
            chosen = [kind for kind in chosen if kind in transactions.BROKER_KINDS] + ["kill application"]
            settings = partitions.COMPACTION if seed % 3 else None
            self._simulation = _WithTransactions(seed, trace, kinds or chosen, settings)

    def run(self) -> Result:
        """Runs all phases. The limits are small, so that a few records need several objects, requests and merges."""
        with (
            patch.multiple(participant, OBJECT_BYTES=self._object_bytes, READ_BYTES=1_500, PREPARE_WAIT_S=0.1),
            patch.multiple(pieces, MERGE_FACTOR=3, FULL_PIECE_BYTES=self._object_bytes // 2),
            patch.multiple(manager, MAX_BACKOFF_S=0.2),
            patch.multiple(instants, HOUR_MS=HOUR_MS),
        ):
            return replace(self._simulation.run(), simulation="backups")
