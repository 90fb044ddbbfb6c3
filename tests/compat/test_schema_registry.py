"""Uses the schema registry with Confluent's Java client, and kills the broker that the client is using."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable

import pytest

import rayqueue
from tests.compat import install
from tests.compat.harness import PASSWORD, PROGRAMS_DIR, TIMEOUT_S, Cluster

pytestmark = [pytest.mark.compat, pytest.mark.timeout(2 * TIMEOUT_S)]


def test_java_client_continues_after_its_broker_is_killed(extra_cluster: Callable[..., Cluster]) -> None:
    cluster = extra_cluster("SASL_PLAINTEXT", brokers=2)
    user, urls = cluster.create_user("all topic *", "alter cluster"), rayqueue.connect(cluster.name).schema_registry_url
    status = rayqueue.status(cluster.name)
    assert status.schema_registry_url == urls
    brokers = {f"http://{one.endpoint}": one.pid for one in status.processes if one.role == "broker"}
    command = [*install.confluent_client(), PROGRAMS_DIR / "RegistryClient.java", urls, f"{user}:{PASSWORD}"]

    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        try:
            os.kill(brokers[program.stdout.readline().strip()], signal.SIGKILL)
            program.communicate("\n", TIMEOUT_S)
        finally:
            program.kill()

    assert program.returncode == 0
    assert [one.subject for one in cluster.admin.list_subjects()] == ["imported-value", "java.Part", "proto-value"]
