"""Shutdowns and restores of tiered topics, with a directory as the object store."""

from __future__ import annotations

import asyncio
import json
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import confluent_kafka
import confluent_kafka.admin
import google_crc32c
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import rayqueue.aio
from rayqueue import errors
from rayqueue.testing import wait_until
from tests.support.cli_support import FAILURE, USAGE_ERROR, Cli
from tests.support.env import TIMEOUT, Env, numbers, take
from tests.support.tiering_support import (
    SETTINGS,
    TIERED,
    contents,
    data_files,
    directory_of,
    newest_object,
    outage,
    problems,
    read_with_kafka,
    upload_separately,
    wait_until_only_remote,
)
from tests.support.transaction_support import open_transaction

# Only the first upload of a leader and the shutdown upload anything.
RARELY_UPLOADED = {"remote.storage.enable": True, "remote.upload.interval.ms": "1h"}


def tiered_topic(env: Env, records: int = 5) -> str:
    topic = env.topic(config=TIERED)
    env.fill(topic, records)
    wait_until_only_remote(env, topic)
    return topic


def have_shut_down(env: Env) -> dict[str, bool]:
    return {topic.name: topic.has_shut_down for topic in env.admin.list_stored_topics()}


# A name that is already in the store


def test_stored_topic_must_be_restored_before_its_name_is_used(start_tiered):
    old = start_tiered()
    topic = tiered_topic(old)
    old.cluster.stop()
    new = start_tiered()
    with pytest.raises(errors.ConfigError) as refused:
        new.admin.create_topic(topic, config=TIERED, exist_ok=True)
    assert not refused.value.retriable
    kafka = confluent_kafka.admin.AdminClient({"bootstrap.servers": new.servers})
    futures = kafka.create_topics([confluent_kafka.admin.NewTopic(topic, 1, config={"remote.storage.enable": "true"})])
    assert futures[topic].exception(TIMEOUT).args[0].code() == confluent_kafka.KafkaError.INVALID_CONFIG
    del kafka  # It has no method that closes it.
    new.admin.create_topic(topic)
    with pytest.raises(errors.ConfigError):
        new.admin.alter_topic_config(topic, TIERED)
    new.admin.delete_topic(topic)

    Cli(new.servers).follow(refused.value, "restore")
    new.admin.create_topic(topic, config=TIERED, exist_ok=True)
    assert new.read_numbers(topic) == list(range(5))
    new.admin.delete_topic(topic)
    new.admin.create_topic(topic, config=TIERED)
    assert new.partition(topic).end_offset == 0


@pytest.mark.slow
def test_stored_name_follows_a_rename_and_damage_blocks_no_other_name(start_tiered, tmp_path):
    old = start_tiered()
    new = start_tiered()
    renamed = tiered_topic(old)
    damaged = tiered_topic(new)
    directory = directory_of(new, damaged)
    new.admin.restore_topic("renamed", directory_of(old, renamed), force=True)
    new.cluster.stop()
    newest_object(directory / "topic").write_text("damaged")
    third = start_tiered()
    for name in ("renamed", damaged):
        with pytest.raises(errors.ConfigError):
            third.admin.create_topic(name, config=TIERED)
    third.admin.create_topic(f"{damaged}-2", config=TIERED)
    third.admin.alter_cluster_config({"remote.storage.uri": tmp_path / "another"})
    third.admin.create_topic("renamed", config=TIERED)


@pytest.mark.slow
def test_late_upload_of_a_deleted_topic_does_not_block_its_name(start_tiered):
    env = start_tiered()
    topic = tiered_topic(env)
    directory = directory_of(env, topic)
    descriptor = newest_object(directory / "topic")
    content = descriptor.read_bytes()
    env.admin.delete_topic(topic)
    wait_until(lambda: not directory.exists(), TIMEOUT)
    descriptor.parent.mkdir(parents=True)
    descriptor.write_bytes(content)
    env.admin.create_topic(topic, config=TIERED)
    assert directory_of(env, topic) != directory


# What a restore brings back


