"""The cluster stores its settings, changes them while it runs, and protects records from careless changes."""

from __future__ import annotations

import time
from contextlib import closing, contextmanager

import pyarrow as pa
import pytest

from rayqueue import AdminClient, TopicPartition, errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.cli_support import FAILURE, USAGE_ERROR, Cli
from tests.support.env import TIMEOUT, Env

pytestmark = pytest.mark.slow

DAY_MS = 86_400_000
TOKEN = "a-secret-of-sufficient-length"
QUICK_RETENTION = {"log.retention.check.interval.ms": 20}


@pytest.fixture
def base_config():
    """These tests begin with the product's defaults."""
    return {}


@contextmanager
def running(directory, config=None, **options):
    with InProcessCluster(directory, config=config, **options) as cluster, closing(Env(cluster)) as env:
        yield env


def changed(admin) -> dict[str, str]:
    entries = admin.describe_cluster_config().values()
    return {entry.name: entry.value for entry in entries if not entry.is_default and entry.name != "console.enable"}


def days_ago(days: int) -> int:
    return time.time_ns() // 1_000_000 - days * DAY_MS


# Restarts


def test_restart_keeps_the_settings_and_the_records_that_depend_on_them(tmp_path):
    with running(tmp_path, {"retention.ms": "90d", **QUICK_RETENTION}) as env:
        env.admin.alter_cluster_config({"num.partitions": 3})
        kept, expiring = env.topic(), env.topic(config={"retention.ms": "90d"})
        for topic in (kept, expiring):
            env.fill(topic, 5, timestamp=days_ago(30))
        before = changed(env.admin)
    with running(tmp_path) as env:
        assert changed(env.admin) == before and before["num.partitions"] == "3"
        # The deletion in the other topic shows that retention has run.
        env.admin.alter_topic_config(expiring, {"retention.ms": "7d"})
        wait_until(lambda: env.partition(expiring).records == 0, TIMEOUT)
        assert env.partition(kept).records == 5


def test_start_changes_only_the_settings_that_it_names(tmp_path):
    with running(tmp_path, {"retention.ms": 9 * DAY_MS, "num.partitions": 2, "max.partitions": 50}):
        pass
    with running(tmp_path, {"retention.ms": -1, "max.partitions": None}) as env:
        assert changed(env.admin) == {"retention.ms": "-1", "num.partitions": "2"}


def test_restarted_coordinator_does_not_undo_a_later_change(start_cluster):
    env = start_cluster(config={"retention.ms": "1d"})
    env.admin.alter_cluster_config({"retention.ms": -1})
    env.cluster.stop_coordinator(0)
    env.cluster.start_coordinator(0)
    assert changed(env.admin) == {"retention.ms": "-1"}
    env.cluster.stop()
    env.cluster.start()
    assert changed(env.admin) == {"retention.ms": "-1"}


def test_start_cannot_shorten_retention_or_remove_a_protection(tmp_path):
    stored = {"retention.ms": "90d", "console.read.only": True}
    with running(tmp_path, stored) as env:
        before = changed(env.admin)
    for weaker in (
        {"retention.ms": "89d"},
        {"log.retention.ms": "1d"},
        {"retention.bytes": "1TiB"},
        {"retention.records": 10},
        {"cleanup.policy": "compact"},
        {"delete.retention.ms": 1},
        {"offsets.retention.minutes": 1},
        {"min.insync.replicas": 1},
        {"default.replication.factor": 2},
        {"unclean.leader.election.enable": True},
        {"flush.messages": -1},
        {"log.flush.interval.messages": 2},
        {"console.read.only": False},
    ):
        with pytest.raises(errors.ConfigError):
            InProcessCluster(tmp_path, config=weaker).start()
    with running(tmp_path, stored) as env:
        assert changed(env.admin) == before


def test_start_cannot_lower_min_insync_replicas_of_a_topic_with_more_replicas_than_the_default(tmp_path):
    with running(tmp_path, {"default.replication.factor": 2}, brokers=3) as env:
        env.admin.create_topic("important", replication_factor=3)
    with pytest.raises(errors.ConfigError), InProcessCluster(tmp_path, 3, {"min.insync.replicas": 1}):
        pass


