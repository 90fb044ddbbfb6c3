"""The loads of `rayqueue perf cluster` without their actors, and its rule for slow brokers."""

from __future__ import annotations

import pytest

import rayqueue
from rayqueue.cli.perf.cluster import find_slow_brokers
from rayqueue.cli.perf.ray_clients import read_for, write_for
from rayqueue.errors import RayQueueError
from tests.support.env import Env

pytestmark = pytest.mark.slow  # The modules import Ray.

SIZE = 20
LONG_S = 3600.0


@pytest.mark.parametrize("table_rows", [None, 10])
def test_write_stops_at_its_limit_and_read_repeats_the_partitions(env: Env, table_rows: int | None) -> None:
    topic = env.topic(partitions=2)
    settings = {"bootstrap.servers": env.servers}

    written = write_for(LONG_S, topic, settings, SIZE, table_rows, unit=20, max_records=100)
    ends = {one.partition: one.end_offset for one in env.admin.describe_topic(topic).partitions}
    read, by_partition = read_for(0.2, topic, settings, SIZE, table_rows, {1: ends[1]})

    assert (written.records, ends) == (100, {0: 50, 1: 50})
    assert by_partition == {1: read.records}


@pytest.mark.parametrize("table_rows", [None, 10])
def test_read_rejects_a_value_that_was_not_written(env: Env, table_rows: int | None) -> None:
    topic = env.topic()
    settings = {"bootstrap.servers": env.servers}
    write_for(LONG_S, topic, settings, SIZE, table_rows, unit=10, max_records=10)
    with rayqueue.Producer(settings) as producer:
        producer.produce(topic, bytes(SIZE))

    with pytest.raises(RayQueueError):
        read_for(LONG_S, topic, settings, SIZE, table_rows, {0: 11})


@pytest.mark.parametrize(
    ("rates", "subscriptions", "slow"),
    [
        pytest.param([5, 4.5, 5.2], [4, 4, 4], set(), id="equal"),
        pytest.param([5, 2.5, 5], [4, 4, 4], {1}, id="half the speed"),
        pytest.param([5, 1], [2, 2], {1}, id="two brokers"),
        pytest.param([5], [2], set(), id="one broker"),
        pytest.param([4, 4, 2], [4, 4, 2], set(), id="fewer partitions with busy consumers"),
        pytest.param([5, 5, 5], [4, 2, 2], set(), id="more partitions with full links"),
    ],
)
def test_only_a_broker_that_is_clearly_behind_is_slow(rates: list[float], subscriptions: list[int], slow: set) -> None:
    assert find_slow_brokers(dict(enumerate(rates)), dict(enumerate(subscriptions))) == slow
