"""Starts the clusters that the suites share. Each cluster starts when the first test needs it."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trustme

import rayqueue
from tests.compat import install
from tests.compat.harness import Cluster

CONFIG = {
    # Each replica actor is a Kafka node, so the clients see two nodes for each broker.
    "num.replica.actors": 2,
    # This is Kafka's default, and the outside suites rely on it.
    "auto.create.topics.enable": True,
}
TOKEN = "compat-token"


@pytest.fixture(scope="session", autouse=True)
def show_installations(pytestconfig: pytest.Config) -> None:
    def report_progress(text: str) -> None:
        with pytestconfig.pluginmanager.get_plugin("capturemanager").global_and_fixture_disabled():
            print(f"\n{text}", flush=True)

    install.report_progress = report_progress


@pytest.fixture(scope="session")
def clusters_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("clusters")


@pytest.fixture(scope="session")
def cluster_with(ray_address: str, clusters_dir: Path) -> Iterator[Callable[[str], Cluster]]:
    """A function that returns the cluster for a value of Kafka's `security.protocol`."""
    import ray

    @functools.cache
    def start(protocol: str) -> Cluster:
        name = protocol.lower().replace("_", "-")
        token = TOKEN if "SASL" in protocol else None
        ca_file = None
        config, settings = {**CONFIG, "token": token}, {"token": token}
        if "SSL" in protocol:
            ca_file, certificate_file = clusters_dir / f"{name}-ca.pem", clusters_dir / f"{name}.pem"
            authority = trustme.CA()
            authority.cert_pem.write_to_path(ca_file)
            authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate_file)
            settings |= {"security.protocol": "SSL", "ssl.ca.location": str(ca_file)}
            config |= {**settings, "ssl.certificate.location": str(certificate_file)}
        # Only a few short tests use SASL without TLS, or TLS without SASL.
        brokers = 3 if protocol in ("PLAINTEXT", "SASL_SSL") else 1
        install.report_progress(f"Starting a {protocol} cluster with {brokers} broker(s)")
        stack.callback(rayqueue.shutdown, name)
        servers = rayqueue.start(name, brokers, clusters_dir / name, config).bootstrap_servers
        settings["bootstrap.servers"] = servers
        return Cluster(name, servers, token, ca_file, stack.enter_context(rayqueue.AdminClient(settings)), settings)

    with contextlib.ExitStack() as stack:
        ray.init(address=ray_address, log_to_driver=False, logging_level="ERROR")
        stack.callback(ray.shutdown)
        yield start


@pytest.fixture
def cluster(cluster_with: Callable[[str], Cluster]) -> Cluster:
    return cluster_with("PLAINTEXT")


@pytest.fixture(autouse=True)
def no_server_exception(clusters_dir: Path) -> Iterator[None]:
    """Fails the test if a server logged an exception. Kafka clients would hide it by reconnecting and retrying."""
    sizes = {log: log.stat().st_size for log in clusters_dir.glob("*/logs/*.log")}
    yield
    for log in clusters_dir.glob("*/logs/*.log"):
        text = log.read_bytes()[sizes.get(log, 0) :].decode()
        if "Traceback (most recent call last)" in text:
            pytest.fail(f"A server logged an exception in {log}:\n{text[-5000:]}", pytrace=False)
