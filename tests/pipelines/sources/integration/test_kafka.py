"""The source of `ingest_kafka`, with workers on threads. A rayqueue cluster takes the place of Kafka."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import closing
from decimal import Decimal
from uuid import uuid4

import confluent_kafka.admin
import pyarrow as pa
import pytest
from click.testing import CliRunner

from rayqueue import TopicPartition
from rayqueue.cli import ingest as ingest_cli
from rayqueue.common.protocol.stages import StageReport, UpdateStageRequest
from rayqueue.common.util.clock import wall_ms
from rayqueue.errors import ConfigError, SchemaRegistryUnavailable, StageFailed
from rayqueue.pipelines.sources.kafka import source as kafka, state, topic as kafka_topic
from rayqueue.pipelines.sources.kafka.deployment import prepare_source
from rayqueue.pipelines.stages.control.cluster_client import SourcePoll
from rayqueue.testing import InProcessCluster
from tests.client.decoding.external_registry import ExternalRegistry
from tests.client.decoding.support import encode_avro, frame, record
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.pipelines.sources.integration.support import LocalSource, kafka_source
from tests.support.certificates import tls_config
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env, numbers, unique_name
from tests.support.stored_stage import update_stage

HEADERS = [("trace", b"1"), ("trace", None), ("empty", b"")]
NOW_MS = wall_ms()


@pytest.fixture(autouse=True)
def short_delays(monkeypatch):
    monkeypatch.setattr(kafka, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(kafka, "RETRY_DELAY_S", 0.05)
    monkeypatch.setattr(kafka, "RESEND_CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(kafka_topic, "FAILOVER_TIMEOUT_S", 0.2)
    monkeypatch.setattr("rayqueue.pipelines.stages.worker.threads.MAX_WAIT_S", 0.02)


@pytest.fixture
def registry():
    with closing(ExternalRegistry()) as started:
        yield started


def write(env, topic, *values, **options):
    for value in values:
        value = json.dumps(value).encode() if isinstance(value, dict) else value
        env.default_producer.produce(topic, value, **options).result(TIMEOUT)


def records_of(env, topic):
    """Returns the committed records in the order of their partitions and offsets."""
    messages = sorted(env.read(topic), key=lambda message: (message.partition, message.offset))
    return [(one.partition, one.key, one.value, one.headers or [], one.timestamp) for one in messages]


def setting(env, topic, name):
    return env.admin.describe_topic_config(topic)[name].value


def resend(source):
    source.env.admin.resend_dead_letters(source.name)
    source.wait_until(lambda: not source.describe().is_resending, "the resent letters")


# Copying


def test_copy_keeps_partitions_keys_headers_timestamps_and_tombstones(env, capfd):
    topic = env.topic(10, config={"cleanup.policy": "compact", "retention.ms": -1, "max.message.bytes": 2 << 20})
    for partition in (0, 1, 9):
        write(env, topic, b"a", b"", None, key=b"same", partition=partition, headers=HEADERS, timestamp=1000)
    write(env, topic, bytes(3 << 19), key=b"", partition=2)
    source = kafka_source(env, topic)
    stage = source.run_once()
    assert records_of(env, source.target) == records_of(env, topic)
    assert (stage.kind, stage.source, stage.records_out) == ("kafka", f"kafka://{env.servers}/{topic}", 10)
    assert len(env.admin.describe_topic(source.target).partitions) == 10
    assert setting(env, source.target, "cleanup.policy") == "compact"
    assert setting(env, source.target, "retention.ms") == "-1"
    assert "rayqueue-source" not in [group.group for group in env.admin.list_groups()]
    assert capfd.readouterr().err == ""


def test_restart_continues_after_the_committed_records(env):
    topic = env.topic()
    env.fill(topic, 3)
    source = kafka_source(env, topic)
    source.run_once()
    env.fill(topic, 3, start=3)
    assert source.run_once().records_in == 6
    assert env.read_numbers(source.target) == list(range(6))


@pytest.mark.slow
def test_workers_that_come_and_go_copy_each_record_once(env):
    topic = env.topic(12)
    source = kafka_source(env, topic)

    def fill(start):
        for partition in range(12):
            env.fill(topic, 200, partition, start)

    with source.running(0) as first:
        fill(0)
        with source.running(1) as second:
            fill(200)
            source.wait_until(lambda: first.report().partitions == second.report().partitions == 4, "a rebalance")
            fill(400)
        fill(600)
        source.catch_up()
    assert records_of(env, source.target) == records_of(env, topic)


def test_latest_applies_only_to_the_first_deployment_and_its_partitions(env):
    topic = env.topic()
    env.fill(topic, 3)
    source = kafka_source(env, topic, config={"auto.offset.reset": "latest"})
    env.fill(topic, 1, start=3)
    env.admin.create_partitions(topic, 2)
    env.fill(topic, 1, partition=1, start=4)
    config = source.spec.source_options["kafka_config"]
    LocalSource(env, prepare_source(source.spec, topic, config, False, "error")).run_once()
    assert sorted(env.read_numbers(source.target)) == [3, 4]


def test_partitions_that_are_added_to_the_ledger_repeat_no_record(env):
    topic = env.topic(10)
    env.fill(topic, 3, partition=8)
    source = kafka_source(env, topic)
    env.admin.create_partitions(source.spec.source, 10, force=True)
    assert source.run_once().records_out == 3


def test_target_grows_while_the_source_runs(env):
    topic = env.topic()
    env.fill(topic, 1)
    source = kafka_source(env, topic)
    with source.running():
        source.catch_up()
        env.admin.create_partitions(topic, 11)
        env.fill(topic, 2, partition=9)
        source.catch_up()
    assert records_of(env, source.target) == records_of(env, topic)
    assert len(env.admin.describe_topic(source.target).partitions) == 11


def test_position_passes_aborted_records_and_waits_for_an_open_transaction(env, monkeypatch):
    monkeypatch.setattr(state, "AWAITED_TRANSACTION_S", 0.0)
    topic = env.topic()
    producer = env.producer(transactional_id=unique_name("writer"))
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(topic, b"0").result(TIMEOUT)
    env.fill(topic, 1, start=1)
    source = kafka_source(env, topic)
    with source.running() as worker, closing(SourcePoll(source.spec.connection)) as poll:
        poll.request(source.describe())
        source.wait_until(lambda: "open transaction" in worker.report().problem, "the report")
        source.wait_until(lambda: source.describe().lag == 2, "the lag")
        assert not poll.is_served()
        producer.abort_transaction()
        source.wait_until(lambda: source.describe().lag == 0 and not worker.report().problem, "the end of the lag")
        source.wait_until(poll.is_served, "the poll")
    assert env.read_numbers(source.target) == [1]


# Positions that the log lacks


def test_retention_stops_the_source_until_it_may_skip(env, caplog):
    topic = env.topic()
    env.fill(topic, 2)
    source = kafka_source(env, topic)
    source.run_once()
    env.fill(topic, 4, start=2)
    env.admin.delete_records([TopicPartition(topic, 0, 4)])
    assert "on_missing='earliest'" in source.run_until_failure()
    source.with_options(on_missing="earliest").run_once()
    assert env.read_numbers(source.target) == [0, 1, 4, 5]
    assert "offsets 2 to 3" in caplog.text


def test_position_beyond_the_end_stops_the_source(env):
    topic = env.topic()
    env.fill(topic, 2)
    source = kafka_source(env, topic).with_options(start_offsets=[5], on_missing="earliest")
    with pytest.raises(StageFailed, match="truncated"), source.running():
        source.wait_until(lambda: False, "the failure")


@pytest.mark.parametrize("is_running", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_topic_that_was_created_again_is_not_copied(env, monkeypatch, is_running):
    monkeypatch.setattr(kafka, "POLL_INTERVAL_S", 3600.0)  # Only the check after a fetch can notice it.
    topic = env.topic()
    env.fill(topic, 2)
    source = kafka_source(env, topic)

    def create_again():
        env.admin.delete_topic(topic)
        env.admin.create_topic(topic)
        env.producer().produce_batch(topic, pa.table({"value": [b"9"] * 5})).result(TIMEOUT)

    def run():
        if not is_running:
            source.run_once()
            create_again()
        with source.running():
            if is_running:
                source.catch_up()
                create_again()
            source.wait_until(lambda: False, "the failure")

    with pytest.raises(StageFailed, match="created again") as failure:
        run()
    assert env.read_numbers(source.target) == [0, 1]

    report = UpdateStageRequest(source.name, deployment_id=source.spec.deployment_id, report=StageReport("failed"))
    update_stage(source.spec.connection, report)
    Cli(env.servers).follow(failure.value, "delete")
    assert kafka_source(env, topic, source.target, name=source.name).run_once().records_out == 5


@pytest.mark.slow
def test_outage_is_reported_and_outlasted(env, tmp_path):
    with InProcessCluster(tmp_path) as cluster, closing(Env(cluster)) as other:
        topic = other.topic()
        other.fill(topic, 2)
        source = kafka_source(env, topic, config={"bootstrap.servers": other.servers})
        with source.running() as worker:
            source.catch_up()
            cluster.stop_broker(0)
            source.wait_until(lambda: worker.report().problem and source.describe().lag is None, "the report")
        with source.running() as worker:
            source.wait_until(lambda: worker.report().problem, "the report of a worker that starts in the outage")
            cluster.start_broker(0)
            other.fill(topic, 2, start=2)
            assert source.catch_up().lag == 0
            source.wait_until(lambda: not worker.report().problem, "the end of the report")
    assert env.read_numbers(source.target) == [0, 1, 2, 3]


@pytest.mark.slow
def test_source_follows_a_new_leader(env, tmp_path):
    with InProcessCluster(tmp_path, brokers=3) as cluster, closing(Env(cluster)) as other:
        topic = other.topic()
        other.fill(topic, 2)
        source = kafka_source(env, topic, config={"bootstrap.servers": other.servers})
        with source.running():
            source.catch_up()
            other.move_leader(topic, other.followers(topic)[0])
            other.fill(topic, 2, start=2)
            source.catch_up()
            cluster.stop_broker(other.leader(topic))
            other.fill(topic, 2, start=4)
            source.catch_up()
    assert env.read_numbers(source.target) == list(range(6))


# Records that do not fit


@pytest.mark.slow
def test_unfit_records_are_dead_letters_and_are_resent_once(env):
    topic = env.topic(2, config={"message.timestamp.after.max.ms": 10**12})
    target = env.topic(config={"max.message.bytes": 1000})
    write(env, topic, b"0", b"1".ljust(2000, b"."), b"2", key=b"k", headers=HEADERS, partition=1, timestamp=NOW_MS)
    write(env, topic, b"3", partition=1, timestamp=NOW_MS + 10**10)
    source = kafka_source(env, topic, target)
    with source.running():
        source.catch_up()
        places = [(one.source_topic, one.source_partition, one.source_offset) for one in source.letters()]
        assert places == [(topic, 1, 1), (topic, 1, 3)]
        env.admin.alter_topic_config(target, {"max.message.bytes": 10_000})
        resend(source)
    stage = source.run_once()
    original = records_of(env, topic)
    assert records_of(env, target) == [original[0], original[2], original[1]]
    assert (stage.records_in, stage.records_out, stage.dead_letters, stage.resent) == (4, 3, 3, 2)
    assert [letter.source_offset for letter in source.letters()] == [3]


@pytest.mark.slow
def test_letters_are_not_repeated_if_the_worker_ends_before_it_has_updated_the_entry(env, monkeypatch):
    topic = env.topic()
    target = env.topic(config={"max.message.bytes": 1000})
    env.fill(topic, 1, size=2000)
    source = kafka_source(env, topic, target)
    source.run_once()
    env.admin.alter_topic_config(target, {"max.message.bytes": 10_000})
    env.admin.resend_dead_letters(source.name)
    with monkeypatch.context() as patch:
        patch.setattr(state.KafkaSourceState, "on_request", lambda *_: None)
        with source.running():
            source.wait_until(lambda: source.describe().resent == 1, "the commit")
    assert source.describe().is_resending
    with source.running():
        source.wait_until(lambda: not source.describe().is_resending, "the update of the entry")
    assert env.read_numbers(target) == [0]


def test_source_without_letters_stops_at_the_record(env):
    topic = env.topic()
    write(env, topic, {"n": 0}, b"broken", {"n": 2})
    source = kafka_source(env, topic, has_letters=False, value_format="json")
    assert "offset 1 in partition 0" in source.run_until_failure()
    assert source.column() == [0]


def test_records_after_a_batch_that_librdkafka_skips_are_not_collected():
    def message(offset, error=None):
        return confluent_kafka.Message("t", 0, offset, value=b"", error=error, timestamp=(0, -1))

    collector = kafka_topic._Collector()
    collector.add([message(0), message(1, confluent_kafka.KafkaError(confluent_kafka.KafkaError._BAD_MSG)), message(2)])
    collector.add([message(3)])
    records = collector.to_table()
    assert records["offset"].to_pylist() == [0]
    assert records["timestamp"][0].value >= NOW_MS
    assert collector.failure is not None


# Typed targets


@pytest.mark.slow
def test_json_fields_may_have_the_names_of_metadata(env):
    topic = env.topic()
    row = {"key": "field", "timestamp": 5, "offset": 7}
    write(env, topic, row, None, key=b"k", headers=HEADERS, timestamp=NOW_MS)
    source = kafka_source(env, topic, value_format="json")
    source.run_once()
    assert records_of(env, source.target) == [(0, b"k", row, HEADERS, NOW_MS), (0, b"k", None, HEADERS, NOW_MS)]


@pytest.mark.slow
def test_json_follows_the_schema_of_the_target_and_adds_columns_on_request(env):
    topic = env.topic()
    target = env.topic(schema=pa.schema([("n", pa.int32())]))
    write(env, topic, {"n": "bad"}, {"n": 1})
    source = kafka_source(env, topic, target, value_format="json")
    source.run_once()
    write(env, topic, {"n": 2, "city": "Oslo"})
    source.run_once()
    assert "'city'" in source.letters()[-1].error
    env.admin.resend_dead_letters(source.name)
    source = source.with_options(add_columns=True)
    with source.running():
        source.wait_until(lambda: not source.describe().is_resending, "the resent letters")
    assert source.rows() == [{"n": 1, "city": None}, {"n": 2, "city": "Oslo"}]
    assert [letter.value for letter in source.letters()] == [b'{"n": "bad"}']


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"value_schema": pa.schema({"n": pa.int64(), "city": pa.string()})}])
def test_columns_selects_fields(env, settings):
    topic = env.topic()
    write(env, topic, {"n": 1, "city": "Oslo"})
    source = kafka_source(env, topic, columns=("n",), add_columns=True, value_format="json", **settings)
    source.run_once()
    assert source.rows() == [{"n": 1}]


@pytest.mark.slow
def test_value_schema_selects_the_fields_of_an_empty_topic(env):
    topic = env.topic()
    with pytest.raises(ConfigError, match="value_schema"):
        kafka_source(env, topic, value_format="json")
    source = kafka_source(env, topic, value_format="json", value_schema=pa.schema([("n", pa.int16())]))
    write(env, topic, {"n": 1, "other": 2})
    source.run_once()
    assert source.rows() == [{"n": 1}]


@pytest.mark.slow
def test_avro_values_equal_those_that_a_consumer_decodes(env, registry):
    topic = env.topic()
    schema = record(
        time={"type": "long", "logicalType": "timestamp-millis"},
        price={"type": "bytes", "logicalType": "decimal", "precision": 6, "scale": 2},
        id={"type": "string", "logicalType": "uuid"},
        color={"type": "enum", "name": "Color", "symbols": ["red", "blue"]},
        either=["null", "int", "string"],
        tags={"type": "map", "values": {"type": "array", "items": record("Tag", name="string")}},
    )
    row = {
        "time": 5,
        "price": Decimal("1.50"),
        "id": uuid4(),
        "color": "blue",
        "either": 1,
        "tags": {"a": [{"name": "b"}]},
    }
    write(env, topic, frame(registry.register(f"{topic}-value", schema), encode_avro(schema, row)), None)
    settings = {"value_format": "registry", "schema_registry_url": registry.url}
    source = kafka_source(env, topic, has_letters=False, **settings)
    source.run_once()
    assert source.rows() == [message.value for message in env.read(topic, **settings)]


@pytest.mark.slow
def test_avro_outlasts_an_outage_of_the_registry_and_a_new_version(env, registry):
    topic = env.topic()
    first = record(n="int", key="string")
    second = record(n="int", key="string", city=(["null", "string"], {"default": None}))
    first_id = registry.register(f"{topic}-value", first)
    settings = {"value_format": "registry", "schema_registry_url": registry.url, "request_timeout_ms": 500}
    source = kafka_source(env, topic, add_columns=True, **settings)
    write(env, topic, frame(first_id, encode_avro(first, {"n": 1, "key": "a"})), b"plain", None, key=b"k")
    with source.running() as worker:
        source.catch_up()
        registry.failure = 503
        second_id = registry.register(f"{topic}-value", second)
        write(env, topic, frame(second_id, encode_avro(second, {"n": 2, "key": "b", "city": "Oslo"})), key=b"k")
        source.wait_until(lambda: "registry" in worker.report().problem, "the report")
        registry.failure = None
        source.catch_up()
    assert source.rows() == [{"n": 1, "key": "a", "city": None}, None, {"n": 2, "key": "b", "city": "Oslo"}]
    assert {message.key for message in env.read(source.target)} == {b"k"}
    assert [letter.value for letter in source.letters()] == [b"plain"]
    registry.failure = 503
    with pytest.raises(SchemaRegistryUnavailable):
        kafka_source(env, topic, **settings)


# Deployment


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ({"config": {"isolation.level": "read_uncommitted"}}, "isolation.level"),
        ({"config": {"enable.auto.commit": True}}, "enable.auto.commit"),
        ({"config": {"topic.auto.offset.reset": "earliest"}}, "auto.offset.reset"),
        ({"config": {"auto.offset.reset": "none"}}, "auto.offset.reset"),
        ({"config": {"no.such.setting": 1}}, "no.such.setting"),
        ({"config": {"bootstrap.servers": ""}}, "bootstrap.servers"),
        ({"config": {"bootstrap.servers": "me:secret@host"}}, "credentials"),
        pytest.param({"config": {"bootstrap.servers": "127.0.0.1:1"}}, "refused", marks=pytest.mark.slow),
        ({"value_format": "registry"}, "schema_registry_url"),
        ({"auto_offset_reset": "latest"}, "kafka_config"),
    ],
)
def test_invalid_argument_is_named(env, arguments, named):
    with pytest.raises(ConfigError, match=named):
        kafka_source(env, "absent", has_letters=False, **arguments)


def test_unsuitable_topics_are_rejected(env):
    topic = env.topic()
    schema = pa.schema([("n", pa.int64())])
    for name, target, settings, named in [
        ("absent", None, {}, "Unknown topic"),
        (topic, topic, {}, "another target"),
        (topic, env.topic(schema=schema), {}, "is typed"),
        (topic, env.topic(), {"value_format": "json"}, "is untyped"),
        (topic, env.topic(schema=schema, key_column="n"), {"value_format": "json"}, "key column"),
    ]:
        with pytest.raises(ConfigError, match=named):
            kafka_source(env, name, target, has_letters=False, **settings)


@pytest.mark.slow
def test_shorter_retention_of_the_target_is_a_warning(env, caplog):
    week = {"retention.ms": "7d"}
    kafka_source(env, env.topic(config=week), env.topic(config=week), has_letters=False)
    assert "retention.ms" not in caplog.text
    kafka_source(env, env.topic(), env.topic(config=week), has_letters=False)
    assert "retention.ms=-1" in caplog.text


@pytest.mark.parametrize(("own", "expected"), [({}, "-1"), ({"retention.ms": 3_600_000}, "3600000")])
def test_new_target_gets_only_a_retention_that_the_kafka_topic_sets(start_cluster, own, expected):
    env = start_cluster(config={"retention.ms": "7d"})
    kafka_source(env, env.topic(config=own), "copy", has_letters=False)
    assert env.admin.describe_topic("copy").configs["retention.ms"] == expected


def test_servers_may_change_but_the_topic_may_not(env):
    topic = env.topic()
    source = kafka_source(env, topic)
    config = {"bootstrap.servers": ",".join([f"PLAINTEXT://{env.servers}"] * 100)}
    origin = prepare_source(source.spec, topic, config, False, "error").source_options["origin"]
    assert origin.startswith(f"kafka://{env.servers},")
    assert len(origin) < 250
    with pytest.raises(ConfigError, match="another name"):
        prepare_source(source.spec, env.topic(), config, False, "error")


@pytest.mark.slow
def test_sasl_and_tls_need_only_the_permission_to_read(env, tmp_path, caplog, capfd):
    tls = tls_config(tmp_path)
    authority = {"ssl.ca.location": tls["ssl.ca.location"]}
    with (
        InProcessCluster(tmp_path / "cluster", config={**tls, "token": TOKEN}) as cluster,
        closing(SecureEnv(cluster, security_protocol="SSL", ssl_ca_location=tls["ssl.ca.location"])) as other,
    ):
        topic = other.topic(3)
        user = other.user(f"describe topic {topic}")
        untrusting = {
            "bootstrap.servers": cluster.bootstrap_servers,
            "security.protocol": "SASL_SSL",
            "sasl.mechanism": "SCRAM-SHA-512",
            "sasl.username": user,
            "sasl.password": PASSWORD,
        }
        config = untrusting | authority
        for wrong, reason in [
            (untrusting, "certificate verify failed"),
            (config | {"sasl.password": PASSWORD + "x"}, "SASL authentication"),
            (config, "authorization failed"),
        ]:
            with pytest.raises(ConfigError, match=reason) as raised:
                kafka_source(env, topic, config=wrong)
            assert PASSWORD not in str(raised.value)
        other.allow(user, f"read topic {topic}")
        source = kafka_source(env, topic, config=config)
        stage = source.run_once()
    assert numbers(env.read(source.target)) == [0, 1, 2]
    ledger = [message.value.decode() for message in env.read(stage.ledger)]
    assert PASSWORD not in repr([stage, source.spec, state.KafkaOptions(**source.spec.source_options), ledger])
    assert PASSWORD not in caplog.text
    assert capfd.readouterr().err == ""


@pytest.mark.parametrize(
    ("name", "reported", "expected", "warns"),
    [
        ("delete.retention.ms", "-1", str(2**63 - 1), False),  # This is Redpanda's default.
        ("delete.retention.ms", "5000", "5000", False),
        ("delete.retention.ms", None, str(2**63 - 1), False),
        ("cleanup.policy", "none", "", False),
        ("cleanup.policy", "archive", "", True),
        ("retention.ms", "-2", "-1", False),
        ("retention.ms", str(2**64 - 1), "-1", True),
        ("retention.ms", "infinite", "-1", True),
        ("max.message.bytes", "-1", str(64 << 20), False),
    ],
)
@pytest.mark.slow
def test_target_gets_a_valid_form_of_each_setting(env, monkeypatch, caplog, name, reported, expected, warns):
    describe_configs = confluent_kafka.admin.AdminClient.describe_configs

    def describe_as_another_broker(*arguments, **options):
        futures = describe_configs(*arguments, **options)
        for future in futures.values():
            future.result()[name].value = reported
        return futures

    monkeypatch.setattr(confluent_kafka.admin.AdminClient, "describe_configs", describe_as_another_broker)
    topic = env.topic(config={"retention.ms": "7d"})
    source = kafka_source(env, topic, has_letters=False)
    assert setting(env, source.target, name) == expected
    assert ("does not support" in caplog.text) == warns
    kafka_source(env, topic, target=source.target, has_letters=False)  # An existing target is only compared.


def test_target_keeps_everything_if_the_settings_cannot_be_read(env, monkeypatch, caplog):
    def deny(_):
        raise kafka_topic.KafkaFailed("Topic authorization failed")

    monkeypatch.setattr(kafka_topic.KafkaTopic, "settings", deny)
    source = kafka_source(env, env.topic(), has_letters=False)
    assert setting(env, source.target, "retention.ms") == "-1"
    assert "authorization failed" in caplog.text


@pytest.mark.slow
def test_missing_extra_fails_the_call_but_not_the_import():
    program = (
        "import sys; sys.modules['confluent_kafka'] = None; from rayqueue import ingest_kafka; print('imported'); "
        "ingest_kafka('a', 'b', kafka_config={})"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert result.stdout == "imported\n"
    assert "MissingDependency: ingest_kafka needs the extra 'kafka'" in result.stderr


def test_command_reads_a_file_of_settings(tmp_path, monkeypatch):
    calls = []
    monkeypatch.setattr(ingest_cli, "_deploy", lambda _, *names, **arguments: calls.append((names, arguments)))
    file = tmp_path / "kafka.properties"
    file.write_text(
        "# Kafka\nbootstrap.servers = a:1\n\nsasl.password=x=y\nclient.id=a\nschema.registry.url=http://r\n"
    )
    command = ["in", "out", "--kafka-config", str(file), "-X", "client.id=b", "--value-format", "registry"]
    assert CliRunner().invoke(ingest_cli.kafka, command).exit_code == 0
    [(names, arguments)] = calls
    assert names == ("ingest_kafka", "in", "out")
    assert arguments["kafka_config"] == {"bootstrap.servers": "a:1", "sasl.password": "x=y", "client.id": "b"}
    assert arguments["schema.registry.url"] == "http://r"
    file.write_text("secret\n")
    result = CliRunner().invoke(ingest_cli.kafka, command)
    assert result.exit_code == 2
    assert "secret" not in result.output
