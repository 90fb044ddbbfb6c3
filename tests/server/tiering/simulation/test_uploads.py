"""The uploader, the controller's commit rule and a restore, on an object store that fails.

Each process is a coroutine that pauses at every call of `UploadServices`. Other processes also run between two
operations on the store, so a process can be overtaken in the middle of a blocking function.
"""

from __future__ import annotations

import contextlib
import types
from collections.abc import Callable, Coroutine, Generator
from dataclasses import dataclass
from random import Random
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from msgspec.structs import replace

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import NO_PRODUCER, BatchHeader, pack_entry
from rayqueue.common.format.log.batches import encode_batch
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA
from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA
from rayqueue.common.format.tiered.manifests import KEPT_ENTRIES, Journal, Manifest, RemoteTopic, mark_store
from rayqueue.common.format.tiered.parquet_columns import file_layout
from rayqueue.common.metadata.records import PartitionRecord, RemoteLogRecord, TopicRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol import tiering as rpc
from rayqueue.common.protocol.backlog import UNLIMITED
from rayqueue.common.protocol.controller import RemotePointer
from rayqueue.errors import CorruptRemoteObject, OffsetOutOfRange, RayQueueError, RemoteStorageError, RequestTimeout
from rayqueue.server.controller.tiering import commit_remote_log
from rayqueue.server.tiering import restore
from rayqueue.server.tiering.uploader import PartitionUploader, UploadState, pointer_to
from tests.server.tiering.descriptors import DESCRIPTOR, DIRECTORY
from tests.simulation.framework import planted
from tests.simulation.memory_store import MemoryStore
from tests.simulation.pinned_seeds import FindSeed
from tests.support.seeds import RUN_SEED

SEEDS = 5
# These seeds found a zombie's orphan, manifests that were never pruned, a failed merge that was not repeated, and
# deleted records that stayed in a file.
REGRESSION_SEEDS = (7, 8, 33, 42)
EVENTS = 600
HOUR_MS = 3_600_000
OFFSET = file_layout(UNTYPED_SCHEMA).names.offset
TOPIC_ID = bytes(range(16))
CONFIG = TopicConfig.parse(
    {"remote.storage.enable": True, "remote.upload.interval.ms": 100, "file.delete.delay.ms": 500, "retention.ms": -1}
)


@types.coroutine
def pause() -> Generator[None]:
    yield


@dataclass
class Leader:
    """The replica that leads in one epoch. It keeps serving its uploader after it has been replaced.

    Attributes:
        values: The value at each offset, including those that are deleted.
        pointer: The pointer in its broker's metadata, which can be behind.
    """

    epoch: int
    values: list[bytes]
    local_start: int
    pointer: RemotePointer


class Cluster:
    """The metadata and the current leader of a cluster with one tiered partition."""

    def __init__(self, uri: str, generation: int, manifest: Manifest, values: list[bytes]) -> None:
        self.uri, self.generation = uri, generation
        self.deleted_below = manifest.start_offset
        self.state = ClusterState()
        self.state.replay_all([TopicRecord("events", TOPIC_ID, UNTYPED), RemoteLogRecord(TOPIC_ID, uri, generation)])
        self.elect(max(0, manifest.leader_epoch), values, manifest.end_offset)
        self.commit_as_leader(pointer_to(manifest))
        self.leader.pointer = self.pointer

    @property
    def pointer(self) -> RemotePointer:
        return self.state.topics_by_id[TOPIC_ID].remote_pointer(0)

    def elect(self, epoch: int, values: list[bytes], local_start: int) -> None:
        self.state.replay_all([PartitionRecord(TOPIC_ID, 0, [0], 0, [0], [], 0, epoch, epoch)])
        self.leader = Leader(epoch, values, local_start, self.pointer)

    def commit(self, request: rpc.CommitRemoteLogRequest) -> None:
        self.state.replay_all(commit_remote_log(self.state, request).records)

    def commit_as_leader(self, pointer: RemotePointer) -> None:
        self.commit(rpc.CommitRemoteLogRequest(TOPIC_ID, 0, self.leader.epoch, self.uri, pointer))


