"""Client certificates, and the renewal of TLS files in a running cluster."""

from __future__ import annotations

import json
import socket
import ssl
import urllib.request
from pathlib import Path

import confluent_kafka
import pytest
import trustme

import rayqueue
from rayqueue import errors
from rayqueue.actors.runtime import actor
from rayqueue.cli.console import request_login_path
from rayqueue.common.network.addresses import parse_addresses
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.network.listener_support import kafka_settings, use_kafka_clients, use_native_clients
from tests.support.certificates import HOST, ca_without_key_usage, issue, node_files, write_ca
from tests.support.cli_support import FAILURE, Cli
from tests.support.env import TIMEOUT

SMALL = {"offsets.topic.num.partitions": 1}


def list_topics(settings) -> list[str]:
    with rayqueue.AdminClient(settings) as admin:
        return admin.list_topics()


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """The internal listener requires a node's certificate, and the external one requests a client's certificate."""
    directory, clients = tmp_path_factory.mktemp("tls"), trustme.CA()
    return {
        "node": node_files(directory, trustme.CA()),
        "clients_ca": write_ca(directory / "clients.pem", clients),
        "client": issue(directory / "client.pem", clients),
    }


@pytest.fixture(scope="module")
def cluster(files, tmp_path_factory):
    config = {
        **SMALL,
        **files["node"],
        "ssl.client.auth": "required",
        "advertised.host": HOST,
        "external.ssl.client.auth": "requested",
        "external.ssl.ca.location": files["clients_ca"],
    }
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), brokers=2, config=config, console=True) as cluster:
        yield cluster


@pytest.fixture
def internal(cluster, files):
    return {**files["node"], "bootstrap.servers": cluster.internal_bootstrap_servers, "token": cluster.token}


@pytest.mark.slow
def test_members_and_clients_work_with_required_certificates(cluster, internal):
    topic = use_native_clients(internal)
    tls = {name: value for name, value in internal.items() if name.startswith("ssl.")}
    tls["ssl.key.location"] = tls["ssl.certificate.location"]
    use_kafka_clients(kafka_settings(internal["bootstrap.servers"], cluster.token, "SASL_SSL") | tls, topic)


def test_required_certificate_must_come_from_the_listeners_ca(files, internal):
    for certificate in (None, files["client"]):
        with pytest.raises(errors.AuthenticationError):
            list_topics({**internal, "ssl.certificate.location": certificate})


def test_certificate_logs_in_as_the_user_with_its_common_name(tmp_path):
    ca, path = trustme.CA(), str(tmp_path / "ana.pem")
    tls = node_files(tmp_path, ca)
    ca.issue_cert(HOST, common_name="ana").private_key_and_cert_chain_pem.write_to_path(path)
    config = {**SMALL, **tls, "token": "secret-token-0123456789", "ssl.client.auth": "requested"}
    with InProcessCluster(tmp_path / "cluster", config=config) as cluster:
        user = {**tls, "bootstrap.servers": cluster.bootstrap_servers, "ssl.certificate.location": path}
        with rayqueue.AdminClient({**user, "token": cluster.token}) as admin:  # The token takes precedence.
            for topic in ("own", "other"):
                admin.create_topic(topic)
            admin.create_acls([rayqueue.Acl("ana", "describe", "topic", "own")])
            with pytest.raises(errors.AuthenticationError):
                list_topics(user)
            admin.create_user("ana")
        assert list_topics(user) == ["own"]
        kafka = confluent_kafka.Producer({**user, "ssl.key.location": path})
        assert list(kafka.list_topics(timeout=TIMEOUT).topics) == ["own"]


@pytest.mark.slow
def test_requested_certificate_is_optional_but_verified(cluster, files, internal):
    external = {**internal, "bootstrap.servers": cluster.bootstrap_servers}
    for certificate in (None, files["client"]):
        assert list_topics({**external, "ssl.certificate.location": certificate}) == list_topics(internal)
    with pytest.raises(errors.AuthenticationError):
        list_topics(external)


