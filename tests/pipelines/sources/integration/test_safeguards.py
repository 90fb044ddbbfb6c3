"""The rules in the parts of a source that the simulation replaces: its stores, its Kafka client and its deployment."""

from __future__ import annotations

import os
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import confluent_kafka
import pyarrow as pa
import pytest

from rayqueue.errors import ConfigError
from rayqueue.pipelines.sources import deployment
from rayqueue.pipelines.sources.files import stores
from rayqueue.pipelines.sources.files.stores import BucketFiles, DirectoryFiles, FileChanged, ListedFile
from rayqueue.pipelines.sources.formats import UnfitRows
from rayqueue.pipelines.sources.kafka import topic
from rayqueue.pipelines.sources.kafka.deployment import prepare_source
from rayqueue.pipelines.sources.kafka.values import RecordConverter
from tests.pipelines.sources.integration.support import kafka_source, source_spec
from tests.support.env import TIMEOUT, Env, unique_name

# Upgrades


# Stores


@pytest.mark.parametrize("content", [b"", b"1"])
def test_file_that_grows_within_one_tick_of_the_clock_has_changed(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "a"
    path.write_bytes(content)
    os.utime(path, (0, 0))
    store = DirectoryFiles(str(tmp_path))
    (listed,) = store.list_files(bool)
    assert listed.settle_s > 0  # A copy can keep the old time of its original.
    path.write_bytes(b"12")
    os.utime(path, (0, 0))
    with pytest.raises(FileChanged):
        store.open(listed)


def test_object_is_read_only_in_its_listed_version(monkeypatch: pytest.MonkeyPatch) -> None:
    server = Mock()  # It ignores If-Match.
    server.get.return_value = SimpleNamespace(meta={"e_tag": '"1"'}, bytes=lambda: b"x")
    monkeypatch.setattr(stores, "open_cloud_store", lambda *_: server)
    with closing(BucketFiles("s3://bucket")) as store:
        assert store.open(ListedFile("a", "1", 1), upcoming=[ListedFile("b", "1", 1)]).read() == b"x"
        with pytest.raises(FileChanged):
            store.open(ListedFile("b", "2", 1))


# Kafka


def test_leader_epoch_reaches_the_entry_and_returns_in_a_seek(monkeypatch: pytest.MonkeyPatch) -> None:
    consumer = Mock()
    monkeypatch.setattr(topic, "AdminClient", Mock())
    monkeypatch.setattr(confluent_kafka, "Consumer", lambda _: consumer)
    position = topic.position_after(pa.table({"offset": [3, 4], "leader_epoch": [6, 7]}))
    topic.KafkaTopic("topic", {}).assign(0, position)
    (start,) = consumer.seek.call_args.args
    assert (start.offset, start.leader_epoch) == (5, 7)


def test_record_that_cannot_be_copied_unchanged_does_not_fit() -> None:
    target = Mock(convert=lambda raw, parse, _: [parse(raw, None)])
    records = pa.Table.from_pylist([{"timestamp": 0, "is_damaged": True}], topic.RECORDS_SCHEMA)
    with pytest.raises(UnfitRows):
        list(RecordConverter("topic", {}, {}).convert(records, target, "place"))


def test_latest_starts_before_an_open_transaction(env: Env) -> None:
    name = env.topic()
    env.fill(name, 2)
    producer = env.producer(transactional_id=unique_name("writer"))
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(name, b"").result(TIMEOUT)
    source = kafka_source(env, name, has_letters=False, config={"auto.offset.reset": "latest"})
    producer.abort_transaction()
    assert source.spec.source_options["start_offsets"] == [2]


# Deployments


def test_later_deployment_keeps_the_shards_and_the_identity_of_the_ledger(env: Env) -> None:
    spec = source_spec(env, print, None, False)
    first = deployment.prepare_ledger(spec, "input", {"origin": "input"})
    env.admin.create_partitions(spec.source, deployment.MIN_SHARDS + 1, force=True)
    second = deployment.prepare_ledger(replace(spec, max_workers=20), "input", {"origin": "input"})
    assert second.source_options == first.source_options
    with pytest.raises(ConfigError):
        deployment.prepare_ledger(spec, "other", {"origin": "other"})


def test_ledger_that_retention_can_shorten_is_rejected(env: Env) -> None:
    spec = source_spec(env, print, None, False)
    env.admin.create_topic(spec.source, config={"cleanup.policy": "compact,delete"})
    with pytest.raises(ConfigError, match=spec.source):
        deployment.find_target(spec, "input")


def test_restored_target_without_a_ledger_is_rejected(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    spec = source_spec(env, print, "rows", False)
    monkeypatch.setattr(deployment, "check_writable", Mock())
    monkeypatch.setattr(deployment, "_find_topic", lambda _, name: Mock(is_restored=True) if name == "rows" else None)
    with pytest.raises(ConfigError, match=spec.source):
        deployment.find_target(spec, "input")


def test_later_deployment_keeps_the_id_of_a_topic_that_was_created_again(env: Env) -> None:
    name = env.topic()
    first = kafka_source(env, name, has_letters=False)
    env.admin.delete_topic(name)
    env.admin.create_topic(name)
    second = prepare_source(first.spec, name, first.spec.source_options["kafka_config"], False, "error")
    assert second.source_options["topic_id"] == first.spec.source_options["topic_id"] != ""