class Broker:
    """One process of a broker. It implements `UploadServices`."""

    def __init__(self, world: World, cluster: Cluster) -> None:
        self._world, self._cluster, self._leader = world, cluster, cluster.leader

    async def serve(self) -> None:
        uploader = PartitionUploader(self, self._world.topic, self._cluster.generation, self._state().status)
        while True:
            state = self._state()
            has_work = uploader.has_work(state)
            await pause()
            try:
                if has_work:
                    await uploader.step(state)
            except CorruptRemoteObject:
                assert not self._is_current(), "The current uploader has found a missing object."
            except RayQueueError:
                pass

    def _is_current(self) -> bool:
        # A second process in the same epoch can delete a file that this one is merging.
        return not self._world.has_faults and self._leader is self._world.owner.leader

    def _state(self) -> UploadState:
        leader = self._leader
        status = rpc.UploadStatus(TOPIC_ID, 0, leader.epoch, leader.local_start, len(leader.values), 0)
        return UploadState(CONFIG, leader.pointer, DESCRIPTOR, status, False)

    def wall_ms(self) -> int:
        return self._world.now_ms

    def random_id(self) -> int:
        return self._world.random.getrandbits(64)

    async def run(self, function: Callable[..., Any], *args: Any) -> Any:
        await pause()
        return function(*args)

    async def read(self, request: rpc.ReadForUploadRequest) -> rpc.ReadForUploadResponse:
        await pause()
        if request.offset < self._leader.local_start:
            raise OffsetOutOfRange("injected")
        first = request.offset - request.offset % 2  # A batch can start before the requested offset.
        values = self._leader.values[first : first + 6]
        nulls, last = [None] * len(values), first + len(values) - 1
        rows = pa.record_batch([nulls, values, nulls, [0] * len(values)], schema=DEFAULT_SCHEMA)
        header = BatchHeader(first, last, len(values), self._leader.epoch, NO_PRODUCER, -1, -1, 0, 0, 0, 0)
        batch = ipc.to_log_batch(encode_batch(rows), header)
        data = bytes(batch.metadata) + bytes(batch.body)
        entry = pack_entry(batch.header, 0, len(data), len(batch.metadata))
        return rpc.ReadForUploadResponse(entry, data, first, last + 1)

    async def retention_limit(self, topic_id: bytes, partition: int) -> int:
        return UNLIMITED  # This simulation has no stages.

    async def commit(self, request: rpc.CommitRemoteLogRequest) -> None:
        await pause()
        if self._world.happens(0.1):
            self._world.start(self._commit_late(request), weight=0.05)
            raise RequestTimeout("The request is delayed.")
        self._cluster.commit(request)
        await pause()
        if self._world.happens(0.1):
            raise RequestTimeout("The response is lost.")

    async def _commit_late(self, request: rpc.CommitRemoteLogRequest) -> None:
        with contextlib.suppress(RayQueueError):
            self._cluster.commit(request)


