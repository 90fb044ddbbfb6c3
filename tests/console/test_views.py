"""The API behind the Overview, Topics and Groups pages. Its figures must agree with the command line."""

from __future__ import annotations

import json
from contextlib import closing

import pyarrow as pa
import pytest

from rayqueue import Full, Queue, ShareConsumer, admin
from rayqueue.common.protocol.transactions import AddToTransactionResponse
from rayqueue.console import listing, query_worker
from rayqueue.console.reader import RecordSelection
from rayqueue.console.views import transactions
from rayqueue.server.transactions.coordinator import TransactionCoordinatorShard
from rayqueue.testing import InProcessCluster, wait_until
from tests.console.support import Api, Scrape
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env, take, unique_name
from tests.support.queue_support import malicious_pickle, reject, share_group
from tests.support.stored_stage import StoredStage, store_ended_stage
from tests.support.transaction_support import open_transaction, write_mixed_transactions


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


@pytest.mark.slow
def test_topics_are_searched_sorted_and_paged(env, api, monkeypatch):
    monkeypatch.setattr(listing, "PAGE_SIZE", 2)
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_page_of_a_new_object_does_not_wait_for_the_next_periodic_sample(env, api):
    assert api.get("/api/topics").status == 200
    topic = env.topic()
    assert api.get(f"/api/topics/{topic}").status == 200

    queue = Queue(name=unique_name("jobs"), bootstrap_servers=env.servers)
    queue.put("item")
    assert api.get(f"/api/queues/{queue.name}").status == 200
    queue.delete()

    stage = StoredStage({"bootstrap_servers": env.servers}, unique_name("group"), topic, env.topic())
    stage.report("stopped")
    assert api.get("/api/stage", id=stage.group_id).status == 200
    assert api.get("/api/group", id=stage.group_id).status == 200


@pytest.mark.slow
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


@pytest.mark.slow
def test_queue_is_shown_and_resent_without_unpickling(env, api, tmp_path):
    name, item = unique_name("jobs"), malicious_pickle(tmp_path / "unpickled")
    queue = Queue(3, name=name, format="bytes", bootstrap_servers=env.servers)
    queue.put_nowait_batch([item] * 3)
    reject(queue, 2)
    queue.put_nowait_batch([item] * 2)
    take_sample(api, name)

    (shown,), printed = api.get("/api/queues", search=name).json()["rows"], env.admin.describe_queue(name).to_dict()
    assert 0 < shown.pop("oldest_age_s") <= printed.pop("oldest_age_s") and shown == printed | {"problems": []}
    scrape = Scrape(api)
    figures = ("waiting_items", "in_flight_items", "dead_items_total", "dead_letters", "max_items")
    assert [scrape.value(f"rayqueue_queue_{figure}", queue=name) for figure in figures] == [3, 0, 2, 2, 3]
    assert scrape.value("rayqueue_queue_oldest_item_age_seconds", queue=name) > 0
    letters = api.get("/api/dead-letters", id=name).json()["rows"]
    assert [(one["source_offset"], one["error"], one["value"]["size"]) for one in letters] == [
        (offset, "broken", len(item)) for offset in range(2)
    ]
    assert api.get(f"/api/topics/dlq.{name}/messages/0/0").json()["value"]["format"] == "binary"

    assert api.request("POST", "/api/dead-letters/resend", {}, id=name).status == 409
    queue.get()
    assert api.request("POST", "/api/dead-letters/resend", {}, id=name).json() == {"resent": 1, "skipped": {}}
    assert api.get(f"/api/queues/{name}").json()["dead_letters"] == 1
    assert api.request("DELETE", f"/api/queues/{name}").status == 200
    assert api.get(f"/api/queues/{name}").status == 404
    assert not (tmp_path / "unpickled").exists()


@pytest.mark.slow
def test_problem_of_a_queue_is_shown_and_exported(env, api):
    queue = Queue(1, name=unique_name("jobs"), bootstrap_servers=env.servers)
    queue.put("later", delay=3600)

    def find_problems():
        with pytest.raises(Full):
            queue.put_nowait("more")
        return api.get(f"/api/queues/{queue.name}").json().get("problems")

    assert "is full" in wait_until(find_problems)[0]
    scrape = Scrape(api)
    assert scrape.value("rayqueue_delivery_problem", group=queue.name, topic=queue.name, kind="queue_full") == 1
    assert scrape.value("rayqueue_queue_delayed_items", queue=queue.name) == 1
    queue.delete()
    wait_until(lambda: env.admin.describe_health().healthy)


def test_share_group_has_its_own_figures(env, api):
    topic, group = env.topic(), share_group(env)
    env.fill(topic, 5)
    with ShareConsumer(topic, group_id=group, bootstrap_servers=env.servers) as consumer:
        consumer.poll(TIMEOUT)
        consumer.acknowledge(consumer.poll(TIMEOUT), "reject")
        take_sample(api, topic)
        shown, scrape = api.get("/api/group", id=group).json(), Scrape(api)
    assert [shown[name] for name in ("type", "lag", "waiting", "in_flight", "dead")] == ["share", 4, 3, 1, 1]
    figures = ("members", "waiting_records", "in_flight_records", "dead_records_total")
    assert [scrape.value(f"rayqueue_sharegroup_{figure}", sharegroup=group) for figure in figures] == [1, 3, 1, 1]
    assert scrape.value("rayqueue_sharegroup_oldest_record_age_seconds", sharegroup=group) > 0
    assert scrape.values("kafka_consumergroup_lag", consumergroup=group) == []


