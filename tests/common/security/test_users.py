"""Users and their logins, with native clients and Kafka clients."""

from __future__ import annotations

import asyncio
import json
import logging
from contextlib import closing
from pathlib import Path

import confluent_kafka
import confluent_kafka.admin as kafka_admin
import kafka
import pytest

import rayqueue
from rayqueue import errors
from rayqueue.testing import InProcessCluster
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.server.schema_registry.support import Rest, basic
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, take, unique_name

MECHANISMS = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"]


def can_log_in(settings: dict) -> bool:
    with rayqueue.AdminClient(**settings) as admin:
        try:
            admin.list_topics()
        except errors.AuthenticationError:
            return False
    return True


@pytest.mark.slow
@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_clients_log_in(env: SecureEnv, mechanism: str):
    topic = env.topic()
    user = env.user(f"write topic {topic}")
    with rayqueue.Producer(**env.login(user, sasl_mechanism=mechanism)) as native:
        native.produce(topic, b"native").result(TIMEOUT)
    producer = confluent_kafka.Producer(env.kafka_login(user, sasl_mechanism=mechanism))
    producer.produce(topic, b"librdkafka")
    assert producer.flush(TIMEOUT) == 0
    python = kafka.KafkaProducer(
        bootstrap_servers=env.cluster.bootstrap_servers,
        security_protocol="SASL_PLAINTEXT",
        sasl_mechanism=mechanism,
        sasl_plain_username=user,
        sasl_plain_password=PASSWORD,
    )
    with closing(python):
        python.send(topic, b"kafka-python").get(TIMEOUT)
    assert env.admin.describe_topic(topic).records == 3


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_error_does_not_show_whether_the_user_exists(env: SecureEnv, mechanism: str):
    messages = set()
    for user in (env.user(), "nobody"):
        settings = env.login(user, sasl_mechanism=mechanism, sasl_password="wrong")
        with rayqueue.AdminClient(**settings) as admin, pytest.raises(errors.AuthenticationError) as caught:
            admin.list_topics()
        messages.add(str(caught.value))
    assert len(messages) == 1