@pytest.mark.slow
def test_command_line_presents_a_certificate(cluster, internal):
    cli = Cli(cluster.internal_bootstrap_servers)
    options = ["--token", cluster.token, "--ssl-ca-location", internal["ssl.ca.location"]]
    cli("topic", "list", *options, status=FAILURE)
    cli("topic", "list", *options, "--ssl-certificate-location", internal["ssl.certificate.location"])


@pytest.mark.slow
def test_console_needs_no_certificate_and_reaches_the_brokers(cluster, internal):
    headers = {"Authorization": f"Bearer {cluster.token}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"{cluster.console_url}/api/topics", json.dumps({"name": "new"}).encode(), headers)
    https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=internal["ssl.ca.location"]))
    urllib.request.build_opener(urllib.request.ProxyHandler({}), https).open(request, timeout=TIMEOUT).close()
    assert "new" in list_topics(internal)


@pytest.mark.slow
def test_all_files_are_renewed_without_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(actor, "CERTIFICATE_CHECK_INTERVAL_S", 0.05)
    tls = node_files(tmp_path, trustme.CA())
    (tmp_path / "old").mkdir()
    old = {name: str(tmp_path / "old" / Path(tls[name]).name) for name in tls if name.startswith("ssl.")}
    for name, path in old.items():
        Path(path).write_bytes(Path(tls[name]).read_bytes())
    config = {**SMALL, **tls, "ssl.client.auth": "required", "advertised.host": HOST}
    with InProcessCluster(tmp_path / "cluster", brokers=2, config=config) as cluster:
        settings = {**tls, "bootstrap.servers": cluster.bootstrap_servers, "token": cluster.token}
        with rayqueue.AdminClient(settings) as admin:

            def processes_with_problems() -> int:
                return sum(bool(process.problem) for process in admin.describe_health().processes)

            count = len(admin.describe_health().processes)
            Path(tls["ssl.certificate.location"]).write_text("This is half of a certificate.")
            wait_until(lambda: processes_with_problems() == count)
            admin.create_topic(
                "during", replication_factor=1
            )  # This client and the coordinator both use their previous files.

            node_files(tmp_path, trustme.CA())
            wait_until(lambda: admin.describe_health().healthy and not processes_with_problems())
            cluster.stop_replica(0)
            cluster.start_replica(0)
            assert admin.describe_topic("during").partitions[0].end_offset == 0  # It needs a new connection.
        use_native_clients(settings)
        with pytest.raises(errors.AuthenticationError):
            list_topics({**settings, "ssl.certificate.location": old["ssl.certificate.location"]})
        context = ssl.create_default_context(cafile=old["ssl.ca.location"])
        for servers in (cluster.bootstrap_servers, cluster.internal_bootstrap_servers):
            with (
                socket.create_connection(parse_addresses(servers)[0], TIMEOUT) as sock,
                pytest.raises(ssl.SSLCertVerificationError),
            ):
                context.wrap_socket(sock, server_hostname=HOST)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["without key usage", "intermediate"])
def test_servers_and_all_clients_accept_the_same_ca(tmp_path: Path, kind: str):
    ca = trustme.CA().create_child_ca() if kind == "intermediate" else ca_without_key_usage()
    tls = node_files(tmp_path, ca)
    config = {**SMALL, **tls, "ssl.client.auth": "required"}
    with InProcessCluster(tmp_path / "data", brokers=2, config=config, console=True) as cluster:
        settings = {**tls, "bootstrap.servers": cluster.bootstrap_servers}
        with rayqueue.AdminClient(settings) as admin, rayqueue.Producer(settings) as producer:
            admin.create_topic("orders")
            producer.produce("orders", b"\0\0\0\0\1").result(TIMEOUT)
        settings |= {f"schema.registry.{name}": path for name, path in tls.items() if name.startswith("ssl.")}
        settings |= {"value.format": "registry", "schema.registry.url": cluster.schema_registry_url}
        # The registry responds that it has no schema with this id.
        with (
            rayqueue.Consumer("orders", stop_at="latest", **settings) as reader,
            pytest.raises(errors.UndecodableValue),
        ):
            list(reader)
        assert request_login_path(cluster.console_url, "token", tls["ssl.ca.location"])