def test_restore_brings_back_records_schemas_and_settings_but_no_group(start_tiered, start_cluster, store, group):
    old = start_tiered()
    topic = old.topic(2, schema=pa.schema({"n": pa.int64()}), config=TIERED | {"max.message.bytes": 5000})
    old.write_table(topic, pa.table({"n": range(10)}), partition=0)
    old.admin.delete_records({(topic, 0): 2})
    old.admin.alter_topic_schema(topic, rename={"n": "number"})
    old.admin.reset_group_offsets(group, {(topic, 0): 7})
    old.cluster.stop()

    new = start_cluster(brokers=3, config=SETTINGS)
    restored = Cli(new.servers).json("topic", "restore", topic, store, "--replication-factor", 3)
    assert [(one["start_offset"], one["end_offset"]) for one in restored["partitions"]] == [(2, 10), (0, 0)]
    assert new.admin.list_groups() == []
    described = new.admin.describe_topic(topic)
    assert (described.schema_version, described.configs["max.message.bytes"]) == (2, "5000")

    new.write_table(topic, pa.table({"number": [10]}), partition=0)
    wait_until_only_remote(new, topic)
    assert [(m.offset, m.value["number"]) for m in new.read(topic)] == [(n, n) for n in range(2, 11)]
    new.wait_for_isr(topic)


@pytest.mark.slow
def test_restore_keeps_the_retention_that_was_a_default_of_the_old_cluster(start_tiered, start_cluster, store):
    old = start_tiered()
    topic = old.topic(config=TIERED)
    old.fill(topic, 5, timestamp=1000)
    wait_until_only_remote(old, topic)
    old.cluster.stop()

    new = start_cluster(config=SETTINGS | {"retention.ms": 60_000})
    new.admin.restore_topic(topic, store)
    new.fill(topic, 1, start=5)
    wait_until_only_remote(new, topic)
    assert new.admin.describe_topic(topic).configs["retention.ms"] == "-1"
    assert new.read_numbers(topic) == list(range(6))


def test_forced_restore_fences_the_old_cluster(start_tiered):
    old, new = start_tiered(), start_tiered()
    topic = old.topic(config=TIERED)
    old.fill(topic, 5)
    wait_until_only_remote(old, topic)
    new.admin.restore_topic(topic, force=True)

    old.fill(topic, 5, start=100)
    wait_until(lambda: "Another cluster" in problems(old), TIMEOUT)
    assert old.partition(topic).tiered_offset == 5
    old.admin.delete_topic(topic)
    wait_until(lambda: not problems(old), TIMEOUT)

    new.fill(topic, 5, start=5)
    wait_until_only_remote(new, topic)
    assert new.read_numbers(topic) == list(range(10))


@pytest.mark.slow
def test_rejected_restore_leaves_the_owner_alone(start_tiered):
    old, new = start_tiered(), start_tiered()
    topic = old.topic(config=TIERED)
    old.fill(topic, 5)
    wait_until_only_remote(old, topic)
    with pytest.raises(errors.UnknownTopicOrPartition):
        new.admin.restore_topic("unknown")
    with pytest.raises(errors.TopicAlreadyExists):
        old.admin.restore_topic("copy", directory_of(old, topic))
    new.admin.create_topic(topic)
    with pytest.raises(errors.TopicAlreadyExists):
        new.admin.restore_topic(topic)
    old.fill(topic, 5, start=5)
    wait_until_only_remote(old, topic)


def test_restored_producer_ids_are_not_given_out_again(start_tiered):
    old, new = start_tiered(), start_tiered()
    topic = old.topic(config=TIERED)

    def write(env: Env) -> None:
        env.producer().produce(topic, b"").result(TIMEOUT)
        producer = env.producer(transactional_id=topic)
        with producer.transaction():
            producer.produce(topic, b"")
        wait_until_only_remote(env, topic)

    write(old)
    old.cluster.stop()
    new.producer(transactional_id="other").init_transactions()  # The coordinator now has a block of ids too.
    new.admin.restore_topic(topic)
    write(new)
    ids = [row for path in data_files(new, topic) for row in pq.read_table(path)["__producer_id"].to_pylist()]
    assert len(ids) == 4 and min(ids[2:]) > max(ids[:2])