@pytest.mark.slow
def test_readers_and_figures_end_at_an_open_transaction(env, api):
    topic, name, group = env.topic(), unique_name("txn"), unique_name("stage")
    write_mixed_transactions(env, topic)
    open_transaction(env, topic, name)
    env.default_producer.produce(topic, b"d").result()
    progress = {"target": "out", "records_out": 5, "error": "broken"}
    store_ended_stage({"bootstrap_servers": env.servers}, group, topic, 1, **progress)
    tail = api.events(f"/api/topics/{topic}/tail")
    assert next(tail)[0] == "start"

    def offsets(events):
        return [record["offset"] for event, records in events if event == "records" for record in records]

    assert offsets(api.events(f"/api/topics/{topic}/messages", order="oldest")) == [0, 1, 6]
    assert offsets(api.events(f"/api/topics/{topic}/messages", limit=2)) == [6, 1]
    assert [api.get(f"/api/topics/{topic}/messages/0/{offset}").status == 200 for offset in (1, 2, 3, 10)] == [
        True,
        False,
        False,
        False,
    ]
    exported = api.get(f"/api/topics/{topic}/export", format="jsonl").body
    assert [json.loads(line)["value"] for line in exported.splitlines()] == ["a", "b", "c"]

    query = query_worker.QueryRequest(
        {"bootstrap.servers": env.servers}, topic, RecordSelection(), "SELECT count(*) FROM records", TIMEOUT
    )
    assert query_worker.run(query)["rows"] == [(3,)]

    take_sample(api, topic)
    shown, metrics = api.get(f"/api/topics/{topic}").json(), Scrape(api)
    assert (shown["records"], shown["lag"]) == (3, 2)
    (stage,) = api.get("/api/stages", search=group).json()["rows"]
    described = json.loads(json.dumps(env.admin.describe_stage(group).to_dict()))
    assert 0 < stage["lag_seconds"] <= described.pop("lag_seconds")  # The record has aged since the sample.
    assert stage.items() >= described.items()
    assert api.get("/api/transactions").json()["rows"][0]["topics"] == [{"name": topic, "partitions": "0"}]
    assert metrics.value("rayqueue_open_transactions") == 1
    assert metrics.value("rayqueue_oldest_transaction_age_seconds") > 0
    assert metrics.value("rayqueue_partition_last_stable_offset_lag", topic=topic) == 2
    assert metrics.value("kafka_consumergroup_lag", consumergroup=group) == 2
    assert metrics.value("rayqueue_stage_records_out_total", consumergroup=group, source=topic, target="out") == 5
    assert metrics.value("rayqueue_stage_failed", consumergroup=group) == 1

    assert api.request("POST", "/api/transactions/abort", {}, id=name).status == 200
    with closing(tail):
        assert offsets([next(event for event in tail if event[0] == "records")]) == [11]
    metrics = Scrape(api)
    assert metrics.value("rayqueue_open_transactions") == metrics.value("rayqueue_oldest_transaction_age_seconds") == 0
    assert metrics.value("kafka_consumergroup_lag", consumergroup=group) == 3
    env.admin.delete_stage(group)  # A failed stage would make the shared cluster unhealthy.


def test_console_shows_and_aborts_a_hanging_transaction(env, api, monkeypatch):
    topic, name = env.topic(), unique_name("txn")
    with monkeypatch.context() as patch:  # The coordinator confirms the write without storing its partition.
        patch.setattr(TransactionCoordinatorShard, "_add", lambda *_: AddToTransactionResponse(1))
        open_transaction(env, topic, name)
    env.admin.list_transactions()  # The leader checks its transactions now.
    take_sample(api, topic)
    (row,) = api.get("/api/transactions", search=name).json()["rows"]
    assert (row["state"], row["is_abortable"], row["topics"][0]["name"]) == ("Hanging", True, topic)
    assert Scrape(api).value("rayqueue_hanging_transactions") == 1
    assert api.request("POST", "/api/transactions/abort-hanging", {}, producer_id=row["producer_id"]).status == 200
    assert Scrape(api).value("rayqueue_hanging_transactions") == 0


def test_status_and_console_point_out_a_long_transaction(env, api, monkeypatch):
    for module in (admin, transactions):
        monkeypatch.setattr(module, "LONG_TRANSACTION_S", 0)
    topic, name = env.topic(), unique_name("txn")
    with closing(open_transaction(env, topic, name)):
        take_sample(api, topic)
        assert [row["is_long"] for row in api.get("/api/transactions", search=name).json()["rows"]] == [True]
        assert name in Cli(env.servers)("status").stdout