def test_supplied_token_is_required_at_every_start_and_is_not_stored(tmp_path):
    with InProcessCluster(tmp_path, config={"token": TOKEN}):
        pass
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and TOKEN.encode() in path.read_bytes()]
    for config in (None, {"num.partitions": 2}, {"token": None}, {"token": ""}):
        with pytest.raises(errors.ConfigError):
            InProcessCluster(tmp_path, config=config).start()

    with (
        InProcessCluster(tmp_path, config={"token": TOKEN}) as cluster,
        AdminClient(cluster.bootstrap_servers, token=TOKEN) as admin,
    ):
        assert changed(admin) == {"token": "<supplied>"}
        with pytest.raises(errors.ConfigError):
            admin.alter_cluster_config({"token": "another-secret"})
        admin.alter_cluster_config({"token": None})
    with running(tmp_path) as env:
        assert changed(env.admin) == {}


# Changes while the cluster runs


def test_entries_have_a_source_and_a_scope(single):
    single.admin.alter_cluster_config({"log.retention.ms": "180d", "num_replica_actors": 2})
    entries = single.admin.describe_cluster_config()
    described = {name: (entry.value, entry.source, entry.scope) for name, entry in entries.items()}
    assert described["retention.ms"] == (str(180 * DAY_MS), "cluster", "dynamic")
    assert described["num.replica.actors"] == ("2", "cluster", "restart")
    assert described["port"] == ("0", "default", "node")


def test_status_lists_the_changes_that_wait_for_a_restart(tmp_path):
    with running(tmp_path) as env:
        env.admin.alter_cluster_config({"num.standby.replica.actors": 2, "console.port": 8000, "num.partitions": 2})
        status = Cli(env.servers).json("status")
        assert status["pending_settings"] == {"console.port": "node", "num.standby.replica.actors": "restart"}
        assert "console.port" in Cli(env.servers)("status").stdout
    with running(tmp_path) as env:
        assert Cli(env.servers).json("status")["pending_settings"] == {}


def test_topic_defaults_apply_to_existing_topics_that_do_not_override_them(start_cluster):
    env = start_cluster(config={"retention.ms": -1})
    inheriting, overriding = env.topic(), env.topic(config={"retention.ms": -1, "max.message.bytes": "1MiB"})
    for topic in (inheriting, overriding):
        env.fill(topic, 3, timestamp=days_ago(3))
    env.admin.alter_cluster_config({"max.message.bytes": 100, "retention.ms": "1d", **QUICK_RETENTION})
    with pytest.raises(errors.RecordTooLarge):  # The producer still has the previous limit, so the leader rejects it.
        env.fill(inheriting, 1, size=200)
    env.fill(overriding, 1, size=200)
    wait_until(lambda: env.partition(inheriting).records == 0, TIMEOUT)
    assert env.partition(overriding).records == 4


def test_limits_apply_in_the_coordinator_the_broker_and_the_group_coordinator(single, group):
    topic = single.topic()
    consumer = single.consumer(group_id=group, enable_auto_commit=False)
    offsets = [TopicPartition(topic, 0, 0, metadata="x" * 100)]
    consumer.commit(offsets=offsets)
    limits = {"max.partitions": 19, "auto.create.topics.enable": True, "num.partitions": 2}
    single.admin.alter_cluster_config({**limits, "offset.metadata.max.bytes": 10})

    single.producer().produce("automatic", b"").result(TIMEOUT)
    assert len(single.admin.describe_topic("automatic").partitions) == 2
    with pytest.raises(errors.InvalidPartitions):
        single.topic()

    def is_rejected() -> bool:
        try:
            consumer.commit(offsets=offsets)
        except errors.RecordTooLarge:
            return True
        return False

    wait_until(is_rejected, TIMEOUT)


def test_higher_request_limit_applies_to_running_processes(start_cluster):
    env = start_cluster(config={"socket.request.max.bytes": "1MiB"})
    env.admin.alter_cluster_config({"socket.request.max.bytes": "8MiB", "max.message.bytes": "4MiB"})
    topic = env.topic()
    env.producer(max_request_size="8MiB").produce(topic, bytes(3 << 20)).result(TIMEOUT)
    assert env.partition(topic).records == 1


def test_groups_work_after_the_request_limit_is_lowered(start_cluster):
    env = start_cluster()
    topic = env.topic(partitions=100)
    partitions = [TopicPartition(topic, number, 5) for number in range(100)]
    env.consumer(group_id="first").committed(partitions[:1])  # This creates the offsets topic.
    env.admin.alter_cluster_config({"socket.request.max.bytes": "8KiB"})
    env.admin.alter_topic_config("__consumer_offsets", {"flush.ms": "1s"})
    consumer = env.consumer(group_id="g" * 200)  # The name is a part of each of the records of the commit.
    consumer.commit(offsets=partitions, asynchronous=False)
    assert [one.offset for one in consumer.committed(partitions)] == [5] * 100


