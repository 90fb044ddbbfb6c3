"""A missing extra `registry` stops only the work that needs it, harms no record, and is named on every path."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.client.decoding.support import encode_avro, frame, record
from tests.console.support import Api
from tests.installation.support import add_old_version
from tests.server.schema_registry.support import Rest
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env, take

ADVICE = "pip install '.[registry]'"
AVRO = record(n="int")
PROTOBUF = {"schema": 'syntax = "proto3"; message M { int32 n = 1; }', "schemaType": "PROTOBUF"}
CONFIG = {"num.replica.actors": 1, "offsets.topic.num.partitions": 1, "group.initial.rebalance.delay.ms": 0}


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Env]:
    directory = tmp_path_factory.mktemp("cluster")
    with InProcessCluster(directory, config=CONFIG, console=True) as cluster, closing(Env(cluster)) as env:
        yield env


@pytest.fixture
def topic(env: Env, monkeypatch: pytest.MonkeyPatch) -> str:
    """A topic with one Avro record, in a process that lacks the decoder."""
    topic = env.topic()
    schema_id = Rest(env.cluster.schema_registry_url).register(f"{topic}-value", json.dumps(AVRO))
    env.default_producer.produce(topic, frame(schema_id, encode_avro(AVRO, {"n": 1}))).result()
    monkeypatch.setitem(sys.modules, "pyruhvro", None)
    return topic


@pytest.mark.slow
def test_consumer_neither_rescues_nor_skips_the_record(env: Env, topic: str, monkeypatch: pytest.MonkeyPatch) -> None:
    consumer = env.consumer(topic, value_format="registry", on_bad_value="rescue")
    with pytest.raises(errors.MissingDependency):
        consumer.poll(TIMEOUT)
    monkeypatch.undo()
    assert [message.value for message in take(consumer, 1)] == [{"n": 1}]


def test_share_consumer_counts_no_delivery(env: Env, topic: str, monkeypatch: pytest.MonkeyPatch) -> None:
    env.admin.alter_group_config(topic, {"share.auto.offset.reset": "earliest"})
    with rayqueue.ShareConsumer(topic, group_id=topic, value_format="registry", bootstrap_servers=env.servers) as share:
        for _ in range(2):
            with pytest.raises(errors.MissingDependency):
                share.poll(TIMEOUT)
        monkeypatch.undo()
        message = share.poll(TIMEOUT)
        assert (message.value, message.delivery_count) == ({"n": 1}, 1)


def test_command_line_and_console_name_the_extra(env: Env, topic: str) -> None:
    cli = Cli(env.servers)
    assert ADVICE in cli("topic", "consume", topic, "-o", "start", "-e", "--value-format", "registry", status=1).stderr
    assert ADVICE in cli("doctor").stdout
    console = Api(env.cluster.console_url, None)
    assert console.get(f"/api/topics/{topic}/messages/0/0").error == (501, "MissingDependency")
    assert console.get(f"/api/topics/{topic}/messages/0/0", value_format="bytes").status == 200


@pytest.mark.slow
def test_broker_with_an_old_protobuf_serves_stored_schemas_and_reports_the_extra(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with InProcessCluster(tmp_path / "data", config=CONFIG) as cluster:
        schema_id = Rest(cluster.schema_registry_url).register("stored", **PROTOBUF)
    old_version = add_old_version(tmp_path / "packages", "protobuf")
    monkeypatch.syspath_prepend(old_version.parent)
    with InProcessCluster(tmp_path / "data", config=CONFIG) as cluster, closing(Env(cluster)) as env:
        rest = Rest(cluster.schema_registry_url)
        assert rest.get(f"/schemas/ids/{schema_id}")["schemaType"] == "PROTOBUF"
        assert env.admin.get_schema(schema_id).text
        rest.register("avro", json.dumps(AVRO))
        reply = rest.try_register("new", **PROTOBUF)
        assert reply.status == 501 and ADVICE in reply.body["message"]
        assert ADVICE in Cli(env.servers)("doctor", status=1).stdout
        assert [finding for finding in env.admin.describe_health().findings if ADVICE in finding.description]

        shutil.rmtree(old_version)
        assert rest.register("new", **PROTOBUF) == schema_id
        wait_until(lambda: not env.admin.describe_health().findings, TIMEOUT)
