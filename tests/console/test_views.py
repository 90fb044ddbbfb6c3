"""The API behind the Overview, Topics and Groups pages. Its figures must agree with the command line."""

from __future__ import annotations

from contextlib import closing

import pyarrow as pa
import pytest

from rayqueue.console import views
from rayqueue.testing import InProcessCluster, wait_until
from tests.acceptance.cli_support import Cli
from tests.acceptance.support import TIMEOUT, Env, take
from tests.console.support import Api


@pytest.fixture(scope="module")
def env(tmp_path_factory):
    config = {"offsets.topic.num.partitions": 1}
    with (
        InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config, console=True) as cluster,
        closing(Env(cluster)) as env,
    ):
        yield env


@pytest.fixture
def api(env):
    return Api(env.cluster.console_url)


def take_sample(api, topic):
    """Makes the console take a new sample, as it does after every change."""
    assert api.request("PATCH", f"/api/topics/{topic}", {}).status == 200


def test_figures_agree_with_the_command_line(env, api):
    topic = env.topic(partitions=2, config={"retention.ms": 90_000_000})
    env.fill(topic, 30)
    env.fill(topic, 12, partition=1)
    env.admin.reset_group_offsets("agree", {(topic, 0): 10, (topic, 1): 12})
    take_sample(api, topic)
    command = Cli(env.servers).json

    shown, printed = api.get(f"/api/topics/{topic}").json(), command("topic", "describe", topic)
    assert (shown["records"], shown["lag"]) == (42, 20)
    for name in ("records", "size", "replication_factor"):
        assert shown[name] == printed[name]
    assert {setting["name"]: setting for setting in shown["settings"]} == printed["configs"]
    for ours, theirs in zip(shown["partition_page"]["rows"], printed["partitions"], strict=True):
        for name in ("leader", "leader_epoch", "replicas", "isr", "start_offset", "end_offset", "size"):
            assert ours[name] == theirs[name]
    (listed,) = api.get("/api/topics", search=topic).json()["rows"]
    assert listed.items() <= shown.items()

    shown, printed = api.get("/api/group", id="agree").json(), command("group", "describe", "agree")
    assert (shown["lag"], shown["state"], shown["members"]) == (printed["lag"], printed["state"], 0)
    for ours, theirs in zip(shown["offset_page"]["rows"], printed["offsets"], strict=True):
        assert {**ours, "lag_s": None} == {**theirs, "lag_s": None}  # The lag in time grows in the meantime.

    (node,) = api.get("/api/overview").json()["nodes"]
    (broker,) = env.admin.describe_cluster().brokers
    assert (node["brokers"][0]["leads"], node["brokers"][0]["replicas"]) == (broker.leads, broker.replicas)


def test_topics_are_searched_sorted_and_paged(env, api, monkeypatch):
    monkeypatch.setattr(views, "PAGE_SIZE", 2)
    names = [env.topic(partitions=count, prefix="paged") for count in (2, 3, 1)]
    take_sample(api, names[0])

    def page(number):
        listing = api.get("/api/topics", search="PAGED", sort="-partitions", page=number).json()
        return [row["partitions"] for row in listing["rows"]], listing["page"], listing["total"]

    assert [page(1), page(2), page(9)] == [([3, 2], 1, 3), ([1], 2, 3), ([1], 2, 3)]
    assert api.get("/api/topics", sort="color").error == (400, "ConfigError")


def test_change_that_deletes_records_needs_confirmation(env, api):
    topic, change = env.topic(config={"retention.ms": -1}), {"settings": {"retention.ms": "1h"}}
    env.fill(topic, 3)
    assert api.request("PATCH", f"/api/topics/{topic}", change).status == 409
    assert env.admin.describe_topic(topic).configs["retention.ms"] == "-1"
    assert api.request("PATCH", f"/api/topics/{topic}", {**change, "confirmed": True}).status == 200
    assert env.admin.describe_topic(topic).configs["retention.ms"] == "3600000"


def test_topic_is_created_changed_and_deleted(env, api):
    new = {"name": "made", "schema": "city:string not null, km:float64", "key_column": "city"}
    assert api.post("/api/topics", new).status == 200
    assert api.post("/api/topics", new).error == (409, "TopicAlreadyExists")
    assert api.request("PATCH", "/api/topics/made", {"settings": {"retention.ms": "1h"}, "partitions": 2}).status == 200

    created = env.admin.describe_topic("made")
    assert created.schema == pa.schema([pa.field("city", pa.string(), False), pa.field("km", pa.float64())])
    assert (created.key_column, created.configs["retention.ms"], len(created.partitions)) == ("city", "3600000", 2)
    assert api.get("/api/topics/made").json()["partitions"] == 2

    assert api.request("DELETE", "/api/topics/made").status == 200
    assert api.get("/api/topics/made").error == (404, "UnknownTopicOrPartition")


def test_reset_commits_the_offsets_of_its_preview(env, api):
    topic, group = env.topic(), "a/../group?"
    env.fill(topic, 5)
    with env.consumer(topic, group_id=group) as consumer:
        take(consumer, 2)
        wait_until(lambda: api.get("/api/group", id=group).json().get("members") == 1, TIMEOUT, "the member")
        busy = api.request(
            "POST", "/api/group/reset", [{"topic": topic, "partition": 0, "before": 0, "after": 1}], id=group
        )
        assert busy.error == (409, "GroupNotEmpty")

    preview = api.request("POST", "/api/group/reset-preview", {"to": "latest"}, id=group).json()
    assert preview == [{"topic": topic, "partition": 0, "before": 2, "after": 5}]
    assert env.admin.describe_group(group).offsets[0].committed == 2
    env.fill(topic, 3)
    assert api.request("POST", "/api/group/reset", preview, id=group).status == 200
    assert api.get("/api/group", id=group).json()["lag"] == 3
