"""The controller's rules for the feature level."""

from __future__ import annotations

import dataclasses

import pytest
from msgspec.structs import replace

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.metadata import records as metadata
from rayqueue.common.metadata.state import ClusterState, MetadataImage
from rayqueue.common.protocol import controller as rpc
from rayqueue.common.protocol.features import THIS_RELEASE, Release
from rayqueue.errors import UnsupportedVersion
from rayqueue.server.controller import brokers
from rayqueue.server.controller.features import RaiseFeatureLevel, check_records, raise_feature_level
from rayqueue.server.controller.settings import StartSettings, plan_start

OLD, NEW = Release("0.2.0", 1, 1), Release("0.3.0", 1, 2)
PROCESSES = [
    metadata.CoordinatorRecord(0, "directory", "coordinator", "host", 1, "node", NEW),
    metadata.BrokerRecord(0, "directory", "broker", "host", 2, "node", 1, "", NEW),
    metadata.ReplicaActorRecord(0, 0, "replica", "host", 3, NEW),
    metadata.GroupActorRecord(0, "groups", "host", 4, NEW),
    metadata.ConsoleRecord(0, "console", "host", 5, NEW),
]
OLD_BROKER = metadata.BrokerRecord(1, "other", "old broker", "host", 6, "node", 1, "", OLD)
FENCED, REMOVED = metadata.BrokerFencingRecord(1, True), metadata.BrokerDrainRecord(1, rpc.DrainReason.REMOVAL)
WITH_REPLICA = [
    metadata.TopicRecord("t", b"id", UNTYPED),
    metadata.PartitionRecord(b"id", 0, [0, 1], 0, isr=[0], elr=[], leader=0, leader_epoch=0, partition_epoch=0),
]


def cluster(*records: metadata.Record, level: int = 1) -> MetadataImage:
    image = MetadataImage()
    for record in (metadata.ClusterRecord("cluster", 0, level), *records):
        image.replay(record)
    return image


def finalize(state: ClusterState, level: int = 2) -> int:
    state.replay_all(raise_feature_level(state, RaiseFeatureLevel(level)).records)
    return state.feature_level


def test_level_rises_once_and_never_falls():
    state = cluster(*PROCESSES).state
    assert finalize(state) == 2
    assert raise_feature_level(state, RaiseFeatureLevel(2)).records == []
    assert state.snapshot_records()[0] == metadata.ClusterRecord("cluster", 0, 2)
    for level in (1, 3):
        with pytest.raises(UnsupportedVersion):
            finalize(state, level)


@pytest.mark.parametrize("process", PROCESSES, ids=lambda record: record.incarnation)
def test_any_process_with_the_old_release_keeps_the_level(process):
    with pytest.raises(UnsupportedVersion):
        finalize(cluster(*PROCESSES, replace(process, release=OLD)).state)


@pytest.mark.parametrize("records", [[FENCED], [REMOVED], [*WITH_REPLICA, FENCED, REMOVED]])
def test_broker_that_may_return_keeps_the_level(records):
    with pytest.raises(UnsupportedVersion):
        finalize(cluster(*PROCESSES, OLD_BROKER, *records).state)


def test_removed_broker_and_disabled_console_do_not_keep_the_level():
    console = [replace(PROCESSES[-1], release=OLD), metadata.SettingsRecord(1, {"console.enable": "false"})]
    assert finalize(cluster(*PROCESSES, OLD_BROKER, FENCED, REMOVED, *console).state) == 2


@pytest.mark.parametrize(
    ("register", "request_"),
    [
        (brokers.register_coordinator, rpc.RegisterCoordinator(0, "directory", "new", "host", 1, "node")),
        (brokers.register_broker, rpc.RegisterBroker(0, "directory", "new", "host", 1, "node", 1)),
        (brokers.register_replica_actor, rpc.RegisterReplicaActor(0, 0, "new", "host", 1, 1)),
        (brokers.register_group_actor, rpc.RegisterGroupActor(0, "new", "host", 1)),
        (brokers.register_console, rpc.RegisterConsole(0, "new", "host", 1)),
    ],
)
def test_process_registers_only_if_it_supports_the_level(register, request_):
    assert register(cluster(*PROCESSES), replace(request_, release=OLD)).records[0].release == OLD
    for release in (OLD, Release("0.5.0", 3, 4)):
        with pytest.raises(UnsupportedVersion):
            register(cluster(*PROCESSES, level=2), replace(request_, release=release))


def test_release_refuses_a_log_above_its_levels():
    too_high = metadata.ClusterRecord("cluster", 0, THIS_RELEASE.max_level + 1)
    with pytest.raises(UnsupportedVersion):
        metadata.decode_record(metadata.encode_record(too_high))


def test_start_accepts_a_setting_of_the_level_to_which_it_raises_the_cluster(monkeypatch):
    settings, request = BrokerConfig.settings(), StartSettings({"max.partitions": "10"})
    declared = settings["max.partitions"]
    monkeypatch.setitem(settings, "max.partitions", dataclasses.replace(declared, level=THIS_RELEASE.min_level))
    assert plan_start(cluster().state, request).values == request.changes
    monkeypatch.setitem(settings, "max.partitions", dataclasses.replace(declared, level=THIS_RELEASE.min_level + 1))
    with pytest.raises(UnsupportedVersion):
        plan_start(cluster().state, request)


def test_record_and_setting_of_a_higher_level_wait_for_that_level(monkeypatch):
    monkeypatch.setattr(metadata.ClusterSizeRecord, "required_level", 2)
    for settings, name in ((TopicConfig.settings(), "retention.ms"), (BrokerConfig.settings(), "max.partitions")):
        monkeypatch.setitem(settings, name, dataclasses.replace(settings[name], level=2))
    for record in (
        metadata.ClusterSizeRecord(3),
        metadata.ConfigRecord(b"id", "retention.ms", "1"),
        metadata.SettingsRecord(1, {"retention.ms": "1"}),
        metadata.SettingsRecord(1, {"max.partitions": "10"}),
    ):
        check_records(cluster(level=2).state, [record])
        with pytest.raises(UnsupportedVersion):
            check_records(cluster().state, [record])
