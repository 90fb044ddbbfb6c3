"""The settings with which a cluster starts, and the records that a change produces."""

from __future__ import annotations

import pytest

from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.metadata.records import ClusterRecord, PartitionRecord, SettingsRecord, TopicRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.controller import TokenSource
from rayqueue.errors import ConfigError, UnsupportedVersion
from rayqueue.server.controller.settings import StartSettings, plan_start, settings_records

BARE = StartSettings()
TLS = {"security.protocol": "SSL", "ssl.certificate.location": "node.pem"}


def existing(*records) -> ClusterState:
    state = ClusterState()
    state.replay_all([ClusterRecord("cluster", 0), *records])
    return state


def test_bare_start_returns_the_stored_settings():
    request = StartSettings(TLS, node_selector={"pool": "a"}, has_broker_count=True, on_network=True)
    stored = plan_start(ClusterState(), request)
    assert (stored.version, stored.token, stored.has_broker_count) == (1, TokenSource.GENERATED, True)
    assert plan_start(existing(stored), BARE) == stored


def test_cluster_gets_a_token_when_it_first_listens_on_the_network():
    stored = plan_start(ClusterState(), BARE)
    assert stored.token is TokenSource.NONE
    for request in (StartSettings(on_network=True), StartSettings({"listen.host": "0.0.0.0"})):
        assert plan_start(existing(stored), request).token is TokenSource.GENERATED


def test_start_cannot_turn_tls_off():
    state = existing(SettingsRecord(1, TLS))
    with pytest.raises(ConfigError):
        plan_start(state, StartSettings(dict.fromkeys(TLS)))
    assert plan_start(state, StartSettings({"ssl.certificate.location": "new.pem"})).version == 2


def test_settings_of_an_earlier_start_are_not_stored_again():
    state = existing(SettingsRecord(2, {"retention.ms": "-1"}))
    assert settings_records(state, SettingsRecord(1)) == settings_records(state, SettingsRecord(2)) == []
    assert settings_records(state, SettingsRecord(3)) == [SettingsRecord(3)]


def test_lower_default_of_min_insync_replicas_clears_the_eligible_leaders():
    partition = PartitionRecord(b"id", 0, [0, 1, 2], 0, isr=[0], elr=[1], leader=0, leader_epoch=0, partition_epoch=0)
    state = existing(SettingsRecord(1), TopicRecord("t", b"id", UNTYPED), partition)
    state.replay_all(settings_records(state, SettingsRecord(2, {"min.insync.replicas": "1"})))
    assert state.partition(b"id", 0).elr == []


def test_setting_of_a_newer_release_stops_the_replay():
    with pytest.raises(UnsupportedVersion):
        existing(SettingsRecord(1, {"setting.of.the.future": "1"}))