class World:
    """A store, the clusters that use it, and their processes.

    Attributes:
        topic: The topic's directory as the processes see it.
        observed: The same directory without faults.
        owner: The cluster that was created last.
        taken_end: The end of the partition that the restore has taken from the first cluster, or None.
    """

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.now_ms = 1_000_000
        self.has_faults = True
        self.objects: dict[str, bytes] = {}
        self.topic = RemoteTopic(MemoryStore(self.objects, self._interfere), DIRECTORY)
        self.observed = RemoteTopic(MemoryStore(self.objects), DIRECTORY)
        mark_store(self.observed.store)
        self.first = self.owner = Cluster(self.topic.uri, 1, Manifest(), [])
        self.taken_end: int | None = None
        self._failure_rate = self.random.choice([0, 0.01, 0.03])
        self._processes: dict[Coroutine[Any, Any, None], float] = {}  # With the probability that each one runs.
        self._brokers: dict[Cluster, Coroutine[Any, Any, None]] = {}
        self._running: list[Coroutine[Any, Any, None]] = []
        self._rows: dict[str, list[tuple[int, bytes]]] = {}
        self._checked: object = None
        self.replace_broker(self.first)

    # Processes

    def happens(self, probability: float) -> bool:
        return self.has_faults and self.random.random() < probability

    def start(self, process: Coroutine[Any, Any, None], weight: float = 1) -> None:
        self._processes[process] = weight

    def kill(self, process: Coroutine[Any, Any, None]) -> None:
        del self._processes[process]
        process.close()

    def replace_broker(self, cluster: Cluster, keeps_zombie: bool = False) -> None:
        if (old := self._brokers.get(cluster)) in self._processes:
            self._processes[old] = self.random.choice([0.05, 0.5, 1])
            if not keeps_zombie:
                self.kill(old)
        self._brokers[cluster] = Broker(self, cluster).serve()
        self.start(self._brokers[cluster])

    def step(self) -> None:
        ready = [process for process in self._processes if process not in self._running]
        if ready:
            (process,) = self.random.choices(ready, [self._processes[one] for one in ready])
            self._running.append(process)
            try:
                process.send(None)
            except StopIteration:
                del self._processes[process]
            finally:
                self._running.pop()

    def _interfere(self) -> None:
        if self.happens(0.02) and len(self._running) == 1:
            for _ in range(self.random.choice([1, 5, 40])):
                self.step()
        if self.happens(self._failure_rate):
            raise RemoteStorageError("injected")

    def close(self) -> None:
        for process in list(self._processes):
            self.kill(process)

    # Events

    def produce(self, cluster: Cluster, count: int) -> None:
        leader = cluster.leader
        leader.values += [
            b"%d-%d" % (cluster.generation, leader.epoch) + self.random.randbytes(4) for _ in range(count)
        ]

    def change(self, cluster: Cluster) -> None:
        random, leader, pointer = self.random, cluster.leader, cluster.pointer
        if self.happens(0.15):
            self.produce(cluster, random.randint(1, 4))
        if self.happens(0.1):
            leader.pointer = pointer
        if self.happens(0.05):
            leader.local_start = max(leader.local_start, random.choice([leader.pointer.end_offset, 0]))
        if self.happens(0.003):
            cluster.deleted_below = random.randint(cluster.deleted_below, len(leader.values))
            cluster.commit_as_leader(RemotePointer(start_offset=cluster.deleted_below))
        if self.happens(0.004):
            self.replace_broker(cluster, keeps_zombie=random.random() < 0.3)
        if self.happens(0.008):
            # After an unclean election the log is shorter, but its leader skips to the end of the committed files.
            end = random.choice([len(leader.values), random.randint(cluster.pointer.end_offset, len(leader.values))])
            cluster.elect(leader.epoch + 1, leader.values[:end], leader.local_start)
            self.replace_broker(cluster, keeps_zombie=random.random() < 0.7)
        zombies = [one for one in self._processes if one not in self._brokers.values() and one.__name__ == "serve"]
        if zombies and self.happens(0.01):
            self.kill(random.choice(zombies))

    async def restore(self) -> None:
        while True:
            with contextlib.suppress(RayQueueError):
                await pause()
                stored = restore.describe_stored(self.topic)
                partition = restore.StoredPartition(self.topic, 0, stored.schema)
                partition.check()
                await pause()
                taken = restore.take_topic(self.topic, stored, force=True)
                assert taken is not None
                generation = taken.generation
                await pause()
                manifest = partition.take(generation)
                break
        values = [b""] * manifest.start_offset + self.read_files(manifest)
        start, end = max(manifest.start_offset, self.first.pointer.start_offset), self.first.pointer.end_offset
        assert values[start:end] == self.first.leader.values[start:end], "The restore has lost committed records."
        self.taken_end = manifest.end_offset
        self.owner = Cluster(self.topic.uri, generation, manifest, values)
        self.replace_broker(self.owner)

    # Invariants

    def read_files(self, manifest: Manifest) -> list[bytes]:
        """Checks that the files of a manifest exist and are contiguous, and returns its values."""
        rows: list[tuple[int, bytes]] = []
        for file in manifest.files:
            key = self.observed.data_key(0, file.name)
            assert key in self.objects, f"The file {file.name} is missing."
            if key not in self._rows:
                table = pq.ParquetFile(pa.BufferReader(self.objects[key])).read(use_threads=False)
                self._rows[key] = list(zip(table[OFFSET].to_pylist(), table["value"].to_pylist(), strict=True))
            assert [offset for offset, _ in self._rows[key]] == list(range(file.start_offset, file.end_offset))
            rows += [row for row in self._rows[key] if row[0] >= manifest.start_offset]
        assert [offset for offset, _ in rows] == list(range(manifest.start_offset, manifest.end_offset))
        return [value for _, value in rows]

    def check(self) -> None:
        cluster, journal = self.owner, self.observed.manifests(0)
        pointer, leader = cluster.pointer, cluster.leader
        if self._checked == (state := (tuple(self.objects), pointer, self.first.pointer, leader.epoch)):
            return
        self._checked = state
        committed = journal.read(pointer.sequence) if pointer.sequence else Manifest()
        assert self.read_files(committed) == leader.values[committed.start_offset : committed.end_offset]
        assert pointer.start_offset <= cluster.deleted_below, "The uploader has deleted records."
        # The newest manifest is what a restore would take. The leader may delete its records up to the pointer's end.
        newest = journal.newest() or Manifest()
        values = [b""] * newest.start_offset + self.read_files(newest)
        deletable = slice(cluster.deleted_below, pointer.end_offset)
        assert values[deletable] == leader.values[deletable], "A restore would lose records that are not local."
        if self.taken_end is not None:
            assert self.first.pointer.end_offset <= max(self.taken_end, self.first.deleted_below), "Two clusters write."

    def settle(self) -> None:
        """Ends the faults. Each zombie continues for a while, and then dies at any point."""
        for process in [one for one in self._processes if one is not self._brokers[self.owner]]:
            self._processes[process] = 0.05
        for _ in range(100):
            self.now_ms += 100
            self.step()
        for process in [one for one in self._processes if one is not self._brokers[self.owner]]:
            self.kill(process)
        self.run(50)  # The uploader finishes the step that a zombie may have disturbed.
        self.has_faults = False
        for _ in range(5):
            self.owner.leader.pointer = self.owner.pointer
            self.now_ms += HOUR_MS
            self.run(60)

    def run(self, steps: int) -> None:
        for _ in range(steps):
            self.step()

    def check_settled(self) -> None:
        self.check()
        manifest = self.observed.manifests(0).newest() or Manifest()
        assert manifest.sequence == self.owner.pointer.sequence
        assert (manifest.start_offset, manifest.end_offset) == (self.owner.deleted_below, len(self.owner.leader.values))
        assert not manifest.files or manifest.files[0].start_offset == manifest.start_offset, "Deleted records remain."
        store = self.observed.store
        assert set(store.list_objects(f"{DIRECTORY}/data/0")) == {file.name for file in manifest.files}, "Orphans."
        assert len(store.list_objects(f"{DIRECTORY}/manifests/0")) <= KEPT_ENTRIES + 1, "Old manifests remain."


