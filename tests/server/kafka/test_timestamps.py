"""Record timestamps, including those before 1970, through both protocols."""

import os
import time
from datetime import UTC, datetime

import pyarrow as pa
import pytest

from rayqueue import TopicPartition
from rayqueue.common.protocol.kafka import apis
from rayqueue.errors import ConfigError, InvalidTimestamp, SerializationError
from rayqueue.testing import wait_until
from tests.server.kafka.support import parse_records, timed_batch
from tests.support.env import TIMEOUT

MOON_LANDING = datetime(1969, 7, 20, 20, 17, tzinfo=UTC)
MOON_LANDING_MS = -14_182_980_000
MAX_TIMESTAMP = -3
HOUR_MS = 3_600_000


def list_offset(connection, topic, timestamp):
    request = {"topics": [{"name": topic, "partitions": [{"partition_index": 0, "timestamp": timestamp}]}]}
    (found,) = connection.call(apis.LIST_OFFSETS, request)["topics"][0]["partitions"]
    return found["offset"], found["timestamp"]


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 400])
def test_both_protocols_write_and_read_times_before_1970(env, count):
    topic = env.topic()
    connection = env.connect_to_leader(topic)
    assert connection.produce(topic, timed_batch(*[-(10**12), 7] * count))["error_code"] == 0
    assert (
        env.default_producer.produce(topic, b"x", timestamp=MOON_LANDING).result(TIMEOUT).timestamp == MOON_LANDING_MS
    )
    env.write_table(topic, pa.table({"value": [b"x"], "timestamp": pa.array([-1], pa.timestamp("ms", "UTC"))}))

    expected = [-(10**12), 7] * count + [MOON_LANDING_MS, -1]
    assert [record.timestamp for record in env.read(topic)] == expected
    assert [record.timestamp for record in parse_records(connection.fetch(topic, 0)["records"])] == expected


def test_search_and_lag_work_before_1970(env):
    topic = env.topic()
    for timestamp in (MOON_LANDING_MS, -3, -2, -1):
        env.fill(topic, 1, timestamp=timestamp)
    consumer, partition = env.consumer(), TopicPartition(topic, 0)
    found = [consumer.offsets_for_times({partition: at})[partition] for at in (-(10**15), MOON_LANDING, -2, -1, 0)]
    assert [one and one.offset for one in found] == [0, 0, 2, 3, None]
    with pytest.raises(ConfigError):
        consumer.offsets_for_times([partition])
    assert list_offset(env.connect_to_leader(topic), topic, MAX_TIMESTAMP) == (3, -1)

    (reset,) = env.admin.reset_group_offsets(topic, -1, topics=[topic])
    assert reset.after == 3
    assert env.admin.describe_group(topic).offsets[0].lag_s > 50 * 365 * 86_400


@pytest.mark.slow
def test_times_before_1970_survive_a_lost_index_and_expire_by_the_last_write(start_cluster):
    env = start_cluster(config={"log.retention.check.interval.ms": 20, "retention.ms": HOUR_MS})
    before_1970, after_1970 = env.topic(), env.topic()
    env.fill(before_1970, 1, timestamp=MOON_LANDING)
    env.cluster.stop_replica(0)
    (segment,) = env.cluster.segment_files(0, before_1970, 0)
    for index in segment.parent.glob("*.index"):
        index.unlink()
    env.cluster.start_replica(0)
    env.fill(after_1970, 1, timestamp=5)
    wait_until(lambda: env.partition(after_1970).start_offset == 1, TIMEOUT, "a retention check")
    assert [record.timestamp for record in env.read(before_1970)] == [MOON_LANDING_MS]

    two_hours_ago = time.time() - 7200
    os.utime(segment, (two_hours_ago, two_hours_ago))
    wait_until(lambda: env.partition(before_1970).start_offset == 1, TIMEOUT, "the segment to expire")


def test_timestamp_outside_the_limits_is_rejected(env):
    topic, now_ms = env.topic(config={"message.timestamp.before.max.ms": HOUR_MS}), int(time.time() * 1000)
    connection = env.connect_to_leader(topic)
    for timestamp in (now_ms - 2 * HOUR_MS, now_ms + 2 * HOUR_MS, 2**62):
        assert connection.produce(topic, timed_batch(now_ms, timestamp))["error_code"] == InvalidTimestamp.code
    assert connection.produce(topic, timed_batch(now_ms, -1))["base_offset"] == 0
    with pytest.raises(InvalidTimestamp):
        env.fill(topic, 1, timestamp=MOON_LANDING)
    with pytest.raises(SerializationError):
        env.fill(topic, 1, timestamp=datetime(1600, 1, 1, tzinfo=UTC))


def test_any_timestamp_is_accepted_if_the_leader_replaces_it(env):
    topic = env.topic(config={"message.timestamp.type": "LogAppendTime", "message.timestamp.before.max.ms": 0})
    result = env.connect_to_leader(topic).produce(topic, timed_batch(-5, 2**62))
    assert [record.timestamp for record in env.read(topic)] == [result["log_append_time"]] * 2


@pytest.mark.slow
def test_largest_timestamp_is_found_after_a_deletion_inside_its_batch(env):
    topic = env.topic()
    connection = env.connect_to_leader(topic)
    for batch in (timed_batch(90, 10, 30, 30), timed_batch(20), timed_batch(30)):
        connection.produce(topic, batch)
    found = []
    for start in (0, 1, 4, 6):
        env.admin.delete_records({(topic, 0): start})
        found.append(list_offset(connection, topic, MAX_TIMESTAMP))
    assert found == [(0, 90), (2, 30), (5, 30), (-1, -1)]
