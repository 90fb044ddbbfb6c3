"""Wrote the directory `data-0.2`, which `test_sample_0_2.py` opens.

This script runs only with release 0.2.0, whose module paths it uses. Install commit 51dbdccb in another environment,
and run that environment's Python with the path of this file. The next release gets its own script and its own sample.

    cluster/   the data directory of a cluster with one broker
    store/     the objects of its tiered topic
    pickles/   the values that cross Ray

The script sets the wall clock to the year 2100. No retention, expiration or timeout that counts from a stored time has
therefore started when a test opens the sample. The store has the URI of a bucket, which is redirected to a directory.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import json
import os
import pickle
import shutil
import socket
import sys
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import confluent_kafka
import msgspec
import obstore.store
import pyarrow as pa

# ruff: noqa: E402
# Some modules of rayqueue keep a reference to the clock, so it is replaced before they are imported.
TIMESTAMP = 4_102_444_800_000  # The start of the year 2100.
_real_time_ns = time.time_ns
_shift_ns = TIMESTAMP * 1_000_000 - _real_time_ns()
time.time_ns = lambda: _real_time_ns() + _shift_ns
time.time = lambda: time.time_ns() / 1e9
socket.gethostname = lambda: "sample"  # The members of a group store their host name.

import rayqueue
import rayqueue.actors.coordinator
import rayqueue.aio
from rayqueue.actors.deployment.nodes import NodeReport
from rayqueue.actors.deployment.portable import Portable
from rayqueue.client.serve.messages import ArgumentFormat, TaskMessage
from rayqueue.client.serve.result_store import ResultStore, TaskStatus
from rayqueue.data.stream import RangeConsumer, Trigger
from rayqueue.errors import StorageError
from rayqueue.server.coordination.drains import RemoveBroker
from rayqueue.server.coordination.settings import StartSettings
from rayqueue.stage.spec import StageSpec
from rayqueue.stage.status import StageStatus
from rayqueue.stage.worker import StageWorker
from rayqueue.testing import InProcessCluster, wait_until

DESTINATION = Path(__file__).resolve().with_name("data-0.2")
# Every start creates these files if they are missing. The hidden ones are the caches of libraries.
RECREATED_FILES = (".*", "logs", "lock", "locks", "member-token", "nonce-*", "ports", "probe", "probe-*")
TIMEOUT = 30.0
CONFIG = {
    "log.retention.check.interval.ms": 100,
    "offsets.topic.num.partitions": 1,
    "remote.storage.uri": "s3://sample",
}
SENSOR_SCHEMA = {"type": "record", "name": "Sensor", "fields": [{"name": "id", "type": "int"}]}


class SampleWriter:
    """Fills a cluster. Each `write_` method adds one part of the sample."""

    def __init__(self, cluster: InProcessCluster) -> None:
        self.cluster = cluster
        self.connection = {"bootstrap_servers": cluster.bootstrap_servers}
        self.admin = rayqueue.AdminClient(**self.connection)
        self.producer = rayqueue.Producer(**self.connection)
        self.unfinished: list[object] = []  # These objects must outlive the cluster, or they would finish their work.

    def send(self, topic: str, value: object, key: object = None, **options: Any) -> None:
        self.producer.produce(topic, value, key, timestamp=TIMESTAMP, **options).result(TIMEOUT)

    def read(self, topic: str) -> list[rayqueue.Message]:
        with rayqueue.Consumer(topic, stop_at="latest", auto_offset_reset="earliest", **self.connection) as consumer:
            return list(consumer)

    def write_plain_topic_and_groups(self) -> None:
        self.admin.create_topic("plain", config={"compression.type": "zstd"})
        self.send("plain", b"first", b"k", headers={"h": b"1"})
        self.send("plain", None)
        with rayqueue.Consumer("plain", group_id="readers", auto_offset_reset="earliest", **self.connection) as member:
            assert member.poll(TIMEOUT).offset == 0
            member.commit()
        settings = {"group.id": "classic", "auto.offset.reset": "earliest", "enable.auto.commit": False}
        kafka = confluent_kafka.Consumer({"bootstrap.servers": self.cluster.bootstrap_servers, **settings})
        kafka.subscribe(["plain"])
        kafka.commit(kafka.poll(TIMEOUT), asynchronous=False)
        kafka.close()

    def write_typed_topic(self) -> None:
        start = pa.struct({"city": pa.string()})
        schema = pa.schema([pa.field("km", pa.int8(), nullable=False), ("note", pa.string()), ("start", start)])
        self.admin.create_topic("rides", schema=schema, config={"schema.validation": "lenient"})
        self.send("rides", {"km": 1, "note": "dropped", "start": {"city": "Oslo"}})
        changes = {"rename": {"km": "distance", "start.city": "town"}, "widen": {"km": pa.int64()}, "drop": ["note"]}
        self.admin.alter_topic_schema("rides", add={"extra": pa.json_()}, **changes)
        self.send("rides", {"distance": 1000, "extra": {"a": 1}}, b"k", headers={"h": b"1"})
        self.send("rides", None, b"k")
        kafka = confluent_kafka.Producer({"bootstrap.servers": self.cluster.bootstrap_servers})
        kafka.produce("rides", b'{"distance": 3, "tip": 1}', timestamp=TIMESTAMP)
        assert kafka.flush(TIMEOUT) == 0

    def write_compacted_topic(self) -> None:
        config = {"cleanup.policy": "compact", "segment.ms": 1, "min.cleanable.dirty.ratio": 0}
        schema = pa.schema({"id": pa.int32(), "age": pa.int8()})
        self.admin.create_topic("users", schema=schema, key_column="id", config=config)
        for user, age in ((1, 30), (2, 40), (1, 31)):
            self.send("users", {"id": user, "age": age})
        wait_until(lambda: len(self.read("users")) == 2, TIMEOUT, "the compaction")

    def write_subjects(self) -> None:
        with_name = [*SENSOR_SCHEMA["fields"], {"name": "name", "type": "string", "default": ""}]
        for schema in (SENSOR_SCHEMA, {**SENSOR_SCHEMA, "fields": with_name}):
            request = urllib.request.Request(
                f"{self.cluster.schema_registry_url}/subjects/history-value/versions",
                json.dumps({"schema": json.dumps(schema)}).encode(),
                {"Content-Type": "application/json"},
            )
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).close()

    def write_tiered_topic(self) -> None:
        """Leaves offsets 0 and 1 only in the store, offset 2 in both places, and offset 3 only on the broker."""
        config = {"remote.storage.enable": True, "remote.upload.interval.ms": 100}
        self.admin.create_topic("history", schema=pa.schema({"id": pa.int32()}), config=config)
        self.send("history", {"id": 0}, b"k", headers={"h": b"1"})
        self.admin.reset_group_offsets("historians", {("history", 0): 1})
        self.admin.alter_topic_schema("history", rename={"id": "sensor"}, add={"name": pa.string()})
        self.send("history", {"sensor": 1, "name": "one"})
        self.admin.alter_topic_config("history", {"local.retention.ms": 1})
        wait_until(lambda: not self.cluster.segment_files(0, "history"), TIMEOUT, "the deletion of the local records")
        self.admin.alter_topic_config("history", {"local.retention.ms": -1})
        self.send("history", {"sensor": 2, "name": "two"})

        def newest(journal: str) -> dict[str, Any]:
            return json.loads(max(Path("store").glob(f"history-*/{journal}/*.json")).read_text().splitlines()[0])

        wait_until(lambda: newest("manifests/0")["end_offset"] == 3, TIMEOUT, "the upload of the records")
        wait_until(lambda: newest("topic")["groups"], 3 * TIMEOUT, "the upload of the group's offset")
        self.admin.alter_topic_config("history", {"remote.upload.interval.ms": 3_600_000})
        self.send("history", {"sensor": 3, "name": "three"})

    def write_transactions(self) -> None:
        """Leaves one transaction open, with an offset of a group, between records that are committed."""
        self.admin.create_topic("payments")
        producer = rayqueue.Producer(transactional_id="payer", transaction_timeout_ms=900_000, **self.connection)
        producer.init_transactions()
        for value, finish in ((b"committed", producer.commit_transaction), (b"aborted", producer.abort_transaction)):
            producer.begin_transaction()
            producer.produce("payments", value).result(TIMEOUT)
            finish()
        producer.begin_transaction()
        producer.produce("payments", b"open").result(TIMEOUT)
        offsets = [rayqueue.TopicPartition("plain", 0, 2)]
        producer.send_offsets_to_transaction(offsets, rayqueue.ConsumerGroupMetadata("payers"))
        self.send("payments", b"later")
        self.unfinished.append(producer)

    def write_stage_and_stream(self) -> StageSpec:
        """The stage has processed 4 of 6 records. The stream has processed 2, and has started the next 2."""
        for topic in ("numbers", "copies"):
            self.admin.create_topic(topic, schema=pa.schema({"n": pa.int64()}))
        for number in range(4):
            self.send("numbers", {"n": number})
        spec = StageSpec(copy.copy, "numbers", "copies", "copier", name="copier", columns=("n",))
        worker = StageWorker(dataclasses.replace(spec, connection=self.connection), 0, lambda *_: 0)
        with ThreadPoolExecutor(1) as executor:
            running = executor.submit(worker.run)
            wait_until(lambda: len(self.read("copies")) == 4, TIMEOUT, "the stage")
            worker.stop()
            running.result()
        for number in (4, 5):
            self.send("numbers", {"n": number})

        settings = {"group_id": "streamer", "auto_offset_reset": "earliest", **self.connection}
        with RangeConsumer("numbers", Trigger(available_now=True), 2, "error", settings) as stream:
            stream.commit_range(stream.next_range())
            stream.next_range().save("started-range.json")
        return spec

    def write_security(self) -> None:
        self.admin.create_user("ana", "the password of ana")
        self.admin.create_acls([rayqueue.Acl("ana", "read", "topic", "pla", "prefixed")])
        self.admin.set_quota({"consumer_byte_rate": 50_000_000}, user="ana")

    def write_serve_tasks(self) -> None:
        """Stores a task that has succeeded, and one that waits in its queue."""
        queue = rayqueue.Queue(name="tasks", format="bytes", **self.connection)
        store = ResultStore("tasks", None, self.admin, self.connection)
        (finished, _), (waiting, _) = store.create(), store.create()
        store.write(finished, TaskStatus.SUCCESS, b"42")
        arguments = ArgumentFormat("pickle").encode([1], {"b": 2})
        queue.put(msgspec.json.encode(TaskMessage(str(waiting), "add", *arguments)))
        Path("finished-task.txt").write_text(str(finished))

    def write_queue(self) -> None:
        queue = rayqueue.Queue(10, name="jobs", lock_timeout=0.5, **self.connection)
        unopened = rayqueue.aio.Queue(7, name="replies", **self.connection)
        for item in ("locked", "acknowledged", "rejected", "released", {"queue": queue, "aio": unopened}):
            queue.put(item)
        locked = queue.receive(timeout=TIMEOUT)
        queue.receive(timeout=TIMEOUT).acknowledge()
        queue.receive(timeout=TIMEOUT).reject("It is invalid.")
        queue.receive(timeout=TIMEOUT).release("Try again.")
        wait_until(lambda: queue.dead_letters.qsize() == 1, TIMEOUT, "the dead letter")
        self.unfinished.append(locked)

    def write_pickles(self, spec: StageSpec) -> None:
        coordinator, broker = self.cluster._coordinators[0], self.cluster._brokers[0]
        overview = coordinator.overview()
        node = NodeReport(node_id="node", address="192.0.2.1", labels={"zone": "a"}, error=StorageError("It is full."))
        values = {
            "overview": Portable(overview),
            "report": Portable(broker.report()),
            "broker-options": Portable(dataclasses.replace(broker.options, member_token="secret")),
            "nodes": Portable([node]),
            "requests": Portable([StartSettings.parse({"retention.ms": 5})[0], RemoveBroker(3)]),
            "stage-spec": spec,
            "stage-status": StageStatus("copier", "copier", "numbers", "copies", "running", workers=1, records_in=4),
            "message": self.read("plain")[0],
        }
        Path("pickles").mkdir()
        for name, value in values.items():
            Path("pickles", f"{name}.pickle").write_bytes(pickle.dumps(value))


def write() -> list[object]:
    """Writes the sample into the working directory. All paths are relative, so the files contain none of this host."""
    obstore.store.from_url = lambda *_, **__: obstore.store.LocalStore("store", mkdir=True)
    # The metadata log gets a snapshot, which is followed by further entries.
    actor = rayqueue.actors.coordinator
    actor.RAFT_CONFIG = dataclasses.replace(actor.RAFT_CONFIG, snapshot_after_entries=30, kept_entries=1)
    with InProcessCluster("cluster", config=CONFIG) as cluster:
        writer = SampleWriter(cluster)
        writer.write_security()
        writer.write_subjects()
        writer.write_plain_topic_and_groups()
        writer.write_typed_topic()
        writer.write_compacted_topic()
        writer.write_tiered_topic()
        writer.write_transactions()
        writer.write_serve_tasks()
        spec = writer.write_stage_and_stream()
        writer.write_queue()
        writer.write_pickles(spec)
    for path in Path("cluster").glob("0/shutdown/*.json"):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"boot_id": "", "device": 0}, indent=2) + "\n")
    return writer.unfinished


if __name__ == "__main__":
    if rayqueue.__version__ != "0.2.0":
        sys.exit(f"This script needs rayqueue 0.2.0, not {rayqueue.__version__}.")
    with tempfile.TemporaryDirectory() as temporary, contextlib.chdir(temporary):
        unfinished = write()
        shutil.rmtree(DESTINATION, ignore_errors=True)
        shutil.copytree(temporary, DESTINATION, ignore=shutil.ignore_patterns(*RECREATED_FILES))
    os._exit(0)  # The exit handlers of the unfinished clients would wait for the cluster, which has stopped.
