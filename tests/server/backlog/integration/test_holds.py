"""Retention waits for named stages, and every deployment stores its first offsets."""

from __future__ import annotations

import asyncio
import threading

import pytest

from rayqueue import errors
from rayqueue.common.config.topic import WAIT_FOR_STAGES
from rayqueue.common.protocol.backlog import NO_ROOM
from rayqueue.common.protocol.stages import StageReport
from rayqueue.pipelines.stages.control.first_offsets import find_first_offsets
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.server.backlog import holds
from rayqueue.server.cluster import cluster_service
from rayqueue.server.tiering.uploader import PartitionUploader, UploadState
from rayqueue.testing import wait_until
from tests.server.backlog.support import BUFFER, CONFIG, RECORD_BYTES, IdleStage, expect_start, write
from tests.support.env import TIMEOUT, Env
from tests.support.stored_stage import delete_stage_group
from tests.support.tiering_support import TIERED, wait_until_only_remote

pytestmark = pytest.mark.usefixtures("quick_holds")


def held_topic(env: Env, **config: object) -> tuple[str, IdleStage]:
    """Returns a topic with 8 records that would keep 3, and a stage that has committed 1."""
    topic = env.topic(config=BUFFER | config)
    stage = IdleStage(env, topic)
    write(env, topic, 8)
    stage.commit(1)
    expect_start(env, topic, 1)
    return topic, stage


@pytest.mark.parametrize("limit", ["retention.ms", "retention.bytes", "retention.records"])
def test_retention_follows_the_slowest_stage(env: Env, limit: str) -> None:
    topic, slow = held_topic(env, **{"retention.records": -1, limit: 1})
    fast = IdleStage(env, topic)
    fast.commit(4)
    slow.commit(2)
    expect_start(env, topic, 2)
    delete_stage_group(env, slow.name)
    expect_start(env, topic, 4)


def test_stage_without_a_name_holds_nothing(env: Env) -> None:
    topic, stage = held_topic(env)
    stage.deploy(name="")
    expect_start(env, topic, 5)
    assert stage.offsets() == [1]


def test_setting_and_delete_records_ignore_the_hold(env: Env) -> None:
    topic, stage = held_topic(env)
    env.admin.delete_records({(topic, 0): 2})
    expect_start(env, topic, 2)
    env.admin.alter_topic_config(topic, {WAIT_FOR_STAGES: False})
    expect_start(env, topic, 5)
    assert not stage.described().holds_source


def test_new_partition_is_held_from_its_start(env: Env) -> None:
    topic, stage = held_topic(env)
    env.admin.create_partitions(topic, 2)
    write(env, topic, 8, partition=1)
    stage.commit(2)
    expect_start(env, topic, 2)
    expect_start(env, topic, 0, partition=1)