@pytest.mark.slow
def test_restore_finds_the_records_of_a_lost_manifest(start_tiered):
    old, new = start_tiered(), start_tiered()
    topic = old.topic(config=TIERED)
    upload_separately(old, topic, files=3, records=5)
    directory = directory_of(old, topic)
    old.cluster.stop(timeout_s=0)
    newest_object(directory / "manifests" / "0").unlink()

    new.admin.restore_topic(topic, force=True)
    new.fill(topic, 5, start=15)
    wait_until_only_remote(new, topic)
    assert new.read_numbers(topic) == list(range(20))


@pytest.mark.slow
def test_restore_refuses_to_drop_the_files_after_a_gap(start_tiered, store):
    old, new = start_tiered(), start_tiered()
    topic = old.topic(config=TIERED)
    upload_separately(old, topic, files=3, records=5)
    directory, files = directory_of(old, topic), data_files(old, topic)
    old.cluster.stop(timeout_s=0)
    for path in [files[1], *sorted(directory.glob("manifests/0/*"))[1:]]:
        path.unlink()
    before = contents(store)
    with pytest.raises(errors.CorruptRemoteObject, match=files[2].name):
        new.admin.restore_topic(topic, force=True)
    assert contents(store) == before


@pytest.mark.slow
def test_mark_shows_that_a_store_has_lost_its_last_upload(start_tiered):
    old, new = start_tiered(), start_tiered()
    topic = old.topic(config=TIERED)
    upload_separately(old, topic, files=2, records=5)
    directory, files = directory_of(old, topic), data_files(old, topic)
    old.cluster.stop()
    newest_object(directory / "manifests" / "0").unlink()
    assert have_shut_down(new) == {topic: True}  # A restore would find the file.
    with pytest.raises(errors.CorruptRemoteObject):
        new.admin.restore_topic(topic, read_only=True)

    files[1].unlink()
    assert new.admin.list_stored_topics()[0].error
    with pytest.raises(errors.CorruptRemoteObject):
        new.admin.restore_topic(topic, force=True)
    shutil.rmtree(directory / "shutdown")
    new.admin.restore_topic(topic, force=True)
    assert new.read_numbers(topic) == list(range(5))


# The owner


@pytest.mark.slow
def test_restore_needs_consent_unless_the_owner_has_shut_down(start_tiered, store):
    old, new = start_tiered(), start_tiered()
    topic = tiered_topic(old)

    def check_refused() -> None:
        assert have_shut_down(new) == {topic: False}
        before = contents(store)
        with pytest.raises(errors.ConfigError, match=r"last upload.*read_only.*force"):
            new.admin.restore_topic(topic)
        assert contents(store) == before and new.admin.list_topics() == []

    check_refused()
    old.cluster.stop()
    assert have_shut_down(new) == {topic: True}
    (mark,) = store.glob("*/shutdown/*.json")
    content = mark.read_bytes()

    old.cluster.start()
    check_refused()
    old.fill(topic, 5, start=5)
    wait_until_only_remote(old, topic)
    mark.write_bytes(content)  # The mark has been left behind.
    check_refused()

    old.cluster.stop()
    assert new.admin.restore_topic(topic).is_exact
    assert have_shut_down(new) == {topic: False}
    assert new.read_numbers(topic) == list(range(10))


def rewrite(path: Path, **changes: Any) -> None:
    line = json.dumps(json.loads(path.read_text().splitlines()[0]) | changes).encode()
    path.write_bytes(b"%b\n%08x\n" % (line, google_crc32c.value(line)))


def test_restore_ignores_the_groups_in_a_descriptor_and_a_pipeline_needs_offsets(start_tiered, caplog, group):
    old, new = start_tiered(), start_tiered()
    topic = tiered_topic(old)
    descriptors = directory_of(old, topic) / "topic"
    old.cluster.stop()
    rewrite(newest_object(descriptors), groups=[{"group_id": group, "is_share_group": False, "offsets": {"0": 3}}])
    new.admin.restore_topic(topic)
    wait_until(lambda: "backup.uri" in caplog.text, TIMEOUT)

    with pytest.raises(errors.ConfigError, match=r"backup\.uri") as refused:
        rayqueue.stream_topic(topic, group, bootstrap_servers=new.servers, auto_offset_reset="latest")
    Cli(new.servers).follow(refused.value, "seek")
    rayqueue.stream_topic(topic, group, bootstrap_servers=new.servers)


