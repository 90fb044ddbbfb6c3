"""Parsing of client, topic and broker settings."""

from __future__ import annotations

import pickle
from datetime import timedelta
from typing import Any

import pytest
from pydantic import BaseModel

from rayqueue.common.config import AdminConfig, BrokerConfig, ConsumerConfig, ProducerConfig, TopicConfig
from rayqueue.common.config.settings import INT32_MAX, merge
from rayqueue.errors import ConfigError


def test_dots_and_underscores_are_equivalent() -> None:
    assert ProducerConfig.parse({"linger.ms": 5}) == ProducerConfig.parse({"linger_ms": 5})
    assert TopicConfig.parse({"retention_ms": "7"}).retention_ms == 7


@pytest.mark.parametrize(
    ("parse", "key", "near"),
    [
        (ProducerConfig.parse, "linger", "linger.ms"),
        (ProducerConfig.parse, "batchsize", "batch.size"),
        (ConsumerConfig.parse, "auto_offset", "auto.offset.reset"),
        (TopicConfig.parse, "retention.time.ms", "retention.ms"),
        (BrokerConfig.parse, "num.partition", "num.partitions"),
    ],
)
def test_unknown_name_suggests_a_similar_one(parse: Any, key: str, near: str) -> None:
    with pytest.raises(ConfigError, match=near.replace(".", r"\.")):
        parse({key: 1})


@pytest.mark.parametrize(
    ("parse", "given"),
    [
        (ProducerConfig.parse, {"acks": 2}),
        (ProducerConfig.parse, {"acks": True}),
        (ProducerConfig.parse, {"linger.ms": -1}),
        (ProducerConfig.parse, {"linger.ms": "soon"}),
        (ProducerConfig.parse, {"compression.type": "snappy"}),
        (ProducerConfig.parse, {"partitioner": "random"}),
        (ProducerConfig.parse, {"enable.idempotence": "yes"}),
        (ConsumerConfig.parse, {"auto.offset.reset": "oldest"}),
        (ConsumerConfig.parse, {"enable.partition.eof": True}),
        (ProducerConfig.parse, {"transactional.id": "a", "acks": 1}),
        (ProducerConfig.parse, {5: 5}),
        (TopicConfig.parse, {"segment.bytes": 2**31}),
        (AdminConfig.parse, {"security.protocol": "KERBEROS"}),
        (AdminConfig.parse, {"bootstrap.servers": "a:1", "ssl.ca.location": "ca.pem"}),
        (AdminConfig.parse, {"security.protocol": "SSL", "ssl.key.location": "key.pem"}),
        (ConsumerConfig.parse, {"max.poll.records": 0}),
        (TopicConfig.parse, {"segment.bytes": 1023}),
        (TopicConfig.parse, {"retention.ms": 1.5}),
        (TopicConfig.parse, {"retention.records": "many"}),
        (BrokerConfig.parse, {"port": 65536}),
        (BrokerConfig.parse, {"listen.host": 7}),
        (ConsumerConfig.parse, {"client.id": "\udcff"}),
        (ConsumerConfig.parse, {"group.id": "\udcff"}),
        (BrokerConfig.parse, 3),
    ],
)
def test_invalid_setting_is_rejected(parse: Any, given: Any) -> None:
    with pytest.raises(ConfigError):
        parse(given)


@pytest.mark.parametrize(
    ("policy", "compacted", "deleted"),
    [
        ("delete", False, True),
        ("compact", True, False),
        ("compact,delete", True, True),
        ("delete, compact", True, True),
    ],
)
def test_cleanup_policies(policy: str, compacted: bool, deleted: bool) -> None:
    config = TopicConfig.parse({"cleanup.policy": policy})
    assert (config.compacted, config.deleted) == (compacted, deleted)


@pytest.mark.parametrize("policy", ["compacted", "compact;delete", "delete,", 1, None])
def test_invalid_cleanup_policy_is_rejected(policy: object) -> None:
    with pytest.raises(ConfigError):
        TopicConfig.parse({"cleanup.policy": policy})


def test_min_compaction_lag_cannot_exceed_max() -> None:
    with pytest.raises(ConfigError):
        TopicConfig.parse({"min.compaction.lag.ms": 2, "max.compaction.lag.ms": 1})


