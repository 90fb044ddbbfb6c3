"""Writes the sample of a minor release, such as `archives/0.3.zip`, which `test_samples.py` opens.

Run `python -m tests.formats.write_sample` once, at the release. Before that, extend the script with everything that the
release has begun to store. The history of this file shows how the earlier samples were written.

    cluster/   the data directory of a cluster with one broker
    crashed/   that of a cluster with two brokers after a power failure
    store/     the objects of its tiered topic
    backup/    its backup
    landing/   the files of its source
    documents/ the files of a source that tracks changes
    exports/   a file that was replaced after its source had read it
    renamed/   a CSV file that its source has read
    pickles/   the values that cross Ray

The script sets the wall clock to the year 2100. No retention, expiration or timeout that counts from a stored time has
therefore started when a test opens the sample. Each store has the URI of a bucket, and is redirected to a directory.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import itertools
import json
import os
import pickle
import re
import shutil
import socket
import sys
import tempfile
import time
import urllib.request
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import confluent_kafka
import msgspec
import obstore.store
import pyarrow as pa
import pytest

# ruff: noqa: E402
# Some modules of rayqueue keep a reference to the clock, so it is replaced before they are imported.
TIMESTAMP = 4_102_444_800_000  # The start of the year 2100.
_real_time_ns = time.time_ns
_shift_ns = TIMESTAMP * 1_000_000 - _real_time_ns()
time.time_ns = lambda: _real_time_ns() + _shift_ns
time.time = lambda: time.time_ns() / 1e9
os.environ["RAYQUEUE_CODEC"] = "plain"  # The extension would give records the timestamps of the real clock.
socket.gethostname = lambda: "sample"  # The members of a group store their host name.

import rayqueue
import rayqueue.actors.coordinator
import rayqueue.aio
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.protocol.stages import ControlChange, Deployment
from rayqueue.pipelines.datasets.stream import RangeConsumer, Trigger
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.serve.messages import ArgumentFormat, TaskMessage
from rayqueue.serve.result_store import ResultStore, TaskStatus
from rayqueue.testing import InProcessCluster, wait_until
from tests.formats.samples import Sample, damaged_replicas
from tests.pipelines.sources.integration.support import file_source
from tests.pipelines.stages.integration.support import running
from tests.support.env import Env
from tests.support.observed_disk import Disk, is_journal
from tests.support.stored_stage import StoredStage

DESTINATION = Sample(rayqueue.__version__.removesuffix(".0")).archive
# Every start creates these files if they are missing. The hidden ones are the caches of libraries.
RECREATED_FILES = (".*", "logs", "lock", "locks", "member-token", "nonce-*", "ports", "probe", "probe-*")
TIMEOUT = 30.0
CONFIG = {
    "backup.uri": "s3://backup",
    "log.retention.check.interval.ms": 100,
    "log.scrubber.interval.ms": "3d",  # The metadata log has this setting in a record of its own.
    "offsets.topic.num.partitions": 1,
    "remote.storage.uri": "s3://sample",
}
BUCKETS = {"s3://sample": "store", "s3://backup": "backup"}
SINGLE_EVENTS = 60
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
            self.call_registry("POST", "subjects/history-value/versions", {"schema": json.dumps(schema)})
        self.call_registry("PUT", "config/history-value", {"compatibilityPolicy": "LENIENT"})

    def call_registry(self, method: str, path: str, body: dict[str, str]) -> None:
        url, headers = f"{self.cluster.schema_registry_url}/{path}", {"Content-Type": "application/json"}
        request = urllib.request.Request(url, json.dumps(body).encode(), headers, method=method)
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).close()

    def write_tiered_topic(self) -> None:
        """Leaves offsets 0 and 1 only in the store, and the others in both places. The shutdown uploads offset 3."""
        config = {"remote.storage.enable": True, "remote.upload.interval.ms": 100}
        self.admin.create_topic("history", schema=pa.schema({"id": pa.int32()}), config=config)
        self.send("history", {"id": 0}, b"k", headers={"h": b"1"})
        self.admin.alter_topic_schema("history", rename={"id": "sensor"}, add={"name": pa.string()})
        self.send("history", {"sensor": 1, "name": "one"})
        self.admin.alter_topic_config("history", {"local.retention.ms": 1})
        wait_until(lambda: not self.cluster.segment_files(0, "history"), TIMEOUT, "the deletion of the local records")
        self.admin.alter_topic_config("history", {"local.retention.ms": -1})
        self.send("history", {"sensor": 2, "name": "two"})

        def newest_manifest() -> dict[str, Any]:
            return json.loads(max(Path("store").glob("history-*/manifests/0/*.json")).read_text().splitlines()[0])

        wait_until(lambda: newest_manifest()["end_offset"] == 3, TIMEOUT, "the upload of the records")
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

    def write_stage_and_stream(self) -> None:
        """The stage has processed 4 of 6 records. The stream has processed 2, and has started the next 2."""
        for topic in ("numbers", "copies"):
            self.admin.create_topic(topic, schema=pa.schema({"n": pa.int64()}))
        for number in range(4):
            self.send("numbers", {"n": number})
        spec = StageSpec(copy.copy, "numbers", ("copies",), "copier", name="copier", columns=("n",))
        with running(dataclasses.replace(spec, connection=self.connection)):
            wait_until(lambda: len(self.read("copies")) == 4, TIMEOUT, "the stage")
        for number in (4, 5):
            self.send("numbers", {"n": number})

        settings = {"group_id": "streamer", "auto_offset_reset": "earliest", **self.connection}
        with RangeConsumer("numbers", Trigger(available_now=True), 2, "error", settings) as stream:
            stream.commit_range(stream.next_range())
            stream.next_range().save("started-range.json")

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

    def write_delayed_queue(self) -> None:
        """Leaves an item that was put with a delay, one that was released with a delay, and one that is ready."""
        queue = rayqueue.Queue(name="reminders", format="json", time_limit=600, **self.connection)
        queue.put("delayed", delay=3600)
        queue.put("released")
        queue.receive(timeout=TIMEOUT).release(delay=3600)
        queue.put({"ready": True})

    def write_stored_stage(self) -> None:
        """Stores the deployment of a stage that has given up one record and has then failed."""
        self.admin.create_topic("dlq.checker")
        stage = StoredStage(self.connection, "checker", "plain", "copies", "checker", "dlq.checker")
        stage.give_up(1)
        stage.report("failed", error="ValueError: The model is missing.")

    def write_file_source(self) -> None:
        """The source has read one file, and has given up one row of it. The file's time is a part of its version."""
        path = Path("landing", "first.jsonl")
        path.parent.mkdir()
        path.write_text('{"n": 1}\n{"n": "two"}\n{"n": 3}\n')
        os.utime(path, (0, 0))
        self.admin.create_topic("landed", schema=pa.schema({"n": pa.int64()}))
        with contextlib.closing(Env(self.cluster)) as env:
            file_source(env, path.parent, "landed", name="lander").run_once()

    def write_paused_stage(self) -> None:
        """The stage has processed 1 of 4 records. Only its hold keeps the next two from retention."""
        self.admin.create_topic("backlog", config={"segment.bytes": 1024, "retention.records": 1})
        stage = StoredStage(self.connection, "sleeper", "backlog", "", "sleeper")
        deployment = Deployment(stage.deployment_id, "sleeper", "backlog", "", "", 1, 1)
        stage.update(deployment=deployment, holds_source=True)
        for _ in range(4):
            self.send("backlog", bytes(1100))  # Each record fills a segment.
        stage.commit(1)
        stage.update(change=ControlChange("backlog", is_paused=True))
        stage.report("paused")
        wait_until(lambda: self.admin.describe_topic("backlog").partitions[0].start_offset == 1, TIMEOUT, "retention")

    def write_documents(self) -> None:
        """A source with `track_changes` has read two documents."""
        directory = Path("documents")
        directory.mkdir()
        for name in ("edited", "unchanged"):
            (directory / name).write_text(name)
            os.utime(directory / name, (0, 0))
        with contextlib.closing(Env(self.cluster)) as env:
            file_source(env, directory, "documents", name="mirror", format="binary", track_changes=True).run_once()

    def write_replaced_file(self) -> None:
        """A source without `allow_overwrites` has found that the file that it had read was replaced."""
        path = Path("exports", "prices.jsonl")
        path.parent.mkdir()
        self.admin.create_topic("prices", schema=pa.schema({"n": pa.int64()}))
        with contextlib.closing(Env(self.cluster)) as env:
            for content in ('{"n": 1}\n', '{"n": 22}\n'):
                path.write_text(content)
                os.utime(path, (0, 0))
                file_source(env, path.parent, "prices", name="importer").run_once()

    def write_csv_source(self) -> None:
        """A source has read a CSV file with a title and semicolons, and has then followed it to another name."""
        path = Path("renamed", "first.csv")
        path.parent.mkdir()
        path.write_text("Monday\n\nn;city\n1;Oslo\n2;Bergen\n")
        os.utime(path, (0, 0))
        self.admin.create_topic("cities", schema=pa.schema({"n": pa.int64(), "city": pa.string()}))
        with contextlib.closing(Env(self.cluster)) as env:
            source = file_source(env, path.parent, "cities", name="follower")
            source.run_once()
            path.rename(path.with_name("second.csv"))
            source.run_once()

    def write_release_on_trial(self) -> None:
        """Version 2 of a stage has replaced version 1, which had left out offsets 2 and 3 for a replay with an end."""
        stage = StoredStage(self.connection, "scorer", "numbers", "", "scorer", version="1")
        stage.commit(1, finished=[[2, 4]])
        stage.report("running")
        stage.deploy(version="2", replaces_running=True)

    def write_compressed_segments(self) -> None:
        """Leaves single events in compressed segments. The backup compresses them too."""
        self.admin.create_topic("singles", schema=pa.schema({"n": pa.int64()}), config={"segment.bytes": "16KiB"})
        for number in range(SINGLE_EVENTS):
            self.send("singles", {"n": number})

        def closed_suffixes() -> set[str]:
            return {path.suffix for path in self.cluster.segment_files(0, "singles")[:-1]}

        wait_until(lambda: closed_suffixes() == {".zst"}, TIMEOUT, "the compression")

    def write_training_checkpoint(self) -> None:
        """Saves the state of a shuffling iterator after two batches, and the numbers that those have returned."""
        with rayqueue.train_iterator("singles", 8, shuffle=True, seed=7, **self.connection) as batches:
            seen = [number for batch in itertools.islice(batches, 2) for number in batch["n"].to_pylist()]
            Path("training-checkpoint.json").write_text(json.dumps({"state": batches.state_dict(), "seen": seen}))

    def write_older_instant(self) -> None:
        """Leaves a topic that only an older instant of the backup has."""
        self.admin.create_topic("deleted")
        self.send("deleted", b"rescued")
        self.admin.create_backup()
        Path("older-instant.txt").write_text(datetime.fromtimestamp(time.time(), UTC).isoformat())
        self.admin.delete_topic("deleted")
        self.admin.create_backup()

    def write_pickles(self) -> None:
        values = {
            "stage-status": StageStatus("copier", "copier", "numbers", "copies", "running", workers=1, records_in=4),
            "message": self.read("plain")[0],
        }
        Path("pickles").mkdir()
        for name, value in values.items():
            Path("pickles", f"{name}.pickle").write_bytes(pickle.dumps(value))


