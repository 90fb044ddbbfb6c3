"""The ordinary events. Each one is a function that receives a running application.

Before an event, one worker has processed some records. After it, the application must process new records, pass its
checks, and leave the cluster healthy. An event that can stop an application calls `expect_report`, removes the cause
as the status advises, and calls `follow_advice`.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pytest

import rayqueue
from rayqueue import Acl, errors
from rayqueue.actors import group_coordinator, partition_replica
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.testing import InProcessCluster, wait_until
from tests.ordinary_events.dependency import SLOW_CALL_S
from tests.ordinary_events.feature import Feature
from tests.ordinary_events.world import (
    GROUP,
    HOUR_MS,
    PARTITIONS,
    PASSWORD,
    SOURCE,
    TARGET,
    TIERED,
    TIMEOUT,
    Setup,
    World,
)
from tests.pipelines.stages.ordinary_events import Stage
from tests.support.foreign_server import foreign_server, ports_of_broker
from tests.support.tiering_support import copy_stores

# An outage of this length outlasts every timeout of an impatient application, as ten minutes outlast the defaults.
OUTAGE_S = 3.5
MONTH_S = 31 * 24 * 3600
HOT_KEY_RECORDS = 30
# The records of one call of `feed` together exceed `max.message.bytes`, but those for one partition do not.
LARGE_NOTE_BYTES = 300_000


class Event(NamedTuple):
    happen: Callable[[Any], None]
    setup: Setup


EVENTS: dict[str, Event] = {}


def event(**setup: Any) -> Callable[[Callable[[Any], None]], Callable[[Any], None]]:
    """Declares an event. The arguments are those of `Setup`."""

    def declare(function: Callable[[Any], None]) -> Callable[[Any], None]:
        EVENTS[function.__name__] = Event(function, Setup(**setup))
        return function

    return declare


def _redeploy_with(app: Feature, **settings: Any) -> None:
    app.settings |= settings
    app.redeploy()


def _feed_until_a_call_is_affected(app: Feature) -> None:
    app.feed()
    if app.runs_user_code:
        app.wait_for(app.world.dependency.has_affected_a_call, "a call of the dependency")


# The application


@event()
def redeployed(app: Feature) -> None:
    app.scale(2)
    app.wait_for_members()
    app.feed()
    app.redeploy()


@event()
def scaled_beyond_the_partitions_and_back(app: Feature) -> None:
    app.feed()
    app.scale(PARTITIONS + 1)
    app.wait_for_members()
    app.keep_working()
    app.feed()
    app.scale(1)


@event()
def scaled_to_zero(app: Feature) -> None:
    app.scale(0)
    app.feed()
    assert app.world.problems() == []
    app.scale(1)


@event()
def stopped_for_a_month(app: Feature) -> None:
    world = app.world
    app.scale(0)
    app.feed()
    if app.has_workers and app.has_group:  # An operator's reset must not make the offsets expire.
        current = {(one.topic, one.partition): one.committed for one in world.admin.describe_group(GROUP).offsets}
        world.admin.reset_group_offsets(GROUP, current)
    world.admin.create_topic("witness")
    world.admin.reset_group_offsets("witness", topics=["witness"])
    clusters = {world.cluster, world.origin.cluster}  # A server adopts the new clock when it starts.
    for cluster in clusters:
        cluster.stop()
    _let_a_month_pass(world)
    for cluster in clusters:
        cluster.start()
    # All groups have one shard, so the check that removes a group without offsets has also visited the others.
    world.admin.delete_topic("witness")
    wait_until(lambda: all(group.group != "witness" for group in world.admin.list_groups()), TIMEOUT)
    app.scale(1)


def _let_a_month_pass(world: World) -> None:
    """Advances the wall clock of this process, and makes the group coordinators look for expired offsets at once."""

    def shortened(*arguments: Any, original: Any = group_coordinator.coordinator_config) -> Any:
        return dataclasses.replace(original(*arguments), retention_check_interval_ms=100, unknown_topic_grace_ms=100)

    world.patch.setattr(group_coordinator, "coordinator_config", shortened)
    world.patch.setattr(time, "time_ns", lambda real=time.time_ns: real() + MONTH_S * 10**9)
    world.patch.setattr(time, "time", lambda real=time.time: real() + MONTH_S)
    world.patch.setattr(partition_replica, "ReplicaContext", partial(ReplicaContext, wall_clock=time.time))


@event()
def broken_version_is_deployed(app: Stage) -> None:
    """The new version cannot start. The deployment raises an error, and the old workers continue."""
    app.wait_for_members()
    members = app.member_ids()
    app.feed()
    with app.failed_deployment():
        app.keep_working()
    assert app.member_ids() == members


@event()
def version_with_wrong_results_is_deployed(app: Stage) -> None:
    """The new version can start, so it replaces the working version. It must use up no record."""
    app.deploy_wrong_version()
    app.feed()
    app.expect_report()
    app.follow_advice()


@event(is_impatient=True)
def model_loads_slowly(app: Stage) -> None:
    """The old version keeps working until the new one is ready."""
    world = app.world
    deployed_ms = world.admin.describe_stage(GROUP).deployed_ms
    with ThreadPoolExecutor(1) as executor, world.dependency.being("loading"):
        deployment = executor.submit(app.redeploy)
        app.wait_for(world.dependency.has_affected_a_call, "a new worker to load its model")
        app.keep_working()
        time.sleep(OUTAGE_S)
        app.keep_working()
        assert not deployment.done()
        assert world.admin.describe_stage(GROUP).deployed_ms == deployed_ms
        app.feed()
    deployment.result()
    assert world.admin.describe_stage(GROUP).deployed_ms > deployed_ms


# The topics


@event()
def source_gains_a_column(app: Feature) -> None:
    app.add_source_column()
    app.keep_working(note="new")


@event()
def source_gains_a_column_before_a_deployment(app: Feature) -> None:
    app.scale(0)
    app.add_source_column()
    app.feed(note="new")
    app.scale(1)
    app.expect_report()
    app.world.admin.alter_topic_schema(TARGET, add={"note": pa.string()})
    app.follow_advice()


@event()
def target_gains_a_column(app: Feature) -> None:
    app.world.admin.alter_topic_schema(TARGET, add={"note": pa.string()})


@event()
def source_gains_partitions(app: Feature) -> None:
    _redeploy_with(app, auto_offset_reset="latest")  # The first records of a new partition must not be skipped.
    app.wait_for_members()
    app.add_source_partition()


@event()
def target_gains_partitions(app: Feature) -> None:
    app.feed()
    app.world.admin.create_partitions(TARGET, PARTITIONS + 1)


@event()
def settings_change(app: Feature) -> None:
    changes = {"compression.type": "zstd", "message.timestamp.type": "LogAppendTime", "flush.messages": 100}
    app.feed()
    for topic in (app.source, TARGET):
        app.world.admin.alter_topic_config(topic, changes)
    app.world.origin.admin.alter_topic_config(SOURCE, changes)
    app.world.admin.alter_cluster_config({"transactional.id.expiration.ms": 1, "producer.id.expiration.ms": 1000})


@event()
def retention_deletes_processed_records(app: Feature) -> None:
    app.expire_source()


@event()
def retention_deletes_waiting_records(app: Feature) -> None:
    app.scale(0)
    waiting = app.feed()
    if app.has_retention:
        app.world.expected -= waiting
    app.expire_source()
    app.feed()
    app.scale(1)
    app.expect_report()
    if app.was_reported:
        app.settings["on_missing"] = "earliest"
    app.follow_advice()


@event()
def data_has_tombstones_and_a_hot_key(app: Feature) -> None:
    world = app.world
    app.scale(2)
    app.wait_for_members()
    world.feed_key(b"deleted", 2)
    world.feed_key(b"hot", HOT_KEY_RECORDS)
    for key in (b"hot", b"deleted", b"never written"):
        world.delete_key(key)
    world.feed_key(b"hot", HOT_KEY_RECORDS)
    app.expect_report()
    if app.was_reported:
        app.settings["on_tombstone"] = "skip"
    app.follow_advice()


@event()
def data_has_nulls_and_large_records(app: Feature) -> None:
    app.add_source_column()
    app.world.admin.alter_topic_schema(TARGET, add={"note": pa.string()})
    app.feed(note=None)
    app.feed(note="x" * LARGE_NOTE_BYTES)


# The user's code


@event()
def dependency_is_down(app: Feature) -> None:
    _redeploy_with(app, max_poll_interval_ms=500, heartbeat_interval_ms=100)
    with app.dependency_down():
        app.feed()
        if app.report is None:
            app.wait_for(app.world.dependency.has_affected_a_call, "a call of the dependency")
        app.expect_report()
    app.follow_advice()


@event()
def dependency_is_down_for_one_record(app: Feature) -> None:
    """The record is the first of its partition. A feature that isolates it must process the last one meanwhile."""
    world = app.world
    if not app.isolates_failures:  # The status reports a loop that has made no progress for this interval.
        _redeploy_with(app, max_poll_interval_ms=500, heartbeat_interval_ms=100)
    with world.dependency.being_down_for(max(world.expected) + 1):
        last = max(app.feed())
        wait_until(world.dependency.has_affected_a_call, TIMEOUT, "a call of the dependency")
        if app.isolates_failures:
            app.wait_for(lambda: last in app.results(), "the result of another record")
        app.expect_report()
    app.follow_advice()


@event(is_impatient=True)
def every_call_is_slow(app: Feature) -> None:
    _redeploy_with(app, max_poll_interval_ms=int(2000 * SLOW_CALL_S))
    with app.world.dependency.being("slow"):
        app.feed()
        app.expect_report()
        if app.was_reported:
            app.producer_overrides["transaction_timeout_ms"] = 60_000
            app.redeploy()
        app.catch_up()


@event()
def call_hangs(app: Feature) -> None:
    _redeploy_with(app, max_poll_interval_ms=500, heartbeat_interval_ms=100)
    with app.world.dependency.being("hanging"):
        _feed_until_a_call_is_affected(app)
        app.expect_report()


@event(is_impatient=True)
def every_call_holds_the_gil(app: Feature) -> None:
    app.producer_overrides["transaction_timeout_ms"] = 60_000
    app.redeploy()
    with app.world.dependency.being("holding the GIL"):
        app.keep_working()


# The cluster


@event()
def connections_are_reset(app: Feature) -> None:
    with app.world.dependency.being("hanging"):
        _feed_until_a_call_is_affected(app)
        app.reset_connections()


@event(is_impatient=True)
def cluster_is_down(app: Feature) -> None:
    app.scale(2)
    app.wait_for_members()
    with app.world.dependency.being("hanging"):
        _feed_until_a_call_is_affected(app)
        app.world.cluster.stop(timeout_s=0)
    time.sleep(OUTAGE_S)
    app.world.cluster.start()


@event()
def cluster_is_restarted(app: Feature) -> None:
    app.feed()
    app.world.cluster.stop()
    app.world.cluster.start()


@event(brokers=3)
def brokers_are_restarted_in_turn(app: Feature) -> None:
    """Stands for an upgrade too. `tests/actors` tests the previous release."""
    world = app.world
    for broker_id in range(3):
        app.feed()
        world.cluster.stop_broker(broker_id)
        world.cluster.start_broker(broker_id)
        app.wait_for(lambda: not world.problems(), "all replicas to be in sync")


@event(brokers=3)
def another_program_has_the_ports_of_a_broker(app: Feature) -> None:
    world = app.world
    ports = ports_of_broker(world.admin, 0)
    app.feed()
    world.cluster.kill_broker(0)
    with foreign_server(ports):
        app.keep_working()
        app.redeploy()  # New clients get that address too.
        app.keep_working()
    world.cluster.start_broker(0)


@event(is_impatient=True)
def disk_fills_up(app: Feature) -> None:
    world = app.world
    app.scale(0)
    for _ in range(3):
        app.feed()
    with world.cluster.full_disk(0):
        app.scale(1)
        app.expect_report()
        time.sleep(OUTAGE_S)
    app.catch_up()


@event(has_users=True)
def second_user_works_in_the_cluster(app: Feature) -> None:
    world = app.world
    world.admin.create_user("guest", PASSWORD)
    kinds = ("topic", "group", "transactional_id")
    world.admin.create_acls([Acl("guest", "all", kind, "guest-", "prefixed") for kind in kinds])
    guest = world.login("guest")
    app.feed()
    with rayqueue.AdminClient(**guest) as admin, rayqueue.Producer(**guest, transactional_id="guest-1") as producer:
        for topic in ("guest-copies", "guest-notes"):
            admin.create_topic(topic, schema=pa.schema({"id": pa.int64()}))
        with producer.transaction():
            producer.produce("guest-notes", {"id": -1})
        assert world.read("guest-notes", group_id="guest-readers", **guest) == [-1]
        assert admin.list_topics() == ["guest-copies", "guest-notes"]
        assert [group.group for group in admin.list_groups()] == ["guest-readers"]

        def take_over(transactional_id: str) -> None:
            with rayqueue.Producer(**guest, transactional_id=transactional_id) as intruder:
                intruder.init_transactions()

        attempts: list[Callable[[], object]] = [
            lambda: world.read(SOURCE, **guest),
            lambda: world.read("guest-notes", group_id=GROUP, **guest),
            lambda: admin.reset_group_offsets(GROUP, {("guest-notes", 0): 0}),
            lambda: admin.delete_group(GROUP),
            lambda: admin.delete_records({(SOURCE, 0): 1}),
            lambda: admin.alter_topic_config(SOURCE, {"retention.ms": 1}),
            lambda: admin.restore_topic("guest-copy", world.admin.describe_topic(SOURCE).remote_uri or world.store),
            admin.describe_health,
            *app.intrusions(guest),
        ]
        for transaction in world.admin.list_transactions(include_idle=True):
            if transaction.transactional_id != "guest-1":
                attempts.append(lambda name=transaction.transactional_id: take_over(name))
                attempts.append(lambda name=transaction.transactional_id: admin.abort_transaction(name))
        for attempt in attempts:
            with pytest.raises(errors.AuthorizationError):
                attempt()


# Restores


@event(is_tiered=True)
def cluster_is_moved(app: Feature) -> None:
    world = app.world
    for topic in (SOURCE, TARGET):
        world.admin.alter_topic_config(topic, {"remote.upload.interval.ms": HOUR_MS})
    if app.has_workers:
        app.keep_working()
    app.scale(0)
    app.feed()
    world.cluster.stop()
    restore_in_a_new_cluster(world)
    world.admin.alter_topic_config(SOURCE, TIERED)
    app.start_after_restore()


@event(is_tiered=True)
def cluster_is_lost(app: Feature) -> None:
    """The source has been uploaded, but the last results have not."""
    world = app.world
    world.admin.alter_topic_config(TARGET, {"remote.upload.interval.ms": HOUR_MS})
    app.keep_working()
    app.scale(0)
    app.feed()
    wait_for_upload(world)
    world.cluster.stop(timeout_s=0)
    restore_in_a_new_cluster(world, force=True)
    app.start_after_restore()


@event(is_tiered=True)
def restore_is_tested(app: Feature) -> None:
    world = app.world
    topic = app.stored_topic
    world.admin.alter_topic_config(topic, {"local.retention.bytes": 0})
    wait_for_upload(world, topic)

    def needs_the_store() -> bool:
        return all(p.local_start_offset for p in world.admin.describe_topic(topic).partitions if p.end_offset)

    wait_until(needs_the_store, TIMEOUT)
    trial = world.start_cluster()
    with rayqueue.AdminClient(trial.bootstrap_servers) as admin:
        with pytest.raises(errors.ConfigError):
            admin.restore_topic(topic)
        admin.restore_topic(topic, read_only=True)
        assert set(world.read(topic, bootstrap_servers=trial.bootstrap_servers)) == world.expected
        app.rehearse(trial)
        app.keep_working()
        admin.delete_topic(topic)
    trial.stop()
    assert set(world.read(topic)) == world.expected


@event(has_backup=True)
def cluster_is_restored_after_a_clean_end(app: Feature) -> None:
    """The workers keep running."""
    world = app.world
    with world.dependency.being("hanging"):
        _feed_until_a_call_is_affected(app)
        world.cluster.stop()
    world.use(world.start_cluster())


@event(has_backup=True)
def cluster_is_lost_and_restored_with_force(app: Feature) -> None:
    """The backup lacks the results of some records, and further records altogether. The workers keep running."""
    world = app.world
    with world.dependency.being("hanging"):
        _feed_until_a_call_is_affected(app)
        world.admin.create_backup()
    later = app.feed()
    app.catch_up()
    world.cluster.stop(timeout_s=0)
    world.use(world.start_cluster("force"))
    app.continue_after_rollback(later)


@event(has_backup=True, is_tiered=True)
def copy_is_started(app: Feature) -> None:
    """Someone starts a copy from the backup, and deletes its topics. The original can still be restored."""
    world = app.world
    for topic in (SOURCE, TARGET):
        world.admin.alter_topic_config(topic, {"local.retention.bytes": 0})
        wait_for_upload(world, topic)
    world.admin.create_backup()
    copy = world.start_cluster("copy")
    with rayqueue.AdminClient(copy.bootstrap_servers) as admin:
        assert admin.list_topics() == world.admin.list_topics()
        for topic in (SOURCE, TARGET):
            assert sorted(world.read(topic, bootstrap_servers=copy.bootstrap_servers)) == sorted(world.read(topic))
        app.keep_working()
        for topic in (SOURCE, TARGET):
            admin.delete_topic(topic)
    copy.stop()
    cluster_is_restored_after_a_clean_end(app)


@event(has_backup=True, is_tiered=True)
def bucket_is_copied_for_a_staging_cluster(app: Feature) -> None:
    """The staging cluster owns the copy, and deletes its topics. The original can still be restored."""
    world = app.world
    for topic in (SOURCE, TARGET):
        world.admin.alter_topic_config(topic, {"local.retention.bytes": 0})
        wait_for_upload(world, topic)
    world.admin.create_backup()
    copied = sorted(world.read(SOURCE))
    config = copy_stores(world.directory / "backup", Path(world.store), world.directory / "staging")
    app.keep_working()
    with (
        InProcessCluster(world.directory / "staging-disks", config={**config, "port": 0}, restore="force") as staging,
        rayqueue.AdminClient(staging.bootstrap_servers) as admin,
    ):
        assert sorted(world.read(SOURCE, bootstrap_servers=staging.bootstrap_servers)) == copied
        for topic in (SOURCE, TARGET):
            admin.delete_topic(topic)
        wait_until(lambda: not admin.list_stored_topics(), TIMEOUT)
    assert len(world.admin.list_stored_topics()) == 2
    cluster_is_restored_after_a_clean_end(app)


def wait_for_upload(world: World, topic: str = SOURCE) -> None:
    wait_until(lambda: all(p.upload_lag == 0 for p in world.admin.describe_topic(topic).partitions), TIMEOUT)


def restore_in_a_new_cluster(world: World, force: bool = False) -> None:
    world.use(world.start_cluster())
    for topic in world.admin.list_stored_topics(world.store):
        world.admin.restore_topic(topic.name, force=force)