DAMAGES = {
    "missing file": (lambda topic: max(topic.glob("data/1/*")).unlink(), errors.CorruptRemoteObject),
    "truncated file": (lambda topic: max(topic.glob("data/1/*")).write_bytes(b"PAR1"), errors.CorruptRemoteObject),
    "corrupt manifest": (lambda topic: newest_object(topic / "manifests/1").write_text(""), errors.CorruptRemoteObject),
    "corrupt descriptor": (lambda topic: newest_object(topic / "topic").write_text(""), errors.CorruptRemoteObject),
    "newer manifest": (
        lambda topic: rewrite(newest_object(topic / "manifests/1"), version=9),
        errors.UnsupportedVersion,
    ),
    "newer descriptor": (lambda topic: rewrite(newest_object(topic / "topic"), more=1), errors.UnsupportedVersion),
    "empty store": (shutil.rmtree, errors.UnknownTopicOrPartition),
}


@pytest.mark.slow
def test_restore_from_an_unusable_store_changes_nothing(start_tiered, store, tmp_path):
    old, new = start_tiered(), start_tiered()
    topic = old.topic(2, config=TIERED)
    for partition in range(2):
        old.fill(topic, 5, partition=partition)
    name = directory_of(old, topic).name
    old.cluster.stop()

    for damage, (apply, error) in DAMAGES.items():
        copy = Path(shutil.copytree(store, tmp_path / damage.replace(" ", "-")))
        apply(copy / name)
        before = contents(copy)
        for options in ({}, {"force": True}, {"read_only": True}):
            with pytest.raises(error):
                new.admin.restore_topic(topic, copy, **options)
        Cli(new.servers)("topic", "restore", "--all", copy, "--force", status=FAILURE)
        assert contents(copy) == before, damage
    with outage(store):
        with pytest.raises(errors.RemoteStorageError):
            new.admin.restore_topic(topic, store)
        with pytest.raises(errors.RemoteStorageError):
            new.admin.list_stored_topics(store)
    assert new.admin.list_topics() == []


@pytest.mark.slow
def test_command_restores_all_topics_and_can_be_repeated(start_tiered, store):
    old, new = start_tiered(), start_tiered()
    topics, command = sorted(tiered_topic(old) for _ in range(3)), Cli(new.servers)
    command("topic", "restore", "--all", store, status=FAILURE)
    command("topic", "restore", "--all", store, "--force", "--read-only", status=USAGE_ERROR)
    assert new.admin.list_topics() == []
    old.cluster.stop()
    assert [(row["name"], row["has_shut_down"]) for row in command.json("topic", "list-stored", store)] == [
        (topic, True) for topic in topics
    ]

    new.admin.create_topic(topics[0])
    command("topic", "restore", "--all", store, status=FAILURE)
    assert new.read_numbers(topics[2]) == list(range(5))
    new.admin.delete_topic(topics[0])
    assert [result["name"] for result in command.json("topic", "restore", "--all", store)] == topics[:1]
    assert "may be running" in command("topic", "list-stored").stdout


@pytest.mark.slow
def test_asyncio_client_lists_restores_and_rebuilds(start_tiered):
    old, new = start_tiered(), start_tiered()
    topic = tiered_topic(old)

    async def restore() -> None:
        async with rayqueue.aio.AdminClient(bootstrap_servers=new.servers) as admin:
            (stored,) = await admin.list_stored_topics()
            await admin.restore_topic("copy", stored.uri, read_only=True)
            await admin.restore_topic(stored.name, force=True)
            assert await admin.rebuild_manifests(topic) == []

    asyncio.run(restore())
    assert new.read_numbers("copy") == new.read_numbers(topic) == list(range(5))


# Read-only topics


