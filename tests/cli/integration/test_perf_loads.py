"""The loads of `rayqueue perf cluster` without their actors, and its rule for slow brokers."""

from __future__ import annotations

import pytest

import rayqueue
from rayqueue.cli.perf.cluster import EVENTS, TABLES, THROUGHPUT_LOADS, Load, estimate_record_bytes, find_slow_brokers
from rayqueue.cli.perf.ray_clients import PerfClient
from rayqueue.errors import RayQueueError
from tests.support.env import Env

pytestmark = pytest.mark.slow  # The modules import Ray.

SIZE = 20
TABLE_ROWS = 10
LONG_S = 3600.0


def new_client(env: Env, seconds: float) -> PerfClient:
    return PerfClient({"bootstrap.servers": env.servers}, SIZE, TABLE_ROWS, seconds)


@pytest.mark.parametrize("uses_tables", [False, True])
def test_write_stops_at_its_limit_and_read_takes_only_its_partitions(env: Env, uses_tables: bool) -> None:
    topic = env.topic(partitions=2)

    written = new_client(env, LONG_S).write(topic, {}, uses_tables, partitions=2, max_records=100)
    ends = {one.partition: one.end_offset for one in env.admin.describe_topic(topic).partitions}
    read, by_partition = new_client(env, 0.2).read(topic, uses_tables, {1: ends[1]})

    assert (written.records, ends) == (100, {0: 50, 1: 50})
    assert by_partition == {1: read.records}


def test_each_single_event_is_stored_as_one_batch(env: Env) -> None:
    topic = env.topic()

    new_client(env, LONG_S).write(topic, EVENTS.settings, uses_tables=False, partitions=1, max_records=200)

    assert env.admin.describe_topic(topic).rows_per_batch == 1


@pytest.mark.parametrize("load", THROUGHPUT_LOADS, ids=lambda load: load.name)
def test_load_takes_no_more_disk_space_than_its_estimate(env: Env, load: Load) -> None:
    topic, records = env.topic(partitions=2), 4000
    batch_records = TABLE_ROWS if load is TABLES else load.min_batch_records

    new_client(env, LONG_S).write(topic, load.settings, load is TABLES, partitions=2, max_records=records)

    stored_bytes = sum(partition.size for partition in env.admin.describe_topic(topic).partitions)
    assert records * SIZE < stored_bytes <= records * estimate_record_bytes(SIZE, batch_records)


@pytest.mark.parametrize("uses_tables", [False, True])
def test_read_rejects_a_value_that_was_not_written(env: Env, uses_tables: bool) -> None:
    topic = env.topic()
    client = new_client(env, LONG_S)
    client.write(topic, {}, uses_tables, partitions=1, max_records=10)
    with rayqueue.Producer(bootstrap_servers=env.servers) as producer:
        producer.produce(topic, bytes(SIZE))

    with pytest.raises(RayQueueError):
        client.read(topic, uses_tables, {0: 11})


@pytest.mark.parametrize(
    ("rates", "subscriptions", "slow"),
    [
        pytest.param([5, 4.5, 5.2], [4, 4, 4], set(), id="equal"),
        pytest.param([5, 2.5, 5], [4, 4, 4], {1}, id="half the speed"),
        pytest.param([5, 1], [2, 2], {1}, id="two brokers"),
        pytest.param([0.5, 1, 1], [4, 4, 4], set(), id="too few responses"),
        pytest.param([5], [2], set(), id="one broker"),
        pytest.param([4, 4, 2], [4, 4, 2], set(), id="fewer partitions with busy consumers"),
        pytest.param([5, 5, 5], [4, 2, 2], set(), id="more partitions with full links"),
    ],
)
def test_only_a_broker_that_is_clearly_behind_is_slow(rates: list[float], subscriptions: list[int], slow: set) -> None:
    assert find_slow_brokers(dict(enumerate(rates)), dict(enumerate(subscriptions)), precision=1) == slow
