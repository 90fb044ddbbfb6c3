"""`rayqueue.stream_topic`: what is wrong with its arguments is said at once, and on Ray it gives datasets."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest

import rayqueue
from rayqueue.data.topic_range import TopicRange
from rayqueue.errors import ConfigError, SchemaMismatch, UnknownTopicOrPartition
from tests.integration.consumer_cluster import World
from tests.integration.group_members import group_name

pytestmark = pytest.mark.timeout(180)


@pytest.mark.parametrize(
    ("arguments", "error", "said"),
    [
        ({"trigger": "hourly"}, ConfigError, "'available_now'"),
        ({"max_records": 0}, ConfigError, "max_records"),
        ({"on_missing": "skip"}, ConfigError, "on_missing"),
        ({"columns": ["valeu"]}, SchemaMismatch, "valeu"),
        ({"auto_offset_reset": "newest"}, ConfigError, "auto.offset.reset"),
        ({"sesion_timeout_ms": 1000}, ConfigError, "did you mean 'session.timeout.ms'"),
        ({"group_id": ""}, ConfigError, "group.id"),
        ({"group_id": None}, ConfigError, "needs a group"),
        ({"topic": "nowhere"}, UnknownTopicOrPartition, "nowhere"),
    ],
)
def test_wrong_arguments_are_refused_before_the_loop(
    world: World, arguments: dict[str, Any], error: type[Exception], said: str
) -> None:
    given = {"topic": world.topic(), "group_id": group_name(), "bootstrap_servers": world.servers, **arguments}
    with pytest.raises(error, match=said):
        rayqueue.stream_topic(**given)


def test_settings_of_the_member_may_have_dots(world: World) -> None:
    topic, group = world.topic(), group_name()
    world.fill(topic, 1)
    settings: dict[str, Any] = {"group.instance.id": "mine", "bootstrap.servers": world.servers}
    with mock.patch("rayqueue.data.datasource.read_topic"):
        stream = rayqueue.stream_topic(topic, group, "available_now", **settings)
        assert [world.admin.describe_group(group).members[0].instance_id for _ in stream] == ["mine"]


def test_brokers_that_move_are_found_for_each_dataset(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The life of a stream is longer than that of the nodes that were there when it began."""
    topic = world.topic()
    world.fill(topic, 4)
    looked_up: list[str] = []

    def resolve_bootstrap(cluster: str) -> tuple[str, None]:
        looked_up.append(cluster)
        return world.servers, None

    def read_topic(wanted: TopicRange, **options: Any) -> int:
        options = {name: options[name] for name in options if name in ("cluster", "bootstrap_servers")}
        return rayqueue.topic_range(wanted.topic, **options).offsets

    monkeypatch.setattr("rayqueue.cluster.resolve_bootstrap", resolve_bootstrap)
    monkeypatch.setattr("rayqueue.data.datasource.read_topic", read_topic)
    stream = rayqueue.stream_topic(topic, group_name(), "available_now", max_records=2, cluster="mine")
    before = len(looked_up)
    assert list(stream) == [4, 4]
    assert looked_up[before:] == ["mine"] * 3, "by the group's member, and for each dataset"


@pytest.mark.slow
def test_datasets_of_a_stream_on_ray(one_ray: None, world: World) -> None:
    topic, group = world.topic(partitions=2), group_name()
    for partition in range(2):
        world.fill(topic, 500, partition, start=500 * partition)
    stream = rayqueue.stream_topic(
        topic,
        group,
        "available_now",
        ["offset", "value"],
        max_records=600,
        session_timeout_ms=5000,
        mapped_reads=False,
        bootstrap_servers=world.servers,
    )
    counts, values = [], []
    for dataset in stream:
        assert dataset.schema().names == ["offset", "value"]
        counts.append(dataset.count())
        values += [int(row["value"]) for row in dataset.take_all()]
    assert counts == [600, 400] and sorted(values) == list(range(1000))