@pytest.mark.slow
def test_read_only_topic_never_changes_the_store(start_tiered, store, group):
    old, new = start_tiered(), start_tiered()
    topic = old.topic(schema=pa.schema({"n": pa.int64()}), config=TIERED)
    old.write_table(topic, pa.table({"n": range(5)}))
    old.cluster.stop()
    before = contents(store)

    new.admin.restore_topic(topic, read_only=True)
    assert new.admin.describe_topic(topic).read_only
    new.admin.alter_topic_config(topic, {"retention.ms": 1})
    new.admin.reset_group_offsets(group, {(topic, 0): 5})
    rejected = [
        lambda: new.write_table(topic, pa.table({"n": [5]})),
        lambda: new.admin.delete_records({(topic, 0): 2}),
        lambda: new.admin.create_partitions(topic, 2),
        lambda: new.admin.alter_topic_schema(topic, add={"more": pa.int64()}),
        lambda: new.admin.alter_topic_config(topic, {"iceberg.enable": True}),
        lambda: new.admin.alter_topic_config(topic, {"remote.storage.enable": False}),
        lambda: new.admin.rebuild_manifests(topic),
    ]
    for change in rejected:
        with pytest.raises(errors.InvalidTopic):
            change()
    new.cluster.stop()
    new.cluster.start()
    assert [message.value["n"] for message in new.read(topic)] == list(range(5))
    assert not problems(new)
    new.admin.delete_topic(topic)
    new.cluster.stop()
    assert contents(store) == before


@pytest.mark.slow
def test_kafka_producer_cannot_write_to_a_read_only_topic(start_tiered):
    old, new = start_tiered(), start_tiered()
    topic = tiered_topic(old)
    new.admin.restore_topic(topic, read_only=True)
    for settings in ({}, {"transactional.id": topic}):
        failures: list[Any] = []
        producer = confluent_kafka.Producer({"bootstrap.servers": new.servers, **settings})
        if settings:
            producer.init_transactions(TIMEOUT)
            producer.begin_transaction()
        producer.produce(topic, b"rejected", on_delivery=lambda error, _, found=failures: found.append(error))
        producer.flush(TIMEOUT)
        assert [error.code() for error in failures] == [confluent_kafka.KafkaError.TOPIC_EXCEPTION]
        if settings:
            producer.abort_transaction(TIMEOUT)
            wait_until(lambda: not new.admin.list_transactions(), TIMEOUT)
    assert new.partition(topic).end_offset == 5  # The marker of the transaction has taken no offset.
    assert [message.offset() for message in read_with_kafka(new, topic, 5)] == list(range(5))


