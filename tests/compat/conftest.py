"""Starts the clusters that the suites share. Each cluster starts when the first test needs it."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trustme

import rayqueue
from tests.compat import install
from tests.compat.harness import Cluster, unique_name

TOKEN = "compat-token"
# The outside suites do not expect failovers. With Kafka's session timeout, a busy machine causes fewer of them.
TIMEOUTS = {"broker.session.timeout.ms": 9_000, "process.hang.timeout.ms": 60_000}


@pytest.fixture(scope="session", autouse=True)
def show_installations(pytestconfig: pytest.Config) -> None:
    def report_progress(text: str) -> None:
        with pytestconfig.pluginmanager.get_plugin("capturemanager").global_and_fixture_disabled():
            print(f"\n{text}", flush=True)

    install.report_progress = report_progress


@contextlib.contextmanager
def running_cluster(directory: Path, protocol: str, brokers: int, config: dict[str, Any]) -> Iterator[Cluster]:
    """Runs a cluster for a value of Kafka's `security.protocol`."""
    install.report_progress(f"Starting a {protocol} cluster with {brokers} broker(s)")
    name = unique_name(protocol.lower())
    token = TOKEN if "SASL" in protocol else None
    settings: dict[str, Any] = {"token": token}
    ca_file = None
    if "SSL" in protocol:
        ca_file, certificate_file = directory / f"{name}-ca.pem", directory / f"{name}.pem"
        authority = trustme.CA()
        authority.cert_pem.write_to_path(ca_file)
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate_file)
        settings |= {"security.protocol": "SSL", "ssl.ca.location": str(ca_file)}
        config = {**config, "ssl.certificate.location": str(certificate_file)}
    try:
        servers = rayqueue.start(name, brokers, directory / name, {**TIMEOUTS, **config, **settings}).bootstrap_servers
        settings["bootstrap.servers"] = servers
        with rayqueue.AdminClient(settings) as admin:
            yield Cluster(name, servers, protocol, token, ca_file, admin, settings)
    finally:
        rayqueue.shutdown(name)


@pytest.fixture(scope="session")
def clusters_dir(ray_address: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Connects to Ray, and provides the directory for the data and the logs of all clusters."""
    import ray

    ray.init(address=ray_address, log_to_driver=False, logging_level="ERROR")
    with pytest.MonkeyPatch.context() as patch:
        # If a test disconnects, `rayqueue.start` would otherwise connect to the newest Ray instance on this machine.
        patch.setenv("RAY_ADDRESS", ray_address)
        yield tmp_path_factory.mktemp("clusters")
    ray.shutdown()


@pytest.fixture(scope="session")
def cluster(clusters_dir: Path) -> Iterator[Cluster]:
    """A cluster with three brokers and six Kafka nodes. Like Kafka, it creates topics automatically."""
    config = {"console.enable": False, "num.replica.actors": 2, "auto.create.topics.enable": True}
    with running_cluster(clusters_dir, "PLAINTEXT", 3, config) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def extra_cluster(clusters_dir: Path) -> Iterator[Callable[..., Cluster]]:
    """A function that returns a cluster with a given security protocol and number of brokers, each with one node."""
    config = {"console.enable": False, "num.replica.actors": 1, "num.standby.replica.actors": 0}
    with contextlib.ExitStack() as stack:

        @functools.cache
        def start(protocol: str, brokers: int) -> Cluster:
            return stack.enter_context(running_cluster(clusters_dir, protocol, brokers, config))

        yield start


@pytest.fixture(autouse=True)
def no_server_exception(clusters_dir: Path, caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Fails the test if a server logged an exception. Kafka clients would hide it by reconnecting and retrying."""
    sizes = {log: log.stat().st_size for log in clusters_dir.glob("*/logs/*.log")}
    yield
    # The servers of an in-process cluster have no log files.
    assert not [one for one in caplog.get_records("call") if one.exc_info and one.name.startswith("rayqueue")]
    for log in clusters_dir.glob("*/logs/*.log"):
        text = log.read_bytes()[sizes.get(log, 0) :].decode()
        if "Traceback (most recent call last)" in text:
            pytest.fail(f"A server logged an exception in {log}:\n{text[-5000:]}", pytrace=False)
