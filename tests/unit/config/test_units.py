"""Durations and sizes with unit suffixes in settings."""

import pytest

from rayqueue.config.broker import BrokerConfig
from rayqueue.config.clients import ProducerConfig
from rayqueue.config.topic import TopicConfig
from rayqueue.errors import ConfigError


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
