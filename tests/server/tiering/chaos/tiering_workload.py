"""The workload for the guarantees of tiered storage: the log workload on a topic that is mostly in an object store."""

from __future__ import annotations

import contextlib
import tempfile
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import ClassVar

import pyarrow as pa
import pyarrow.parquet as pq

import rayqueue
from rayqueue.common.format.tiered.manifests import STORE_MARKER, Manifest, find_topics
from rayqueue.errors import RayQueueError
from rayqueue.testing import InProcessCluster
from tests.chaos.history import FINAL_READER_PREFIX, Anomaly, Event, Recorder
from tests.chaos.log_clients import value_of
from tests.chaos.log_workload import LogWorkload
from tests.chaos.planted import PlantedBug
from tests.chaos.s3_server import S3Server
from tests.chaos.settings import Settings
from tests.chaos.waiting import WaitTimeout, wait_for
from tests.chaos.workload import TOPIC_CONFIG
from tests.server.tiering.chaos import tiering_checker
from tests.simulation.memory_store import MemoryStore

# A partition uploads a file every second, merges its files several times a minute, and keeps two or three segments.
TIERED_CONFIG = {
    "remote.storage.enable": True,
    "remote.upload.interval.ms": 1000,
    "local.retention.bytes": TOPIC_CONFIG["segment.bytes"],
    "file.delete.delay.ms": 1000,
}
STORE_COPIES = 3
SAMPLE_INTERVAL_S = 0.5
ADMIN_TIMEOUT_MS = 2_000
CLEANUP_TIMEOUT_S = 60.0


class StoredTopic:
    """The objects of a topic at one moment, as the newest manifests describe them. A restore would find these."""

    def __init__(self, objects: dict[str, bytes], name: str, partitions: int) -> None:
        self._objects = {key: data for key, data in objects.items() if key.startswith(f"{name}-")}
        self._files: list[dict[str, range]] = [{} for _ in range(partitions)]  # The listed files that exist, by key.
        for topic in find_topics(MemoryStore(objects), name):
            for partition, files in enumerate(self._files):
                for file in (topic.manifests(partition).newest() or Manifest()).files:
                    if (key := topic.data_key(partition, file.name)) in objects:
                        files[key] = range(file.start_offset, file.end_offset)

    def end_offset(self, partition: int) -> int:
        """Returns the first offset that the files of a partition lack."""
        end = 0
        for offsets in self._files[partition].values():
            if offsets.start == end:
                end = offsets.stop
        return end

    def records(self, partition: int) -> list[tuple[int, int, str]]:
        """Reads the files of a partition as any Parquet reader would."""
        tables = (pq.read_table(pa.BufferReader(self._objects[key])) for key in self._files[partition])
        rows = (row for table in tables for row in table.to_pylist())
        return [(row["__partition"], row["__offset"], value_of(row["value"])) for row in rows]

    def unlisted_files(self) -> set[str]:
        """Returns the keys of the Parquet files that hold no current part of a partition."""
        listed = {key for files in self._files for key in files}
        return {key for key in self._objects if key.endswith(".parquet")} - listed