@pytest.mark.parametrize("way", ["reset", "deletion"])
def test_hold_moves_back_before_the_offsets(env: Env, monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    topic, stage = held_topic(env)
    stage.commit(8)
    expect_start(env, topic, 5)
    with monkeypatch.context() as patch:
        patch.setattr(holds.HoldManager, "_is_outdated", lambda *_: False)
        if way == "reset":
            stage.commit(5)
        else:
            delete_stage_group(env, stage.name, [(topic, 0)])
        unheld = env.topic(config=BUFFER)
        write(env, topic, 4)
        write(env, unheld, 4)
        expect_start(env, unheld, 1)
    expect_start(env, topic, 5)


def test_only_a_failed_first_deployment_releases_the_hold(env: Env) -> None:
    topic, old = held_topic(env)
    new = IdleStage(env, topic)
    old.commit(3)
    old.deploy()
    for stage in (old, new):
        stage.update(report=StageReport("failed"), has_failed_to_start=True)
    expect_start(env, topic, 3)
    assert old.described().holds_source and not new.described().holds_source


def test_rejected_deployment_leaves_the_hold(env: Env) -> None:
    topic, stage = held_topic(env)
    with pytest.raises(errors.ConfigError):
        stage.deploy(source=env.topic())
    env.admin.reset_group_offsets(stage.name, {(topic, 0): 2})
    expect_start(env, topic, 2)


def test_store_keeps_the_held_records_and_the_disks_do_not(env: Env) -> None:
    topic = env.topic(config=TIERED | {"retention.records": 0})
    stage = IdleStage(env, topic)
    for _ in range(2):
        env.fill(topic, 5)
        wait_until_only_remote(env, topic)
    stage.commit(5)
    expect_start(env, topic, 5)
    assert len(env.read(topic)) == 5
    assert IdleStage(env, env.topic(), topic).room() == NO_ROOM


def test_hold_stops_an_expiry_that_has_waited_for_the_store(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    topic = env.topic(config=TIERED)
    env.fill(topic, 5)
    wait_until_only_remote(env, topic)
    is_waiting, is_deployed = threading.Event(), threading.Event()
    step = PartitionUploader.step

    async def slow_step(uploader: PartitionUploader, state: UploadState) -> None:
        if state.descriptor.name == topic and state.config.retention_records == 0:
            is_waiting.set()
            await asyncio.to_thread(is_deployed.wait, TIMEOUT)
        await step(uploader, state)

    monkeypatch.setattr(PartitionUploader, "step", slow_step)
    env.admin.alter_topic_config(topic, {"retention.records": 0})
    assert is_waiting.wait(TIMEOUT)
    IdleStage(env, topic)
    is_deployed.set()
    env.fill(topic, 5)
    wait_until_only_remote(env, topic)
    assert len(env.read(topic)) == 10


def test_tombstone_stays_until_the_stage_has_committed_it(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    compacted = {"cleanup.policy": "compact", "delete.retention.ms": 0, "min.cleanable.dirty.ratio": 0}
    topic = env.topic(config=compacted | {"segment.bytes": 1024})
    stage = IdleStage(env, topic)
    for key in (b"committed", b"held"):
        env.default_producer.produce(topic, None, key).result(TIMEOUT)

    def keys() -> set[bytes]:
        env.fill(topic, 1, size=RECORD_BYTES, key=b"other")
        return {message.key for message in env.read(topic)}

    attempts = []

    async def fail_to_catch_up(*_: object) -> None:
        attempts.append(None)
        raise errors.BrokerNotAvailable("No coordinator is active.")

    with monkeypatch.context() as patch:  # A replica that may lack a hold keeps all tombstones.
        patch.setattr(cluster_service, "call_and_catch_up", fail_to_catch_up)
        stage.commit(1)
        wait_until(lambda: keys() and len(attempts) >= 5, TIMEOUT)
        assert b"committed" in keys()
    wait_until(lambda: b"committed" not in keys(), TIMEOUT)
    assert b"held" in keys()


@pytest.mark.slow
def test_hold_outlasts_a_failover_a_restart_and_a_restore(start_cluster, tmp_path) -> None:
    config = CONFIG | {"backup.uri": tmp_path}
    env = start_cluster(brokers=3, config=config)
    topic, stage = held_topic(env)
    leader = env.leader(topic)
    env.cluster.kill_broker(leader)
    stage.commit(2)
    expect_start(env, topic, 2)
    env.cluster.start_broker(leader)
    env.cluster.stop()
    env.cluster.start()
    stage.commit(3)
    expect_start(env, topic, 3)
    env.cluster.stop()
    stage.env = env = start_cluster(brokers=3, config=config)
    env.admin.alter_topic_config(topic, {"retention.records": 0})
    write(env, topic, 2)
    assert stage.described().holds_source and len(env.read(topic)) == 7
    stage.commit(9)
    expect_start(env, topic, 9)


def test_reader_gets_no_hold_and_cannot_declare_a_target(secure) -> None:
    topic = secure.topic()
    user = secure.user(f"read topic {topic}", "read group *")
    stage = IdleStage(secure, topic, connection=secure.login(user))
    assert not stage.described().holds_source
    secure.allow(user, f"write topic {topic}")
    stage.deploy()
    assert stage.described().holds_source
    with pytest.raises(errors.TopicAuthorizationFailed):
        stage.deploy(targets=(secure.topic(),))


@pytest.mark.parametrize(("policy", "first", "deleted"), [("earliest", 2, 2), ("latest", 5, 0)])
def test_first_offsets_follow_the_policy_only_once(env: Env, policy: str, first: int, deleted: int) -> None:
    topic = env.topic()
    env.fill(topic, 5)
    env.admin.delete_records({(topic, 0): 2})
    fields = {"connection": {"bootstrap_servers": env.servers}, "consumer_settings": {"auto_offset_reset": policy}}
    assert find_first_offsets(StageSpec(len, topic, (), "unused", **fields)).deleted == deleted
    stage = IdleStage(env, topic, name="", **fields)
    env.admin.create_partitions(topic, 2)
    for partition in (0, 1):
        env.fill(topic, 5, partition)
    stage.deploy()
    assert stage.offsets() == [first, 0]
