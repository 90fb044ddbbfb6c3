"""Manages users, ACLs and quotas with kafka-acls and kafka-configs, which log in with SCRAM."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

import rayqueue
from tests.compat.admin_tools import CONFIGS, TOPICS, command
from tests.compat.harness import PASSWORD, Cluster, run, unique_name

pytestmark = pytest.mark.compat

ACLS = "org.apache.kafka.tools.AclCommand"


@pytest.fixture(scope="module")
def secure(extra_cluster: Callable[..., Cluster]) -> Cluster:
    return extra_cluster("SASL_PLAINTEXT", brokers=1)


@pytest.fixture
def tool(secure: Cluster, tmp_path: Path) -> Callable[..., str]:
    """Runs a tool as a user, and returns its standard output and its standard error."""

    def run_as(user: str, main_class: str, *arguments: object, check: bool = True) -> str:
        login = f'org.apache.kafka.common.security.scram.ScramLoginModule required username="{user}"'
        lines = ["security.protocol=SASL_PLAINTEXT", "sasl.mechanism=SCRAM-SHA-512"]
        (settings := tmp_path / user).write_text(
            "\n".join([*lines, f'sasl.jaas.config={login} password="{PASSWORD}";'])
        )
        result = run(command(secure, main_class, "--command-config", settings, *arguments), check=check)
        return result.stdout + result.stderr

    return run_as


def test_kafka_configs_and_kafka_acls_set_up_a_user(secure: Cluster, tool: Callable[..., str]) -> None:
    operator, user = secure.create_user("all cluster"), unique_name("user")
    topic, hidden = secure.create_topic(1), secure.create_topic(1)
    entity = ["--entity-type=users", f"--entity-name={user}"]
    tool(operator, CONFIGS, *entity, "--alter", f"--add-config=SCRAM-SHA-512=[iterations=8192,password={PASSWORD}]")
    tool(operator, CONFIGS, *entity, "--alter", "--add-config=producer_byte_rate=1024,request_percentage=12.5")
    described = tool(operator, CONFIGS, *entity, "--describe")
    assert "SCRAM-SHA-512=iterations=8192" in described and "producer_byte_rate=1024" in described
    assert [(one.user, one.request_percentage) for one in secure.admin.list_quotas()] == [(user, 12.5)]

    consumer = [f"--allow-principal=User:{user}", "--consumer", f"--topic={topic}", "--group=shop"]
    tool(operator, ACLS, "--add", *consumer)
    assert rayqueue.Acl(user, "read", "group", "shop") in secure.admin.list_acls(user=user)
    assert f"principal=User:{user}, host=*, operation=READ" in tool(operator, ACLS, "--list", f"--topic={topic}")
    listed = tool(user, TOPICS, "--list")
    assert topic in listed and hidden not in listed
    assert "AuthorizationException" in tool(user, TOPICS, "--delete", f"--topic={topic}", check=False)

    tool(operator, ACLS, "--remove", "--force", *consumer)
    tool(operator, CONFIGS, *entity, "--alter", "--delete-config=producer_byte_rate,request_percentage")
    tool(operator, CONFIGS, *entity, "--alter", "--delete-config=SCRAM-SHA-512")
    assert (secure.admin.list_acls(user=user), secure.admin.list_quotas()) == ([], [])
    assert "SaslAuthenticationException" in tool(user, TOPICS, "--list", check=False)