def test_idempotence_is_the_default_unless_another_setting_rules_it_out() -> None:
    assert ProducerConfig.parse({}).enable_idempotence
    assert not ProducerConfig.parse({"acks": 1}).enable_idempotence
    assert not ProducerConfig.parse({"max.in.flight": 6}).enable_idempotence
    for clash in ({"acks": 0}, {"acks": "1"}, {"retries": 0}, {"max.in.flight": 6}):
        with pytest.raises(ConfigError):
            ProducerConfig.parse({"enable.idempotence": True, **clash})


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("earliest", "earliest"),
        ("by_duration:PT1H", "by_duration:3600000"),
        ("by_duration:P1DT2H3M4.5S", "by_duration:93784500"),
        ("by_duration:p2d", "by_duration:172800000"),
        ("by_duration:250", "by_duration:250"),
        (timedelta(minutes=1), "by_duration:60000"),
    ],
)
def test_offset_reset_policies(given: Any, expected: str) -> None:
    assert ConsumerConfig.parse({"auto.offset.reset": given}).auto_offset_reset == expected


@pytest.mark.parametrize("given", ["by_duration", "by_duration:", "by_duration:P", "by_duration:PT", "by_time:PT1H", 5])
def test_invalid_offset_reset_is_rejected(given: Any) -> None:
    with pytest.raises(ConfigError):
        ConsumerConfig.parse({"auto.offset.reset": given})
    with pytest.raises(ConfigError):
        ConsumerConfig.parse({"auto.offset.reset": timedelta(seconds=-1)})


def test_group_settings_require_a_group() -> None:
    grouped = {"group.id": "g", "session.timeout.ms": 6_000}
    assert ConsumerConfig.parse(grouped).heartbeat_interval_ms == 2_000
    assert ConsumerConfig.parse({"enable_auto_commit": False}).group_id is None
    for setting in ConsumerConfig.settings().values():
        if setting.name in ("max.poll.interval.ms", "auto.commit.interval.ms", "partition.assignment"):
            with pytest.raises(ConfigError, match=r"group\.id"):
                ConsumerConfig.parse({setting.attribute: setting.default})


def test_partition_by_requires_a_hashing_partitioner() -> None:
    assert TopicConfig.parse({"partition.by": "carrier"}).partition_by == "carrier"
    with pytest.raises(ConfigError, match=r"partition\.by"):
        TopicConfig.parse({"partition.by": "carrier", "partitioner": "sticky"})


def test_broker_config_accepts_topic_defaults_and_pydantic_models() -> None:
    class Settings(BaseModel):
        retention_ms: int = 5
        num_partitions: int = 3
        segment_bytes: int = 1 << 20

    config = BrokerConfig.parse(Settings(retention_ms=9, num_partitions=4))
    assert (config.num_partitions, config.topic_defaults) == (4, {"retention.ms": "9"})
    with pytest.raises(ConfigError):
        BrokerConfig.parse({"retention.ms": "long"})


def test_dict_and_keywords_are_merged() -> None:
    assert merge({"linger.ms": 5}, {"acks": 1}) == {"linger.ms": 5, "acks": 1}
    assert ProducerConfig.parse(merge({"linger.ms": 5}, {"linger_ms": "5ms"})).linger_ms == 5
    for config, keywords in [({"linger.ms": 5}, {"linger_ms": 6}), ({"acks": 0}, {"acks": 1})]:
        with pytest.raises(ConfigError):
            ProducerConfig.parse(merge(config, keywords))
    with pytest.raises(ConfigError):
        merge("linger.ms=5", {})  # type: ignore[arg-type]


def test_topic_settings_are_stored_in_canonical_form() -> None:
    given = {"unclean_leader_election_enable": "True", "retention.ms": 6e4}
    kept = {"unclean.leader.election.enable": "true", "retention.ms": "60000"}
    assert BrokerConfig.parse(given).topic_defaults == TopicConfig.to_texts(given) == kept


