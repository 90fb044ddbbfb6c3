"""A local cluster admits its own Unix user without the token, and no other."""

import http.client
import json
import os
import stat
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest

import rayqueue
from rayqueue.client import proxy as proxy_module
from rayqueue.common.protocol.controller import METADATA, MetadataRequest
from rayqueue.common.protocol.groups import FIND_GROUP_COORDINATOR, FindGroupCoordinatorRequest
from rayqueue.errors import AuthenticationError, AuthorizationError
from rayqueue.server.network import access
from rayqueue.testing import InProcessCluster
from tests.common.security.visit import HOST, admits_http, visit
from tests.server.network.listener_support import running_proxy
from tests.support.raw_connection import RawConnection

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), console=True) as cluster:
        with rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
            admin.create_topic("salaries", 1)
            admin.create_user("ana", "a long password")
        yield cluster


def port_of(servers):
    return int(servers.rpartition(":")[2])


def direct_ports(cluster):
    broker = port_of(cluster.bootstrap_servers)
    with closing(RawConnection(HOST, broker, cluster.token)) as connection:
        metadata = connection.call(METADATA, MetadataRequest(["salaries"]))
        groups = connection.call(FIND_GROUP_COORDINATOR, FindGroupCoordinatorRequest("g")).port
    kafka = [broker, metadata.topics[0].partitions[0].port]
    console = urlsplit(cluster.console_url).port
    return {
        "brokers": [broker],
        "kafka": kafka,
        "native": [*kafka, groups, metadata.coordinator_port],
        "console": console,
    }


def proxy_ports(cluster, proxy):
    """Returns the ports of a proxy, which does not forward the console."""
    ports = direct_ports(cluster) | {"brokers": [port_of(proxy.bootstrap_servers)]}
    with closing(RawConnection(HOST, ports["brokers"][0], cluster.token)) as connection:
        metadata = connection.call(METADATA, MetadataRequest(["salaries"]))
    kafka = [*ports["brokers"], metadata.topics[0].partitions[0].port]
    return ports | {"kafka": kafka, "native": [*kafka, metadata.coordinator_port]}


def through_proxy(results):
    return {admitted for name, admitted in results.items() if not name.startswith("/")}


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="A second Unix user needs root on Linux.")
def test_second_unix_user_needs_the_token_on_each_port_and_through_the_owners_proxy(cluster):
    with running_proxy({"bootstrap.servers": cluster.bootstrap_servers}) as proxy:
        for ports in (direct_ports(cluster), proxy_ports(cluster, proxy)):
            command, text = [sys.executable, "-m", "tests.common.security.visit"], json.dumps([ports, cluster.token])
            run = subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, cwd=ROOT, check=True)
            results = {who: set(admitted.values()) for who, admitted in json.loads(run.stdout).items()}
            assert results == {"owner": {True}, "other": {False}, "other with the token": {True}}


def test_peer_that_is_not_known_to_be_the_owner_needs_the_token(cluster, monkeypatch):
    ports = direct_ports(cluster)
    assert set(visit(ports).values()) == {True}
    monkeypatch.setattr(access, "is_same_user", lambda sock: False)
    assert set(visit(ports).values()) == {False}
    assert set(visit(ports, cluster.token).values()) == {True}


def test_proxy_passes_the_owners_access_only_to_the_same_unix_user(cluster, monkeypatch):
    with running_proxy({"bootstrap.servers": cluster.bootstrap_servers}) as proxy:
        ports = proxy_ports(cluster, proxy)
        assert through_proxy(visit(ports)) == {True}
        monkeypatch.setattr(proxy_module, "is_same_user", lambda sock: False)
        assert through_proxy(visit(ports)) == {False}


def test_proxy_of_a_user_cannot_claim_that_its_client_is_the_owner(cluster):
    login = {"sasl.username": "ana", "sasl.password": "a long password"}
    with running_proxy({"bootstrap.servers": cluster.bootstrap_servers, **login}) as proxy:
        assert not admits_http(port_of(proxy.bootstrap_servers), "/subjects", None)


def test_owner_that_logs_in_as_a_user_has_only_its_permissions(cluster):
    for password, error in (("a long password", AuthorizationError), ("wrong", AuthenticationError)):
        login = {"sasl.username": "ana", "sasl.password": password}
        with rayqueue.AdminClient(cluster.bootstrap_servers, **login) as admin, pytest.raises(error):
            admin.delete_topic("salaries")


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "localhost:1"}, 200),
        ({"Authorization": "Bearer the-token-of-another-cluster"}, 200),
        ({"Forwarded": "for=192.0.2.1"}, 401),
        ({"X-Forwarded-For": "127.0.0.1"}, 401),
        ({"X-Real-IP": "192.0.2.1"}, 401),
        ({"Host": "rebound.example"}, 403),
        ({"Host": "rebound.example", "Authorization": "Bearer wrong"}, 403),
    ],
)
def test_request_for_another_party_is_not_the_owners(cluster, headers, status):
    ports = direct_ports(cluster)
    for port, path in ((ports["console"], "/api/topics"), (ports["brokers"][0], "/subjects")):
        with closing(http.client.HTTPConnection(HOST, port, timeout=30)) as connection:
            statuses = []
            # A reverse proxy or a browser sends the requests of several parties on one connection.
            for one in ({}, headers, headers | {"Authorization": f"Bearer {cluster.token}"}):
                connection.request("GET", path, headers=one)
                with connection.getresponse() as response:
                    response.read()
                    statuses.append(response.status)
            assert statuses == [200, status, 200]


def test_cluster_that_has_required_a_token_never_admits_its_owner(tmp_path):
    with InProcessCluster(tmp_path) as cluster:
        token = cluster.token
        assert stat.S_IMODE((tmp_path / "token").stat().st_mode) == 0o600
        with rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
            admin.create_topic("salaries", 1)
    with InProcessCluster(tmp_path, config={"listen.host": "0.0.0.0"}):
        pass  # An in-process cluster stores the setting, but listens only on the loopback address.
    with InProcessCluster(tmp_path, config={"listen.host": None}, console=True) as cluster:
        assert cluster.token == token
        assert set(visit(direct_ports(cluster)).values()) == {False}
        with running_proxy({"bootstrap.servers": cluster.bootstrap_servers, "token": token}) as proxy:
            assert set(visit(proxy_ports(cluster, proxy)).values()) == {False}


def test_generated_token_does_not_return_after_a_supplied_one(tmp_path):
    with InProcessCluster(tmp_path) as cluster:
        first = cluster.token
    with (
        InProcessCluster(tmp_path, config={"token": "supplied"}) as cluster,
        rayqueue.AdminClient(cluster.bootstrap_servers, token="supplied") as admin,
    ):
        admin.alter_cluster_config({"token": None})
    with InProcessCluster(tmp_path) as cluster:
        assert cluster.token not in (first, "supplied")