class TieringWorkload(LogWorkload):
    """Runs the clients of the log workload, and records what the store and the leaders' disks hold.

    It also copies the store at random moments, and restores each copy in a new cluster at the end.
    """

    anomaly_kinds = tiering_checker.KINDS
    planted_bugs: ClassVar = {
        "deletion-before-upload": PlantedBug("early-deletion", "local retention ignores the uploads"),
        "no-garbage-collection": PlantedBug("orphan", "garbage is never collected"),
    }
    needs_store = True

    def __init__(self, settings: Settings, directory: Path, bootstrap_servers: str, store: S3Server | None) -> None:
        super().__init__(settings, directory, bootstrap_servers, store)
        self._admin = rayqueue.AdminClient(bootstrap_servers=bootstrap_servers, request_timeout_ms=ADMIN_TIMEOUT_MS)
        self._history = Recorder(directory / "store.jsonl", "store")
        self._random = Random(settings.seed)
        self._copies: list[dict[str, bytes]] = []
        self._moments = 0  # The number of moments from which the copies were chosen.
        self._is_copying = False
        self._stopping = threading.Event()
        self._sampler = ThreadPoolExecutor(1, "store-sampler")
        self._sampling = self._sampler.submit(self._sample_until_stopped)

    def create_topics(self, admin: rayqueue.AdminClient) -> None:
        config = {**TOPIC_CONFIG, **TIERED_CONFIG}
        admin.create_topic(self.topic, self.settings.partitions, replication_factor=3, config=config)

    def has_started(self, admin: rayqueue.AdminClient) -> bool:
        partitions = admin.describe_topic(self.topic).partitions
        is_tiered = all(partition.local_start_offset for partition in partitions)
        self._is_copying = is_tiered and super().has_started(admin)
        return self._is_copying

    def check(self, events: Sequence[Event]) -> list[Anomaly]:
        return tiering_checker.check(events)

    def _stored(self) -> StoredTopic:
        assert self.store is not None
        return StoredTopic(self.store.snapshot(), self.topic, self.settings.partitions)

    def _sample_until_stopped(self) -> None:
        while not self._stopping.wait(SAMPLE_INTERVAL_S):
            if self._is_copying:
                self._consider_copy()
            try:
                partitions = self._admin.describe_topic(self.topic).partitions
            except RayQueueError:  # The topic does not exist yet, or a fault has made all brokers unavailable.
                continue
            stored = self._stored()  # The store is read second, because it may only have grown in the meantime.
            for one in partitions:
                if one.local_start_offset is not None:
                    self._history.add("stored", partition=one.partition, offset=stored.end_offset(one.partition))
                    self._history.add("local-start", partition=one.partition, offset=one.local_start_offset)

    def _consider_copy(self) -> None:
        """Keeps the store of this moment with the same probability as that of every other one (reservoir sampling)."""
        assert self.store is not None
        self._moments += 1
        if len(self._copies) < STORE_COPIES:
            self._copies.append(self.store.snapshot())
        elif (position := self._random.randrange(self._moments)) < STORE_COPIES:
            self._copies[position] = self.store.snapshot()

    def _restore_copy(self, number: int, objects: dict[str, bytes]) -> None:
        """Restores a copy, and adds its records to the history."""
        history = self._history.for_process(f"restored.{number}")
        with tempfile.TemporaryDirectory() as directory:
            store = Path(directory, "store")
            for key, data in objects.items():
                (store / key).parent.mkdir(parents=True, exist_ok=True)
                (store / key).write_bytes(data)
            with (
                InProcessCluster(Path(directory, "cluster")) as cluster,
                rayqueue.AdminClient(cluster.bootstrap_servers) as admin,
            ):
                restored = admin.restore_topic(self.topic, store, force=True)
                records = _read_all(cluster, self.topic)
        history.add("assign", offsets={str(partition.partition): 0 for partition in restored.partitions})
        history.add("read", records=[(record.partition, record.offset, value_of(record.value)) for record in records])
        history.add("restored")

    def stop_clients(self) -> list[str]:
        """First waits for the deletion of the files that the faults have left. The next merge must find them."""
        self._is_copying = False
        unlisted = self._stored().unlisted_files()
        with contextlib.suppress(WaitTimeout):  # The history has the result.
            wait_for(lambda: not unlisted & self._stored().unlisted_files(), CLEANUP_TIMEOUT_S, "the cleanup")
        for key in sorted(unlisted & self._stored().unlisted_files()):
            self._history.add("orphan", value=key)
        return super().stop_clients()

    def final_read(self, timeout_s: float) -> list[str]:
        """Also reads the files when all records are uploaded, deletes the topics, and restores the copies."""
        problems = super().final_read(timeout_s)
        self._stopping.set()
        self._sampling.result()
        try:
            wait_for(self._is_uploaded, timeout_s, "the upload of all records")
        except WaitTimeout as error:
            problems.append(str(error))
        stored, partitions = self._stored(), range(self.settings.partitions)
        reader = self._history.for_process(f"{FINAL_READER_PREFIX}-store")
        reader.add("assign", offsets=dict.fromkeys(map(str, partitions), 0))
        for partition in partitions:
            reader.add("read", records=stored.records(partition))
        try:
            wait_for(self._delete_topics, timeout_s, "the deletion of the topic's objects")
        except WaitTimeout as error:
            problems.append(str(error))
        for number, objects in enumerate(self._copies):
            self._restore_copy(number, objects)
        return problems

    def _is_uploaded(self) -> bool:
        return all(partition.upload_lag == 0 for partition in self._admin.describe_topic(self.topic).partitions)

    def _delete_topics(self) -> bool:
        """Deletes the topics that exist, and returns whether the store is empty."""
        assert self.store is not None
        for topic in set(self.topics).intersection(self._admin.list_topics()):
            self._admin.delete_topic(topic)
        return self.store.snapshot().keys() == {STORE_MARKER}

    def close(self) -> None:
        self._stopping.set()
        self._sampler.shutdown()
        self._admin.close()
        super().close()


def _read_all(cluster: InProcessCluster, topic: str) -> list[rayqueue.Message]:
    settings = {"bootstrap_servers": cluster.bootstrap_servers, "auto_offset_reset": "earliest", "stop_at": "latest"}
    with rayqueue.Consumer(topic, **settings) as consumer:
        return list(consumer)