def simulate(seed: int) -> None:
    with contextlib.closing(World(seed)) as world:
        restore_at = world.random.randrange(2 * EVENTS)
        for event in range(EVENTS):
            world.now_ms += world.random.randrange(40)
            if event == restore_at:
                world.start(world.restore())
            for cluster in dict.fromkeys([world.first, world.owner]):
                world.change(cluster)
            world.step()
            world.check()
        for _ in range(100_000):
            if restore_at >= EVENTS or world.taken_end is not None:
                break
            world.step()
        world.settle()
        world.check_settled()


@pytest.mark.slow
def test_store_agrees_with_the_log_under_faults(soak: int) -> None:
    for seed in sorted({*range(RUN_SEED, RUN_SEED + SEEDS * soak), *REGRESSION_SEEDS}):
        try:
            simulate(seed)
        except Exception as error:
            error.add_note(f"The seed is {seed}.")
            raise


def _collect_later_files(topic: RemoteTopic, partition: int, committed: Manifest) -> bool:
    return _collect_garbage(topic, partition, replace(committed, sequence=1 << 60))


async def _trust_newest_manifest(uploader: PartitionUploader, state: UploadState) -> Manifest:
    newest = await uploader._services.run(uploader._journal.newest) or Manifest()
    pointer = replace(state.pointer, sequence=newest.sequence)
    return await _load(uploader, UploadState(state.config, pointer, state.descriptor, state.status, False))


def _overwrite_entry(journal: Journal[Any], entry: Any) -> None:
    journal._store.delete(journal.key(entry.sequence))
    _append(journal, entry)


_collect_garbage, _load, _append = RemoteTopic.collect_garbage, PartitionUploader._load, Journal.append
MUTANTS = {
    "garbage includes the files of later manifests": (RemoteTopic, "collect_garbage", _collect_later_files),
    "a new leader continues from an uncommitted manifest": (PartitionUploader, "_load", _trust_newest_manifest),
    "a manifest is written without a condition": (Journal, "append", _overwrite_entry),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_planted_bug_is_caught(name: str, find_seed: FindSeed) -> None:
    def fails(seed: int) -> bool:
        try:
            simulate(seed)
        except AssertionError, CorruptRemoteObject:
            return True
        return False

    with planted(MUTANTS, name):
        find_seed(fails, range(200))