def test_changing_the_session_timeout_causes_no_failover(replicated):
    topic = replicated.topic()
    epoch = replicated.partition(topic).leader_epoch
    slow = {"broker.heartbeat.interval.ms": "4s", "broker.session.timeout.ms": "9s"}
    for settings in (slow, dict.fromkeys(slow)):
        replicated.admin.alter_cluster_config(settings)
        time.sleep(3)  # A process that still used the previous values would lose its session within this time.
        assert replicated.partition(topic).leader_epoch == epoch


@pytest.mark.parametrize(
    "invalid",
    [
        {"no.such.setting": 1},
        {"num.partitions": 0},
        {"broker.heartbeat.interval.ms": "1s"},
        {"security.protocol": "SSL"},
        {"ssl.certificate.location": "/no/such/certificate.pem", "security.protocol": "SSL"},
        {"partition.by": "city"},
        {"min.insync.replicas": 2},
        {"max.compaction.lag.ms": 5},
        {"socket.request.max.bytes": "1MiB"},
        {"retention.ms": 1, "log.retention.ms": 2},
    ],
    ids=lambda invalid: next(iter(invalid)),
)
def test_invalid_change_is_rejected_as_a_whole(env, invalid):
    config = {"min.compaction.lag.ms": 10, "max.message.bytes": "2MiB"}
    env.topic(schema=pa.schema({"city": pa.string()}), config=config)
    before = changed(env.admin)
    for method in (env.admin.preview_config_change, env.admin.alter_cluster_config):
        with pytest.raises(errors.ConfigError):
            method({"fetch.max.bytes": "1MiB", **invalid})
    assert changed(env.admin) == before


# Changes that delete records


def test_preview_lists_the_topics_that_would_lose_records(start_cluster):
    env = start_cluster(config={"retention.ms": "90d"})
    topic, overriding = env.topic(), env.topic(config={"retention.ms": -1})
    env.topic(prefix="empty")
    for name in (topic, overriding):
        env.fill(name, 4, timestamp=days_ago(30))
        env.fill(name, 6)

    def preview(config, name=None):
        return [(one.topic, one.records, one.expired_records) for one in env.admin.preview_config_change(config, name)]

    assert preview({"retention.ms": "1d"}) == [(topic, 10, 4)]
    assert preview({"retention.ms": "60d"}) == [(topic, 10, 0)]
    assert preview({"retention.ms": "91d"}) == preview({"retention.ms": None}) == preview({"num.partitions": 2}) == []
    assert preview({"retention.ms": None}, overriding) == [(overriding, 10, 0)]
    assert preview({"retention.records": 3}, overriding) == [(overriding, 10, 7)]
    assert preview({"cleanup.policy": "compact"}, topic) == [(topic, 10, None)]
    assert changed(env.admin) == {"retention.ms": str(90 * DAY_MS)}


@pytest.mark.parametrize("whole_cluster", [True, False])
def test_command_line_asks_before_it_deletes_records(single, whole_cluster):
    cli, topic = Cli(single.servers), single.topic()
    single.fill(topic, 3)
    command = ("config", "set") if whole_cluster else ("topic", "alter-config", topic)

    def retention_days() -> int:
        return int(single.admin.describe_topic_config(topic)["retention.ms"].value) // DAY_MS

    cli(*command, "retention.ms=30d", "--yes")
    cli(*command, "retention.ms=40d")
    assert topic in cli(*command, "retention.ms=1d", input="n\n", status=FAILURE).stderr
    cli(*command, "retention.ms=1d", status=USAGE_ERROR)
    assert retention_days() == 40
    cli(*command, "retention.ms=20d", input="y\n")
    assert retention_days() == 20
    cli(*command, "retention.ms=10d", "--yes")
    assert retention_days() == 10


def test_config_commands(single):
    cli = Cli(single.servers)
    assert cli.json("config", "set", "num.partitions=4")["num.partitions"]["source"] == "cluster"
    assert cli.json("config", "list", "--changed").keys() == {"num.partitions", "console.enable"}
    assert cli.json("config", "unset", "num.partitions")["num.partitions"]["value"] == "1"
    assert any(line.split() == ["port", "0", "default", "node"] for line in cli.lines("config", "list"))
    cli("config", "set", "num.partitons=4", status=FAILURE)