@pytest.mark.slow
def test_read_only_topic_follows_its_owner(start_tiered):
    old, new = start_tiered(), start_tiered(brokers=3)
    topic = old.topic(schema=pa.schema({"n": pa.int64()}), config=TIERED)
    old.write_table(topic, pa.table({"n": [0]}))
    wait_until_only_remote(old, topic)
    new.admin.restore_topic(topic, read_only=True, replication_factor=3)
    consumer = new.consumer(topic, metadata_max_age_ms=200)
    assert take(consumer, 1)[0].value == {"n": 0}

    old.admin.alter_topic_schema(topic, rename={"n": "number"})
    for number in range(1, 12):  # The owner merges these files, and deletes the first manifests.
        old.write_table(topic, pa.table({"number": [number]}), partition=0)
        assert list(take(consumer, 1)[0].value.values()) == [number]
    old.admin.create_partitions(topic, 2)
    old.write_table(topic, pa.table({"number": [12]}), partition=1)
    wait_until(lambda: new.admin.describe_topic(topic).records == 13, TIMEOUT)
    new.cluster.kill_broker(new.leader(topic))
    assert sorted(message.value["number"] for message in new.read(topic)) == list(range(13))

    old.admin.delete_topic(topic)
    wait_until(lambda: "no longer has the topic" in problems(new), TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize("deletion", ["merge", "delete_records"])
def test_read_of_a_deleted_file_moves_on_to_the_newer_manifest(start_tiered, deletion):
    old, new = start_tiered(), start_tiered()
    topic = old.topic(config=TIERED)
    upload_separately(old, topic, files=7, records=1)
    new.admin.restore_topic(topic, read_only=True)
    new.admin.alter_topic_config(topic, {"remote.upload.interval.ms": "1h"})
    new.cluster.stop()
    new.cluster.start()  # The next regular refresh is now an hour away.
    first = data_files(old, topic)[0]
    if deletion == "merge":
        old.fill(topic, 1, start=7)
    else:
        old.admin.delete_records({(topic, 0): 2})
    wait_until(lambda: not first.exists(), TIMEOUT)
    expected = list(range(8) if deletion == "merge" else range(2, 7))
    assert numbers(take(new.consumer(topic), len(expected))) == expected
    assert not problems(new)


# Shutdowns


def copy_in_transactions(env: Env, source: str, target: str, is_done: Any) -> None:
    """Copies the records of a topic exactly once, with a transaction for every few of them."""
    producer = env.producer(transactional_id="copy")
    with env.consumer(source, group_id="copy", enable_auto_commit=False) as consumer:
        while not is_done():
            with producer.transaction(consumer):
                for message in consumer.consume(3, timeout=0.1):
                    producer.produce(target, message.value, partition=message.offset % 2).result(TIMEOUT)


@pytest.mark.slow
def test_shutdown_is_complete_while_producers_and_transactions_are_running(start_tiered, store, tmp_path, caplog):
    old, new = start_tiered(brokers=3), start_tiered()
    source, target = old.topic(config=RARELY_UPLOADED), old.topic(2, config=RARELY_UPLOADED)
    acknowledged, is_done = [], threading.Event()

    def produce() -> None:
        while not is_done.is_set():
            old.fill(source, 1, start=len(acknowledged))
            acknowledged.append(len(acknowledged))

    with ThreadPoolExecutor(2) as pool:
        clients = [pool.submit(produce), pool.submit(copy_in_transactions, old, source, target, is_done.is_set)]
        try:
            wait_until(lambda: (old.admin.describe_topic(target).records or 0) >= 20, TIMEOUT)
            old.cluster.stop(TIMEOUT)
            moved, acknowledged_before = shutil.copytree(store, tmp_path / "moved"), list(acknowledged)
        finally:
            is_done.set()
        old.cluster.start()
        for client in clients:
            client.result()  # The shutdown has only made them wait.
    assert not [record for record in caplog.records if record.name == "rayqueue.cluster" and record.levelno >= 30]

    assert all(new.admin.restore_topic(topic, moved).is_exact for topic in (source, target))
    records = new.read_numbers(source)
    assert records[: len(acknowledged_before)] == acknowledged_before
    results = sorted(new.read_numbers(target))
    assert results and results == records[: len(results)]


@pytest.mark.slow
def test_shutdown_reports_what_it_could_not_upload(start_tiered, caplog):
    old, new = start_tiered(), start_tiered()
    complete, paused, blocked = (tiered_topic(old) for _ in range(3))
    old.admin.alter_topic_config(paused, {"remote.log.copy.disable": True})
    old.fill(paused, 3, start=5)
    producer = open_transaction(old, blocked, "slow")
    old.fill(blocked, 1, start=5)
    old.cluster.stop(timeout_s=0.5)

    warnings = " ".join(record.getMessage() for record in caplog.records if record.name == "rayqueue.cluster")
    assert f"3 offsets of topic {paused}" in warnings and f"2 offsets of topic {blocked}" in warnings
    assert "'slow'" in warnings and complete not in warnings
    assert have_shut_down(new) == {complete: True, paused: False, blocked: False}

    old.cluster.start()
    producer.commit_transaction()
    old.admin.alter_topic_config(paused, {"remote.log.copy.disable": False})
    old.cluster.stop()
    assert set(have_shut_down(new).values()) == {True}


@pytest.mark.slow
def test_shutdown_ends_at_its_timeout_while_the_store_is_down(start_tiered, store, caplog):
    old, new = start_tiered(), start_tiered()
    idle, busy = tiered_topic(old), tiered_topic(old)
    with outage(store):
        old.fill(busy, 5, start=5)
        old.cluster.stop(timeout_s=0.5)
    assert f"5 offsets of topic {busy}" in caplog.text and f"everything of topic {idle}" in caplog.text
    assert have_shut_down(new) == {idle: False, busy: False}


@pytest.mark.slow
def test_shutdown_stores_a_recent_deletion_of_records(start_tiered):
    old, new = start_tiered(), start_tiered()
    topic = old.topic(config=RARELY_UPLOADED)
    old.fill(topic, 10)
    old.admin.delete_records({(topic, 0): 4})
    old.cluster.stop()
    new.admin.restore_topic(topic)
    assert new.read_numbers(topic) == list(range(4, 10))