class LocalBucket(obstore.store.LocalStore):
    """A directory in the place of a bucket. It drops the metadata of an object, which a file cannot have."""

    def put(self, *args: Any, attributes: Any = None, **options: Any) -> Any:
        return super().put(*args, **options)


def write_crashed_cluster() -> None:
    """Leaves a replica that is listed as damaged, and records that only the journals have."""
    config = {"log.retention.check.interval.ms": 50, "log.scrubber.interval.ms": 50, "offsets.topic.num.partitions": 1}
    with pytest.MonkeyPatch.context() as patch:
        disk = Disk(patch)
        with InProcessCluster("running", brokers=2, config=config) as cluster, contextlib.closing(Env(cluster)) as env:
            # The repair waits, because the topic needs both replicas.
            settings = {"segment.bytes": 8192, "segment.compression": "none", "min.insync.replicas": 2}
            env.admin.create_topic("damaged", config=settings)
            env.fill_batches("damaged", 20)
            cluster.corrupt_record(env.followers("damaged")[0], "damaged", offset=3)
            wait_until(lambda: damaged_replicas(env), TIMEOUT, "the scrubber")

            env.admin.create_topic("journaled")
            numbers = itertools.count()

            def write_record() -> None:
                env.fill("journaled", 1, start=next(numbers))

            wait_until(lambda: all(map(is_journal, disk.syncs_during(write_record))), TIMEOUT, "the journals")
            Path("journaled-records.txt").write_text(str(next(numbers)))
            disk.copy_after_power_failure(cluster, Path("crashed"))
    shutil.rmtree("running")


