"""The member token, TLS between the actors, and the modes of their files."""

from __future__ import annotations

import asyncio
import logging
import os
import pickle
import ssl
from pathlib import Path

import pytest
import trustme

import rayqueue
from rayqueue import errors
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.network.connection import Connector
from rayqueue.common.protocol import controller as rpc
from rayqueue.testing import InProcessCluster, wait_until
from tests.actors.servers import HOST, MEMBER_TOKEN, TIMEOUT_S, Servers, call, tls_config, wait_for_state

MEMBER_REQUESTS = [
    (rpc.HEARTBEAT, rpc.HeartbeatRequest("forged", 0, 0, 0)),
    (rpc.RAFT, rpc.RaftRequest(b"")),
    (rpc.REGISTER_BROKER, rpc.RegisterBroker(0, "directory", "forged", HOST, 1, "node", 1)),
    (rpc.REGISTER_GROUP_ACTOR, rpc.RegisterGroupActor(0, "forged", HOST, 1)),
]


@pytest.mark.slow
@pytest.mark.parametrize("client_token", [None, "the-client-token"])
def test_clients_cannot_send_the_requests_of_members(servers: Servers, client_token):
    coordinator = servers.active_coordinator(token="the-client-token", admits_owner=client_token is None)
    assert call(coordinator, rpc.METADATA, rpc.MetadataRequest(None), client_token).brokers == []
    for api, request in MEMBER_REQUESTS:
        with pytest.raises(errors.AuthenticationError):
            call(coordinator, api, request, client_token)


def test_broker_with_the_wrong_member_token_reports_it(servers: Servers):
    broker = servers.broker(servers.active_coordinator(), member_token="wrong")
    assert wait_for_state(broker, "failed").error == errors.AuthenticationError.code


@pytest.mark.slow
def test_member_token_is_stored_but_never_shown(servers: Servers, caplog):
    caplog.set_level(logging.DEBUG)
    coordinator = servers.active_coordinator()
    broker = servers.running_broker(coordinator)
    assert (servers.data_dir / "member-token").read_text().strip() == MEMBER_TOKEN
    assert MEMBER_TOKEN.encode() not in pickle.dumps([coordinator.overview(), coordinator.report(), broker.report()])
    assert MEMBER_TOKEN not in f"{coordinator.options} {broker.options} {caplog.text}"


@pytest.mark.slow
def test_all_files_and_directories_are_private(tmp_path):
    data_dir, umask = tmp_path / "parent" / "data", os.umask(0)
    try:
        with InProcessCluster(data_dir) as cluster, rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
            admin.create_topic("t")
            with rayqueue.Consumer(bootstrap_servers=cluster.bootstrap_servers, group_id="g") as consumer:
                consumer.commit(offsets={("t", 0): 0})
    finally:
        os.umask(umask)
    assert [path for path in tmp_path.rglob("*") if path.stat().st_mode & 0o077] == []


@pytest.mark.slow
def test_listeners_and_replication_use_tls(tmp_path):
    ca, context = trustme.CA(), ssl.create_default_context()
    ca.configure_trust(context)

    async def request(port: int, api=None, message=None, tls=context):
        connection = await Connector("", tls=tls).connect(HOST, port, TIMEOUT_S)
        try:
            return await connection.call(api, message, TIMEOUT_S) if api else connection.handshake.identity
        finally:
            connection.close()

    with InProcessCluster(tmp_path / "data", brokers=2, coordinators=3, config=tls_config(tmp_path, ca)) as cluster:
        active = cluster._coordinators[cluster.active_coordinator_id]
        topic = rpc.TopicSpec("t", 1, 2, {}, b"", "")
        created = asyncio.run(request(active.port, rpc.CREATE_TOPICS, rpc.CreateTopicsRequest([topic], 10_000)))
        assert created.results[0].error == 0
        # A follower rejoins the ISR only after it has connected to the leader.
        cluster.stop_replica(0)
        wait_until(lambda: active.overview().metadata.topics[0].partitions[0].isr == [1])
        cluster.start_replica(0)
        wait_until(lambda: len(active.overview().metadata.topics[0].partitions[0].isr) == 2)
        cluster.start_group_coordinator(0)
        for actor in (active, cluster._brokers[0], cluster._replicas[0, 0], cluster._groups[0]):
            assert asyncio.run(request(actor.port)).incarnation == actor.incarnation
            with pytest.raises((errors.BrokerNotAvailable, errors.ProtocolError)):
                asyncio.run(request(actor.port, tls=None))


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["untrusted issuer", "wrong host"])
def test_broker_rejects_a_coordinator_with_an_invalid_certificate(servers: Servers, tmp_path, fault):
    config = tls_config(tmp_path, trustme.CA(), "other.example" if fault == "wrong host" else HOST)
    if fault == "untrusted issuer":
        trustme.CA().cert_pem.write_to_path(config["ssl.ca.location"])
    broker = servers.broker(servers.active_coordinator(config))
    assert wait_for_state(broker, "failed").error == errors.AuthenticationError.code


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ca", "certificate", "key"])
@pytest.mark.parametrize("fault", [Path.unlink, lambda path: path.write_text("garbage")], ids=["missing", "invalid"])
def test_bad_tls_file_is_reported_until_it_is_fixed(servers: Servers, tmp_path, name, fault):
    config = tls_config(tmp_path, trustme.CA())
    path = tmp_path / name
    content = path.read_bytes()
    fault(path)
    coordinator = servers.coordinator(config)
    report = wait_for_state(coordinator, "failed")
    assert (report.error, report.port) == (errors.ConfigError.code, 0)
    assert str(path) in report.problem
    path.write_bytes(content)
    wait_for_state(coordinator, "running")


@pytest.mark.parametrize(
    "config",
    [
        {"security.protocol": "SSL"},
        {"ssl.certificate.location": "certificate.pem"},
        {"broker.heartbeat.interval.ms": 1500},
        {"broker.session.timeout.ms": 60_000, "process.hang.timeout.ms": 10_000},
    ],
)
def test_contradictory_settings_are_rejected(config):
    with pytest.raises(errors.ConfigError):
        BrokerConfig.parse(config)
