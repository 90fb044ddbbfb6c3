"""What ACLs allow and hide, with real clients."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import confluent_kafka
import confluent_kafka.admin as kafka_admin
import pytest

import rayqueue
from rayqueue import Acl, errors
from rayqueue.cli import output
from rayqueue.client.network import discovery
from rayqueue.client.share import pool
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.protocol import controller, replica
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.transactions import AddToTransactionResponse
from rayqueue.pipelines.datasets.connection import connect as connect_connector
from rayqueue.server.network import server
from rayqueue.server.transactions.coordinator import TransactionCoordinatorShard
from rayqueue.testing import wait_until
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.server.kafka.support import RawKafkaConnection
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, take, unique_name
from tests.support.raw_connection import RawConnection

EARLIEST = {"auto_offset_reset": "earliest"}


def kafka_error(consumer: confluent_kafka.Consumer) -> str:
    """Returns the name of the first error that a consumer reports, and fails if it returns a record first."""
    message = wait_until(lambda: [one] if (one := consumer.poll(0.1)) is not None else None, TIMEOUT)[0]
    assert message.error() is not None, message.value()
    return message.error().name()


@contextmanager
def open_queue(**options: Any) -> Iterator[rayqueue.Queue]:
    queue = rayqueue.Queue(**options)
    try:
        yield queue
    finally:
        queue.shutdown()


def connect(env: SecureEnv, user: str, role: str = "coordinator") -> RawConnection:
    """Returns a connection to a process with a role."""
    endpoint = next(one.endpoint for one in env.admin.describe_health().processes if one.role == role)
    host, port = endpoint.split(":")
    return env.open(closing(RawConnection(host, int(port), PASSWORD, user)))


# Producers and consumers


def test_producer_continues_with_the_topics_that_it_may_write(env: SecureEnv):
    allowed, readable = env.topic(), env.topic()
    user = env.user(f"write topic {allowed}", f"read topic {readable}")
    producer = env.open(rayqueue.Producer(**env.login(user)))
    for topic in (readable, env.topic(), "missing"):
        with pytest.raises(errors.TopicAuthorizationFailed):
            producer.produce(topic, b"denied").result(TIMEOUT)
    assert producer.produce(allowed, b"allowed").result(TIMEOUT).offset == 0
    assert env.admin.describe_topic(readable).records == 0


def test_revocation_stops_a_producer_and_a_grant_resumes_it(env: SecureEnv):
    topic, other = env.topic(), env.topic()
    user = env.user(f"write topic {topic}", f"write topic {other}")
    producer = env.open(rayqueue.Producer(**env.login(user)))
    producer.produce(topic, b"first").result(TIMEOUT)
    env.revoke(user, f"write topic {topic}")
    error = producer.produce(topic, b"denied").exception(TIMEOUT)
    # The revocation closes the connection. A producer that has sent the record on it cannot know the outcome.
    reason = error.__cause__ if isinstance(error, errors.DeliveryTimeout) else error
    assert isinstance(reason, errors.TopicAuthorizationFailed)
    producer.produce(other, b"other").result(TIMEOUT)
    env.allow(user, f"write topic {topic}")
    assert producer.produce(topic, b"second").result(TIMEOUT).offset == 1


def test_producer_that_loses_its_last_topic_fails_each_record(env: SecureEnv):
    topic = env.topic()
    user = env.user(f"write topic {topic}", f"describe topic {topic}")
    producer = env.open(rayqueue.Producer(**env.login(user)))
    producer.produce(topic, b"first").result(TIMEOUT)
    env.revoke(user, f"write topic {topic}")
    assert producer.produce(topic, b"denied").exception(TIMEOUT)
    with pytest.raises(errors.AuthorizationError):  # The producer now needs a new id, which it cannot get.
        producer.produce(topic, b"denied").result(TIMEOUT)
    env.allow(user, f"write topic {topic}")
    assert producer.produce(topic, b"second").result(TIMEOUT).offset == 1


def test_producer_of_a_user_causes_no_rejection(env: SecureEnv):
    topic = env.topic()
    user = env.user(f"write topic {topic}")
    env.open(rayqueue.Producer(**env.login(user))).produce(topic, b"value").result(TIMEOUT)
    cli = Cli(env.cluster.bootstrap_servers)
    cli.environment |= {"RAYQUEUE_USERNAME": env.user("describe cluster"), "RAYQUEUE_PASSWORD": PASSWORD}
    assert "StorageError" not in cli("status", "--json").stdout


def test_revocation_closes_the_connections_that_it_has_no_time_to_check(env: SecureEnv, monkeypatch):
    topic = env.topic(records=1)
    user, other = env.user(f"read topic {topic}"), env.user("describe cluster")
    consumer, connection = env.open(rayqueue.Consumer(topic, **env.login(user, **EARLIEST))), connect(env, user)
    take(consumer, 1)
    monkeypatch.setattr(server, "MAX_REVOCATION_CHECK_S", 0)
    env.revoke(other, "describe cluster")
    with pytest.raises(errors.BrokerNotAvailable):
        connection.call(controller.METADATA, controller.MetadataRequest([]))
    env.fill(topic, 1)
    assert take(consumer, 1)[0].offset == 1


@pytest.mark.parametrize("remaining", ["describe", "describe_configs"])
def test_revocation_ends_a_subscription(env: SecureEnv, remaining: str):
    topic = env.topic(records=1)
    user = env.user(f"read topic {topic}", f"{remaining} topic {topic}")
    consumer = env.open(rayqueue.Consumer(topic, **env.login(user, **EARLIEST)))
    take(consumer, 1)
    env.revoke(user, f"read topic {topic}")
    env.fill(topic, 1)
    with pytest.raises(errors.TopicAuthorizationFailed):
        take(consumer, 1)


@pytest.mark.slow
def test_deny_ends_the_fetch_session_of_a_kafka_consumer(env: SecureEnv):
    topic, group = env.topic(records=1), unique_name("g")
    user = env.user("read topic *", f"read group {group}")
    with closing(confluent_kafka.Consumer(env.kafka_login(user, group_id=group, **EARLIEST))) as consumer:
        consumer.subscribe([topic])
        assert consumer.poll(TIMEOUT).value() == b"0"
        env.admin.create_acls([Acl(user, "read", "topic", topic, permission="deny")])
        env.fill(topic, 1)
        assert kafka_error(consumer) == "TOPIC_AUTHORIZATION_FAILED"


def test_user_is_not_offered_files_to_map(env: SecureEnv):
    connection = connect(env, env.user("all topic *"), "replica")
    assert connection.call(replica.LOCATE_DATA, Empty()) == replica.DataDirectory("", "")


def test_tasks_of_a_connector_have_only_the_permissions_of_its_user(env: SecureEnv, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("RAYQUEUE_TOKEN", TOKEN)
    allowed, forbidden = env.topic(), env.topic()
    with connect_connector(env.login(env.user(f"write topic {allowed}"))) as (_, task_settings):
        producer = env.open(rayqueue.Producer(**task_settings))
    assert producer.produce(allowed, b"value").result(TIMEOUT).offset == 0
    with pytest.raises(errors.TopicAuthorizationFailed):
        producer.produce(forbidden, b"value").result(TIMEOUT)


def test_consumer_needs_its_group(env: SecureEnv):
    topic, group = env.topic(records=2), unique_name("g")
    user = env.user(f"read topic {topic}", f"describe group {group}")
    with (
        pytest.raises(errors.GroupAuthorizationFailed),
        rayqueue.Consumer(topic, **env.login(user, group_id=group)) as one,
    ):
        take(one, 1)
    with closing(confluent_kafka.Consumer(env.kafka_login(user, group_id=group))) as consumer:
        consumer.subscribe([topic])
        assert kafka_error(consumer) == "GROUP_AUTHORIZATION_FAILED"

    env.allow(user, f"read group {group}")
    with rayqueue.Consumer(topic, **env.login(user, group_id=group, **EARLIEST)) as consumer:
        take(consumer, 2)
        consumer.commit()
    assert env.open(rayqueue.AdminClient(**env.login(user))).describe_group(group).lag == 0


def test_regular_expression_of_a_kafka_consumer_matches_only_visible_topics(env: SecureEnv):
    visible, hidden, group = env.topic(records=1), env.topic(records=1), unique_name("g")
    user = env.user(f"read topic {visible}", f"read group {group}")
    settings = env.kafka_login(user, group_id=group, group_protocol="consumer", **EARLIEST)
    with closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.subscribe([f"^({visible}|{hidden})"])
        assert consumer.poll(TIMEOUT).topic() == visible
        (member,) = env.admin.describe_group(group).members
        assert member.topics == [visible]


def test_transaction_needs_its_id(env: SecureEnv):
    topic, name = env.topic(), unique_name("id")
    user = env.user(f"write topic {topic}")

    def write() -> None:
        with rayqueue.Producer(**env.login(user, transactional_id=name)) as producer, producer.transaction():
            producer.produce(topic, b"value")

    with pytest.raises(errors.TransactionalIdAuthorizationFailed):
        write()
    env.allow(user, f"write transactional_id {name}")
    write()
    assert env.admin.describe_topic(topic).records == 1


def test_hanging_transaction_is_visible_with_its_topic_and_aborted_by_its_owner(env: SecureEnv, monkeypatch):
    topic, name = env.topic(), unique_name("id")
    producer = env.open(rayqueue.Producer(transactional_id=name, **env.superuser))
    producer.init_transactions()
    producer.begin_transaction()
    with monkeypatch.context() as patch:  # The coordinator confirms the write without storing its partition.
        patch.setattr(TransactionCoordinatorShard, "_add", lambda *_: AddToTransactionResponse(1))
        producer.produce(topic, b"value").result()
    stranger, reader, owner = (
        env.open(rayqueue.AdminClient(**env.login(env.user(*permissions))))
        for permissions in ([], [f"read topic {topic}"], [f"write topic {topic}", f"write transactional_id {name}"])
    )
    listed = [[one.transactional_id for one in admin.list_transactions()] for admin in (stranger, reader, owner)]
    assert listed == [[], [""], [name]]
    with pytest.raises(errors.ClusterAuthorizationFailed):
        owner.abort_transaction(partition=(topic, 0))
    owner.abort_transaction(name)
    assert reader.list_transactions() == []


# Queues and dead letters


def test_forbidden_queue_does_not_disturb_the_other_queues_of_a_process(env: SecureEnv, monkeypatch):
    monkeypatch.setattr(pool, "MIN_LANES", 1)
    names = unique_name("queue"), unique_name("queue")
    user = env.user(*(f"all {kind} {name}" for kind in ("topic", "group") for name in names))
    for name in names:
        env.admin.create_queue(name)
    with open_queue(name=names[0], **env.login(user)) as lost, open_queue(name=names[1], **env.login(user)) as kept:
        for queue in (lost, kept):
            queue.put_nowait_batch(range(3))
            assert queue.get(timeout=TIMEOUT) == 0
        task = kept.receive(timeout=TIMEOUT)
        env.revoke(user, f"all topic {names[0]}")
        with pytest.raises(errors.AuthorizationError):
            lost.get(timeout=TIMEOUT)
        assert kept.get(timeout=TIMEOUT) == 2
        task.acknowledge()
        assert (kept.size(), kept.in_flight()) == (0, 0)


def test_worker_of_a_queue_needs_only_read(env: SecureEnv):
    name = unique_name("queue")
    names = [f"{kind} {one}" for kind in ("topic", "group") for one in (name, f"dlq.{name}")]
    owner, worker = env.user(*(f"all {one}" for one in names)), env.user(f"read topic {name}", f"read group {name}")
    with open_queue(name=name, max_deliveries=1, **env.login(owner)) as queue:
        queue.put_nowait_batch(["good", "bad"])
    env.admin.delete_user(owner)
    with pytest.raises(errors.GroupAuthorizationFailed):
        rayqueue.Queue(name=name, max_deliveries=2, **env.login(worker))

    with open_queue(name=name, max_deliveries=1, **env.login(worker)) as queue:
        assert queue.get(timeout=TIMEOUT) == "good"
        with pytest.raises(errors.AuthorizationError):
            queue.put("more")
        with pytest.raises(ZeroDivisionError), queue.receive(timeout=TIMEOUT):
            raise ZeroDivisionError
    wait_until(lambda: env.admin.describe_topic(f"dlq.{name}").records == 1, TIMEOUT)

    env.allow(worker, f"describe_configs group {name}", f"write topic {name}")
    env.allow(worker, f"read topic dlq.{name}", f"read group dlq.{name}")
    env.open(rayqueue.AdminClient(**env.login(worker))).resend_dead_letters(name)
    assert env.admin.describe_queue(name).waiting == 1


def test_dead_letters_need_the_permissions_of_the_user_who_configured_them(env: SecureEnv, caplog):
    caplog.set_level(logging.WARNING)
    secret, group = env.topic(records=1), unique_name("g")
    target = env.topic(config={"errors.deadletterqueue.group.enable": True})
    user = env.user(f"alter_configs group {group}")
    admin = env.open(rayqueue.AdminClient(**env.login(user)))
    with pytest.raises(errors.TopicAuthorizationFailed):
        admin.alter_group_config(group, {"errors.deadletterqueue.topic.name": target})
    env.allow(user, f"write topic {target}")
    admin.alter_group_config(group, {"errors.deadletterqueue.topic.name": target})
    env.admin.alter_group_config(group, {"share.auto.offset.reset": "earliest"})

    with rayqueue.ShareConsumer(secret, group_id=group, **env.superuser) as consumer:
        consumer.acknowledge(consumer.poll(TIMEOUT), "reject")
    wait_until(lambda: "Failed to write the dead letters" in caplog.text, TIMEOUT)
    assert env.admin.describe_topic(target).records == 0
    env.allow(user, f"read topic {secret}")
    wait_until(lambda: env.admin.describe_topic(target).records == 1, TIMEOUT)


def reject_first(topic: str, group: str, login: dict[str, Any]) -> None:
    with rayqueue.ShareConsumer(topic, group_id=group, **login) as consumer:
        consumer.acknowledge(consumer.poll(TIMEOUT), "reject")


def test_member_cannot_write_to_the_dead_letters_through_another_topic(env: SecureEnv):
    source, scratch, group = env.topic(records=1), env.topic(records=1), unique_name("g")
    target = env.topic(config={"errors.deadletterqueue.group.enable": True})
    settings = {"errors.deadletterqueue.topic.name": target, "share.auto.offset.reset": "earliest"}
    env.admin.alter_group_config(group, settings)
    login = env.login(env.user(f"read group {group}", f"read topic {source}", f"all topic {scratch}"))
    with pytest.raises(errors.TopicAuthorizationFailed):
        reject_first(scratch, group, login)
    reject_first(source, group, login)
    wait_until(lambda: env.admin.list_dead_letters(group), TIMEOUT)

    env.admin.alter_group_config(group, {"errors.deadletterqueue.source.topics": scratch})
    with pytest.raises(errors.InvalidGroup):
        reject_first(source, group, env.superuser)
    reject_first(scratch, group, login)
    wait_until(lambda: len(env.admin.list_dead_letters(group)) == 2, TIMEOUT)
    assert [letter.source_topic for letter in env.admin.list_dead_letters(group)] == [source, scratch]


def test_sources_of_dead_letters_can_be_named_only_by_their_readers(env: SecureEnv):
    group, own, foreign = unique_name("g"), env.topic(), env.topic()
    admin = env.open(rayqueue.AdminClient(**env.login(env.user(f"alter_configs group {group}", f"read topic {own}"))))
    admin.alter_group_config(group, {"errors.deadletterqueue.source.topics": own})
    with pytest.raises(errors.TopicAuthorizationFailed):
        admin.alter_group_config(group, {"errors.deadletterqueue.source.topics": f"{own}, {foreign}"})


def test_new_queue_cannot_take_over_an_existing_queue_for_its_dead_letters(env: SecureEnv):
    name = unique_name("queue")
    env.admin.create_queue(f"dlq.{name}")
    user = env.user("create topic *", f"all topic {name}", f"all group {name}")
    with pytest.raises(errors.TopicAuthorizationFailed):
        rayqueue.Queue(name=name, **env.login(user))


def test_deleting_the_topic_of_a_queue_needs_the_permission_for_its_dead_letters(env: SecureEnv):
    name = unique_name("jobs")
    env.admin.create_queue(name)
    user = env.user(f"delete topic {name}")
    kafka = kafka_admin.AdminClient(env.kafka_login(user))
    with pytest.raises(errors.TopicAuthorizationFailed):
        env.open(rayqueue.AdminClient(**env.login(user))).delete_topic(name)
    with pytest.raises(confluent_kafka.KafkaException, match="TOPIC_AUTHORIZATION_FAILED"):
        kafka.delete_topics([name])[name].result(TIMEOUT)
    env.allow(user, f"delete topic dlq.{name}")
    kafka.delete_topics([name])[name].result(TIMEOUT)
    wait_until(lambda: not {name, f"dlq.{name}"} & set(env.admin.list_topics()), TIMEOUT)


def test_dead_letter_topic_is_checked_in_either_spelling(env: SecureEnv):
    group, target = unique_name("g"), env.topic(config={"errors.deadletterqueue.group.enable": True})
    request = controller.AlterGroupConfigRequest(group, {"errors_deadletterqueue_topic_name": target})
    with pytest.raises(errors.TopicAuthorizationFailed):
        connect(env, env.user(f"alter_configs group {group}")).call(controller.ALTER_GROUP_CONFIG, request)


def test_topic_cannot_take_over_a_foreign_group_as_a_queue(env: SecureEnv):
    name, config = unique_name("g"), {"queue.enable": "true"}
    user = env.user(f"all topic {name}")
    with pytest.raises(errors.GroupAuthorizationFailed):
        env.open(rayqueue.AdminClient(**env.login(user))).create_topic(name, partitions=1, config=config)
    kafka = kafka_admin.AdminClient(env.kafka_login(user))
    with pytest.raises(confluent_kafka.KafkaException, match="GROUP_AUTHORIZATION_FAILED"):
        kafka.create_topics([kafka_admin.NewTopic(name, 1, config=config)])[name].result(TIMEOUT)


def test_dead_letter_queue_is_created_only_with_the_permission(env: SecureEnv):
    name = env.topic(config={"queue.enable": True})
    connection = connect(env, env.user("write topic *", f"alter_configs group {name}"))
    request = controller.OpenQueueRequest(name, group_configs={"errors.deadletterqueue.topic.name": f"dlq.{name}"})
    with pytest.raises(errors.TopicAuthorizationFailed):
        connection.call(controller.OPEN_QUEUE, request)


# The command line


def test_commands_for_a_topic_need_no_further_permission(env: SecureEnv):
    name, cli = unique_name("t"), Cli(env.cluster.bootstrap_servers)
    user = env.user(f"create topic {name}")
    cli.environment |= {"RAYQUEUE_USERNAME": user, "RAYQUEUE_PASSWORD": PASSWORD}
    cli("topic", "create", name)
    env.allow(user, f"describe topic {name}", f"alter_configs topic {name}")
    cli("topic", "alter-config", name, "retention.ms=3600000")
    assert env.admin.describe_topic_config(name)["retention.ms"].value == "3600000"


def test_status_runs_as_the_user_if_the_cluster_is_found_through_ray(env: SecureEnv, monkeypatch):
    location = "", env.cluster.bootstrap_servers, TOKEN, None, BrokerConfig.parse({})
    monkeypatch.setattr(discovery, "_ask_ray", lambda name: location)
    monkeypatch.setattr(output, "reserve_stdout", lambda: None)
    cli = Cli("auto")
    cli.environment |= {"RAYQUEUE_USERNAME": env.user(), "RAYQUEUE_PASSWORD": PASSWORD}
    assert "DESCRIBE" in cli("status", status=1).stderr


# What a user sees


def test_lists_have_only_what_the_user_may_describe(env: SecureEnv):
    visible, hidden, own_group, other_group = env.topic(1), env.topic(1), unique_name("g"), unique_name("g")
    for group in (own_group, other_group):
        env.admin.reset_group_offsets(group, {(visible, 0): 1, (hidden, 0): 1})
    user = env.user(f"write topic {visible}", f"describe group {own_group}")

    admin = env.open(rayqueue.AdminClient(**env.login(user)))
    assert admin.list_topics() == [visible]
    assert [one.group for one in admin.list_groups()] == [own_group]
    assert hidden not in str(admin.describe_group(own_group).to_dict())
    assert admin.list_transactions() == []

    kafka = kafka_admin.AdminClient(env.kafka_login(user))
    assert list(kafka.list_topics(timeout=TIMEOUT).topics) == [visible]
    assert [group.group_id for group in kafka.list_consumer_groups().result(TIMEOUT).valid] == [own_group]
    offsets = kafka.list_consumer_group_offsets([confluent_kafka.ConsumerGroupTopicPartitions(own_group)])
    assert [one.topic for one in offsets[own_group].result(TIMEOUT).topic_partitions] == [visible]


def test_classic_description_of_a_group_has_only_the_topics_that_the_user_may_describe(env: SecureEnv):
    visible, hidden, group = env.topic(1), env.topic(1), unique_name("g")
    take(env.open(rayqueue.Consumer(visible, hidden, group_id=group, **env.superuser, **EARLIEST)), 2)
    user = env.user(f"describe topic {visible}", f"describe group {group}")

    members = []
    for process in env.admin.describe_health().processes:
        if process.role == "replica":  # One of these is the group's coordinator.
            host, port = process.endpoint.split(":")
            with closing(RawKafkaConnection(host, int(port))) as connection:
                connection.call(apis.SASL_HANDSHAKE, {"mechanism": "PLAIN"})
                connection.call(apis.SASL_AUTHENTICATE, {"auth_bytes": f"\0{user}\0{PASSWORD}".encode()})
                members += connection.call(apis.DESCRIBE_GROUPS, {"groups": [group]})["groups"][0]["members"]
    for field in ("member_metadata", "member_assignment"):
        assert visible.encode() in members[0][field]
        assert hidden.encode() not in members[0][field]


def call_coordinator(env: SecureEnv, user: str, key: str, key_type: int, api: apis.KafkaApi, body: dict) -> dict:
    """Sends a Kafka request of a user to the coordinator of a group or a transaction."""

    def call(host: str, port: int, api: apis.KafkaApi, body: dict) -> dict:
        with closing(RawKafkaConnection(host, port)) as connection:
            connection.call(apis.SASL_HANDSHAKE, {"mechanism": "PLAIN"})
            connection.call(apis.SASL_AUTHENTICATE, {"auth_bytes": f"\0{user}\0{PASSWORD}".encode()})
            return connection.call(api, body)

    host, port = env.cluster.bootstrap_servers.split(",")[0].split(":")
    lookup = {"coordinator_keys": [key], "key_type": key_type}
    (node,) = call(host, int(port), apis.FIND_COORDINATOR, lookup)["coordinators"]
    return call(node["host"], node["port"], api, body)


def test_kafka_description_of_a_group_fails_if_it_is_assigned_a_hidden_topic(env: SecureEnv):
    visible, hidden, group = env.topic(records=1), env.topic(records=1), unique_name("g")
    take(env.open(rayqueue.Consumer(visible, hidden, group_id=group, **env.superuser, **EARLIEST)), 2)
    user = env.user(f"describe topic {visible}", f"describe group {group}")

    def describe() -> tuple[int, int]:
        (found,) = call_coordinator(env, user, group, 0, apis.CONSUMER_GROUP_DESCRIBE, {"group_ids": [group]})["groups"]
        assert hidden not in found["error_message"] if found["error_code"] else found["group_id"] == group
        return found["error_code"], len(found["members"])

    assert describe() == (errors.TopicAuthorizationFailed.code, 0)
    env.allow(user, f"describe topic {hidden}")
    assert describe() == (0, 1)


def test_denied_topic_keeps_the_other_partitions_out_of_a_kafka_transaction(env: SecureEnv):
    allowed, denied, name = env.topic(), env.topic(), unique_name("id")
    user = env.user(f"write topic {allowed}", f"write transactional_id {name}")
    env.open(rayqueue.Producer(**env.login(user), transactional_id=name)).init_transactions()

    def describe() -> dict:
        response = call_coordinator(env, user, name, 1, apis.DESCRIBE_TRANSACTIONS, {"transactional_ids": [name]})
        return response["transaction_states"][0]

    before = describe()
    fields = {
        "transactional_id": name,
        "producer_id": before["producer_id"],
        "producer_epoch": before["producer_epoch"],
        "topics": [{"name": topic, "partitions": [0]} for topic in (allowed, denied)],
    }
    body = {f"v3_and_below_{field}": value for field, value in fields.items()}
    results = call_coordinator(env, user, name, 1, apis.ADD_PARTITIONS_TO_TXN, body)["results_by_topic_v3_and_below"]
    codes = {topic["name"]: topic["results_by_partition"][0]["partition_error_code"] for topic in results}
    assert codes == {allowed: apis.ErrorCode.OPERATION_NOT_ATTEMPTED, denied: errors.TopicAuthorizationFailed.code}
    assert describe() == before


def test_error_does_not_show_whether_a_topic_exists(env: SecureEnv):
    existing, admin = env.topic(), env.open(rayqueue.AdminClient(**env.login(env.user())))
    for call in (admin.describe_topic, admin.delete_topic, admin.create_topic):
        messages = set()
        for topic in (existing, existing[:-1]):
            with pytest.raises(errors.TopicAuthorizationFailed) as caught:
                call(topic)
            messages.add(str(caught.value).replace(topic, ""))
        assert len(messages) == 1


def test_waiting_group_learns_only_of_topics_that_its_user_may_describe(env: SecureEnv, caplog):
    hidden, visible = env.topic(), unique_name("visible")
    env.admin.create_topic(visible)
    near_hidden, near_visible = hidden[:-1], visible[:-1]
    user = env.user("read group *", f"read topic {near_hidden}", "read topic visible prefixed")
    settings = env.login(user) | {"group_id": unique_name("group")}
    with rayqueue.Consumer(near_hidden, near_visible, **settings) as consumer:
        wait_until(lambda: repr(visible) in caplog.text, TIMEOUT, "the warning with the similar name")
        assert repr(near_hidden) in caplog.text and hidden not in caplog.text
        env.admin.create_topic(near_hidden, partitions=1)
        env.fill(near_hidden, 1)
        assert consumer.poll(TIMEOUT).offset == 0
    for forbidden in (hidden, hidden[:-2]):  # The error does not show whether the topic exists.
        with pytest.raises(errors.TopicAuthorizationFailed):
            rayqueue.Consumer(forbidden, **settings)


def test_topic_is_created_automatically_only_with_the_permission(env: SecureEnv):
    env.admin.alter_cluster_config({"auto.create.topics.enable": True})
    prefix = unique_name("auto")
    user = env.user("write topic *")
    try:
        with rayqueue.Producer(**env.login(user)) as producer, pytest.raises(errors.UnknownTopicOrPartition):
            producer.produce(f"{prefix}-a", b"").result(TIMEOUT)
        kafka = confluent_kafka.Producer(env.kafka_login(user))
        assert kafka.list_topics(f"{prefix}-b", TIMEOUT).topics[f"{prefix}-b"].error is not None
        assert not any(name.startswith(prefix) for name in env.admin.list_topics())
        env.allow(user, f"create topic {prefix} prefixed")
        with rayqueue.Producer(**env.login(user)) as producer:
            producer.produce(f"{prefix}-c", b"").result(TIMEOUT)
    finally:
        env.admin.alter_cluster_config({"auto.create.topics.enable": None})


def test_acl_applies_only_to_its_host(env: SecureEnv):
    here, elsewhere, user = env.topic(), env.topic(), env.user()
    hosts = {here: "127.0.0.1", elsewhere: "192.0.2.1"}
    env.admin.create_acls([Acl(user, "describe", "topic", topic, host=host) for topic, host in hosts.items()])
    assert env.open(rayqueue.AdminClient(**env.login(user))).list_topics() == [here]


# Kafka's APIs for ACLs


def test_kafka_admin_manages_acls_and_sees_its_operations(env: SecureEnv):
    topic, user = env.topic(), env.user()
    admin = kafka_admin.AdminClient(env.kafka_login(env.user("alter cluster")))
    binding = kafka_admin.AclBinding("TOPIC", topic[:-1], "PREFIXED", f"User:{user}", "*", "WRITE", "ALLOW")
    admin.create_acls([binding])[binding].result(TIMEOUT)
    assert env.admin.list_acls(user=user) == [Acl(user, "write", "topic", topic[:-1], "prefixed")]

    own = kafka_admin.AdminClient(env.kafka_login(user))
    topics = own.describe_topics(confluent_kafka.TopicCollection([topic]), include_authorized_operations=True)
    assert {one.name for one in topics[topic].result(TIMEOUT).authorized_operations} == {"WRITE", "DESCRIBE"}

    def selection(pattern: str) -> kafka_admin.AclBindingFilter:
        return kafka_admin.AclBindingFilter("ANY", topic, pattern, f"User:{user}", None, "ANY", "ANY")

    assert admin.describe_acls(selection("ANY")).result(TIMEOUT) == []
    assert admin.describe_acls(selection("MATCH")).result(TIMEOUT) == [binding]
    (deleted,) = admin.delete_acls([selection("MATCH")]).values()
    assert deleted.result(TIMEOUT) == [binding]
    assert env.admin.list_acls(user=user) == []