def write() -> list[object]:
    """Writes the sample into the working directory. All paths are relative, so the files contain none of this host."""
    obstore.store.from_url = lambda uri, **_: LocalBucket(BUCKETS[uri], mkdir=True)
    # The metadata log gets a snapshot, which is followed by further entries.
    actor = rayqueue.actors.coordinator
    actor.RAFT_CONFIG = dataclasses.replace(actor.RAFT_CONFIG, snapshot_after_entries=30, kept_entries=1)
    with InProcessCluster("cluster", config=CONFIG) as cluster:
        writer = SampleWriter(cluster)
        writer.write_older_instant()
        writer.write_security()
        writer.write_subjects()
        writer.write_plain_topic_and_groups()
        writer.write_typed_topic()
        writer.write_compacted_topic()
        writer.write_tiered_topic()
        writer.write_transactions()
        writer.write_serve_tasks()
        writer.write_stage_and_stream()
        writer.write_queue()
        writer.write_delayed_queue()
        writer.write_stored_stage()
        writer.write_file_source()
        writer.write_paused_stage()
        writer.write_documents()
        writer.write_replaced_file()
        writer.write_csv_source()
        writer.write_release_on_trial()
        writer.write_compressed_segments()
        writer.write_training_checkpoint()
        writer.write_pickles()
    write_crashed_cluster()
    for path in (*Path("cluster").glob("0/shutdown/*.json"), *Path("crashed").glob("*/shutdown/*.json")):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"boot_id": "", "device": 0}, indent=2) + "\n")
    return writer.unfinished


if __name__ == "__main__":
    if not re.fullmatch(r"\d+\.\d+\.0", rayqueue.__version__):
        sys.exit(f"Only a minor release writes a sample, and this is rayqueue {rayqueue.__version__}.")
    if DESTINATION.exists():
        sys.exit(f"{DESTINATION.name} exists. The sample of a release is never written again.")
    with tempfile.TemporaryDirectory() as temporary, contextlib.chdir(temporary):
        unfinished = write()
        with tempfile.TemporaryDirectory() as copy:
            # The copies get the present time, because a ZIP file cannot store the year 1970 of the sources' files.
            ignore = shutil.ignore_patterns(*RECREATED_FILES)
            shutil.copytree(temporary, copy, ignore=ignore, copy_function=shutil.copyfile, dirs_exist_ok=True)
            shutil.make_archive(str(DESTINATION).removesuffix(".zip"), "zip", copy)
    os._exit(0)  # The exit handlers of the unfinished clients would wait for the cluster, which has stopped.