def test_user_does_not_use_the_token_of_the_environment(env: SecureEnv, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("RAYQUEUE_TOKEN", TOKEN)
    with rayqueue.AdminClient(**env.login(env.user())) as admin, pytest.raises(errors.ClusterAuthorizationFailed):
        admin.list_users()


def test_users_are_created_changed_and_deleted(env: SecureEnv):
    name = unique_name("a=b,c")
    env.admin.create_user(name, PASSWORD)
    with pytest.raises(errors.UserAlreadyExists):
        env.admin.create_user(name, "another")
    assert can_log_in(env.login(name))

    env.admin.alter_user(name, "new")
    assert (can_log_in(env.login(name)), can_log_in(env.login(name, sasl_password="new"))) == (False, True)
    assert {user.name: user.mechanisms for user in env.admin.list_users()}[name] == MECHANISMS[1:]

    env.admin.delete_user(name)
    assert not can_log_in(env.login(name, sasl_password="new"))
    for change in (lambda: env.admin.delete_user(name), lambda: env.admin.alter_user(name, "new")):
        with pytest.raises(errors.UserNotFound):
            change()


@pytest.mark.parametrize(("name", "password"), [("", "p"), ("*", "p"), ("a\nb", "p"), ("a", ""), ("a", "secret\n")])
def test_invalid_user_is_rejected(env: SecureEnv, name: str, password: str):
    with pytest.raises(errors.ConfigError) as caught:
        env.admin.create_user(name, password)
    assert "secret" not in str(caught.value)


def test_deleting_a_user_ends_its_connections(env: SecureEnv):
    topic = env.topic(records=1)
    user = env.user(f"read topic {topic}")
    consumer = env.open(rayqueue.Consumer(topic, **env.login(user, auto_offset_reset="earliest")))
    take(consumer, 1)
    env.admin.delete_user(user)
    env.fill(topic, 1)
    with pytest.raises(errors.AuthenticationError):
        take(consumer, 1)


def test_producer_of_a_deleted_user_fails_its_records(env: SecureEnv):
    topic = env.topic()
    user = env.user(f"write topic {topic}")
    producer = env.open(rayqueue.Producer(**env.login(user)))
    producer.produce(topic, b"first").result(TIMEOUT)
    env.admin.delete_user(user)
    # The first record may have been sent on the old connection, which makes its outcome unknown.
    for expected in ((errors.AuthenticationError, errors.DeliveryTimeout), errors.AuthenticationError):
        with pytest.raises(expected):
            producer.produce(topic, b"denied").result(TIMEOUT)


def test_kafka_admin_manages_credentials(env: SecureEnv):
    admin = kafka_admin.AdminClient(env.kafka_login(env.user("alter cluster")))
    name, sha_512 = unique_name("user"), kafka_admin.ScramMechanism.SCRAM_SHA_512

    def alter(alteration: object) -> None:
        admin.alter_user_scram_credentials([alteration])[name].result(TIMEOUT)

    def upsertion(iterations: int) -> object:
        info = kafka_admin.ScramCredentialInfo(sha_512, iterations)
        return kafka_admin.UserScramCredentialUpsertion(name, info, PASSWORD.encode())

    with pytest.raises(confluent_kafka.KafkaException) as caught:
        alter(upsertion(100))
    assert caught.value.args[0].name() == "UNACCEPTABLE_CREDENTIAL"
    alter(upsertion(8192))
    (info,) = admin.describe_user_scram_credentials([name])[name].result(TIMEOUT).scram_credential_infos
    assert (info.mechanism, info.iterations) == (sha_512, 8192)
    assert [can_log_in(env.login(name, sasl_mechanism=one)) for one in MECHANISMS] == [True, False, True]

    alter(kafka_admin.UserScramCredentialDeletion(name, sha_512))
    assert name not in [user.name for user in env.admin.list_users()]


def test_asyncio_admin_manages_users_and_acls(env: SecureEnv):
    async def main() -> None:
        name = unique_name("user")
        acl = rayqueue.Acl(name, "describe", "cluster")
        async with rayqueue.aio.AdminClient(**env.superuser) as admin:
            await admin.create_user(name, "first")
            await admin.alter_user(name, PASSWORD)
            await admin.create_acls([acl])
            async with rayqueue.aio.AdminClient(**env.login(name)) as own:
                assert await own.list_acls(user=name) == [acl]
                assert name in [user.name for user in await own.list_users()]
            await admin.delete_acls([acl])
            await admin.delete_user(name)
            assert await admin.list_acls(user=name) == []

    asyncio.run(main())


def test_command_line(env: SecureEnv):
    root, own, name, topic = Cli(env.cluster.bootstrap_servers), Cli(env.cluster.bootstrap_servers), "cli", env.topic()
    root.environment["RAYQUEUE_TOKEN"] = TOKEN
    own.environment |= {"RAYQUEUE_TOKEN": TOKEN, "RAYQUEUE_USERNAME": name, "RAYQUEUE_PASSWORD": PASSWORD}
    root("user", "create", name, status=2)
    root("user", "create", name, "--password-stdin", input=f"{PASSWORD}\n")
    assert name in [user["name"] for user in root.json("user", "list")]
    assert "rayqueue acl create" in own("topic", "produce", topic, input="one\n", status=1).stderr

    root("acl", "create", "--user", name, "--operation", "write", "--group", "g", status=2)
    root(
        "acl",
        "create",
        "--user",
        name,
        "--operation",
        "read",
        "--operation",
        "write",
        "--topic",
        topic[:-1],
        "--prefix",
    )
    own("topic", "produce", topic, input="one\n")
    assert own.lines("topic", "consume", topic, "-o", "start", "-n", "1") == ["one"]
    own("topic", "describe", topic)
    assert {acl["operation"] for acl in root.json("acl", "list", "--topic", topic, "--user", name)} == {"read", "write"}

    root("acl", "delete", "--user", name, "--operation", "write", "--yes")
    own("topic", "produce", topic, input="two\n", status=1)
    root("user", "delete", "--yes", name)
    own("topic", "list", status=1)


def test_doctor_explains_the_problems_of_a_user(env: SecureEnv):
    cli, user = Cli(env.cluster.bootstrap_servers), env.user()

    def failed_checks(password: str) -> set[str]:
        cli.environment |= {"RAYQUEUE_USERNAME": user, "RAYQUEUE_PASSWORD": password}
        checks = json.loads(cli("doctor", "--json", status=1).stdout)["checks"]
        return {check["name"] for check in checks if check["result"] == "fail"}

    assert failed_checks("a wrong one") == {"login"}
    assert failed_checks(PASSWORD) == {"permissions"}


def test_audit_log_has_a_reset_of_offsets_but_no_commit(env: SecureEnv, caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.INFO, "rayqueue.audit")
    topic, group = env.topic(records=1), unique_name("g")
    with rayqueue.Consumer(topic, group_id=group, auto_offset_reset="earliest", **env.superuser) as consumer:
        take(consumer, 1)
        consumer.commit()
    assert "OffsetCommit" not in caplog.text
    env.admin.reset_group_offsets(group, "earliest")
    assert f"OffsetCommit: group_id={group!r}" in caplog.text


def test_audit_log_has_changes_failed_logins_and_denials(env: SecureEnv, caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.DEBUG)
    topic, user = env.topic(), env.user("create cluster")
    assert not can_log_in(env.login(user, sasl_password="a wrong one", sasl_mechanism="PLAIN"))
    admin = kafka_admin.AdminClient(env.kafka_login(user))
    admin.create_topics([kafka_admin.NewTopic(f"{topic}-new", 1)])[f"{topic}-new"].result(TIMEOUT)
    with pytest.raises(confluent_kafka.KafkaException):
        admin.delete_topics([topic])[topic].result(TIMEOUT)

    entries = [record.getMessage() for record in caplog.records if record.name == "rayqueue.audit"]
    for parts in (
        ("event=change", "user=<token>", "AlterUser", user),
        ("event=change", "user=<token>", "CreateAcls", user),
        ("event=failed_login", f"user='{user}'"),
        ("event=change", f"user='{user}'", "CreateTopics", f"{topic}-new"),
        ("event=denied", f"user='{user}'", "DELETE", topic),
    ):
        assert sum(all(part in entry for part in (*parts, "address=127.0.0.1:")) for entry in entries) == 1, parts
    assert not any("event=change" in entry and "DeleteTopics" in entry for entry in entries)
    assert not any(secret in caplog.text for secret in (PASSWORD, "a wrong one", TOKEN))


@pytest.mark.slow
def test_users_and_acls_survive_a_restart_and_no_file_has_a_password(tmp_path: Path):
    with InProcessCluster(tmp_path, config={"token": TOKEN}) as cluster, closing(SecureEnv(cluster)) as env:
        user = env.user("describe cluster")
    assert not any(PASSWORD.encode() in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    with InProcessCluster(tmp_path, config={"token": TOKEN}) as cluster, closing(SecureEnv(cluster)) as env:
        assert [one.name for one in env.open(rayqueue.AdminClient(**env.login(user))).list_users()] == [user]


@pytest.mark.slow
def test_user_is_restricted_on_a_cluster_without_a_token(tmp_path: Path):
    with InProcessCluster(tmp_path) as cluster, closing(SecureEnv(cluster)) as env:
        topic, user = env.topic(), env.user()
        assert env.open(rayqueue.AdminClient(**env.login(user))).list_topics() == []
        assert kafka_admin.AdminClient(env.kafka_login(user)).list_topics(timeout=TIMEOUT).topics == {}
        assert topic in kafka_admin.AdminClient({"bootstrap.servers": cluster.bootstrap_servers}).list_topics().topics

        registry = cluster.schema_registry_url
        env.admin.delete_user(user)
        for name in (user, "unknown"):
            assert not any(can_log_in(env.login(name, sasl_mechanism=mechanism)) for mechanism in MECHANISMS)
            assert Rest(registry, basic(name, PASSWORD)).call("GET", "/subjects").status == 401
        # A client without a name is the superuser, even if it has kept the token of another cluster.
        assert topic in env.open(rayqueue.AdminClient(**env.connection, token="stale")).list_topics()
        for headers in ({}, basic("", ""), {"Authorization": "Bearer stale"}):
            assert Rest(registry, headers).call("GET", "/config").status == 200