@pytest.mark.parametrize("config", [BrokerConfig, ProducerConfig])
def test_token_is_validated_and_never_displayed(config: Any) -> None:
    assert "secret" not in repr(config.parse({"token": "secret"}))
    with pytest.raises(ConfigError) as raised:
        config.parse({"token": "secret\n"})
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("config", "name", "text", "expected"),
    [
        (TopicConfig, "retention.ms", "7d", 604_800_000),
        (TopicConfig, "retention.ms", "1.5h", 5_400_000),
        (TopicConfig, "retention.ms", "-1", -1),
        (TopicConfig, "retention.bytes", "1GiB", 2**30),
        (TopicConfig, "segment_bytes", "10 MB", 10**7),
        (ProducerConfig, "linger.ms", "5ms", 5),
        (ProducerConfig, "batch.size", "64kib", 65_536),
        (BrokerConfig, "log.cleaner.io.max.bytes.per.second", "8MiB", 8 << 20),
    ],
)
def test_units_are_converted(config, name, text, expected):
    assert getattr(config.parse({name: text}), name.replace(".", "_")) == expected


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("retention.ms", "1GiB"),
        ("retention.ms", "0.5ms"),
        ("retention.bytes", "7d"),
        ("retention.bytes", "1G"),
        ("retention.records", "1kb"),
        ("segment.bytes", "4GiB"),
    ],
)
def test_wrong_units_and_out_of_range_values_are_rejected(name, text):
    with pytest.raises(ConfigError):
        TopicConfig.parse({name: text})


class KafkaPythonAssignor:
    name = "roundrobin"


@pytest.mark.parametrize(
    ("config", "kafka", "ours"),
    [
        (AdminConfig, {"metadata.broker.list": "a:1"}, {"bootstrap.servers": "a:1"}),
        (
            AdminConfig,
            {"security_protocol": "ssl", "ssl_cafile": "ca"},
            {"security.protocol": "SSL", "ssl.ca.location": "ca"},
        ),
        (ProducerConfig, {"max_in_flight_requests_per_connection": 1}, {"max.in.flight": 1}),
        (ProducerConfig, {"queue.buffering.max.ms": "0.5"}, {"linger.ms": 0.5}),
        (ProducerConfig, {"queue.buffering.max.kbytes": 2048}, {"buffer.memory": "2MiB"}),
        (ProducerConfig, {"compression.codec": "lz4"}, {"compression.type": "lz4"}),
        (ProducerConfig, {"compression_type": None, "retries": float("inf")}, {}),
        (ProducerConfig, {"request.required.acks": 1}, {"acks": 1}),
        (ProducerConfig, {"message.timeout.ms": 9000}, {"delivery.timeout.ms": 9000}),
        (ProducerConfig, {"message.timeout.ms": 0}, {"delivery.timeout.ms": INT32_MAX}),
        (ProducerConfig, {"partitioner": "murmur2_random"}, {"partitioner": "default"}),
        (ConsumerConfig, {"fetch.wait.max.ms": 10}, {"fetch.max.wait.ms": 10}),
        (ConsumerConfig, {"auto.offset.reset": "smallest"}, {"auto.offset.reset": "earliest"}),
        (ConsumerConfig, {"auto.offset.reset": "error"}, {"auto.offset.reset": "none"}),
    ],
)
def test_kafka_names_and_values_are_accepted(config: Any, kafka: dict[str, Any], ours: dict[str, Any]) -> None:
    assert config.parse(kafka) == config.parse(ours)


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("group.remote.assignor", "range", "range"),
        ("partition.assignment.strategy", "range,roundrobin", "range"),
        ("partition.assignment.strategy", "cooperative-sticky", "uniform"),
        ("partition.assignment.strategy", "org.apache.kafka.clients.consumer.RangeAssignor", "range"),
        ("partition_assignment_strategy", [KafkaPythonAssignor], "uniform"),
    ],
)
def test_kafka_assignors_are_accepted(name: str, value: Any, expected: str) -> None:
    assert ConsumerConfig.parse({"group.id": "g", name: value}).partition_assignment == expected


def test_a_setting_and_its_alias_must_agree() -> None:
    assert ProducerConfig.parse({"acks": "all", "request.required.acks": -1}).acks == -1
    with pytest.raises(ConfigError):
        ProducerConfig.parse({"acks": "all", "request.required.acks": 1})


@pytest.mark.parametrize("config", [AdminConfig, ProducerConfig, ConsumerConfig, TopicConfig, BrokerConfig])
def test_defaults_are_valid_and_names_are_unambiguous(config: Any) -> None:
    settings = config.settings().values()
    assert all(setting.check(setting.default) == setting.default for setting in settings)
    names = [name for setting in settings for name in (setting.name, *setting.aliases)]
    assert len(names) == len(set(names))
    assert pickle.loads(pickle.dumps(config.parse({}))) == config.parse({})
