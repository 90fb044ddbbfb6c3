"""What a restore returns, and what happens to the clients that outlive it at the same address."""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import confluent_kafka
import pyarrow as pa
import pytest
import trustme

import rayqueue
from rayqueue import Acl, TopicPartition, errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.backup.acceptance.generations import (
    GROUP,
    LONG_MS,
    NEW,
    PARTITION,
    TOKEN,
    TOPIC,
    Generations,
    both_ends,
    take,
)
from tests.server.backup.acceptance.sites import Site, admin_of, back_up, read, write
from tests.support.certificates import node_files
from tests.support.env import TIMEOUT

KAFKA_BACKOFF = {"reconnect.backoff.max.ms": 200}


@pytest.fixture
def env(tmp_path: Path) -> Iterator[Generations]:
    with closing(Generations(tmp_path)) as generations:
        yield generations


# Transactions


@pytest.mark.parametrize("is_cut_inside", [True, False])
@pytest.mark.slow
def test_kafka_producer_cannot_commit_after_a_rollback(env: Generations, is_cut_inside: bool) -> None:
    """With version 1 of the protocol, the commit looks like a retry of the previous one."""
    producer = confluent_kafka.Producer(
        {"bootstrap.servers": env.servers, "transactional.id": "writer", **KAFKA_BACKOFF}
    )
    producer.init_transactions(TIMEOUT)
    producer.begin_transaction()
    producer.produce(TOPIC, b"first")
    producer.flush(TIMEOUT)
    if not is_cut_inside:
        producer.commit_transaction(TIMEOUT)
        producer.begin_transaction()
    back_up(env.cluster)
    producer.produce(TOPIC, b"lost")
    producer.flush(TIMEOUT)

    env.restore()

    with pytest.raises(confluent_kafka.KafkaException, match="FATAL,code=_FENCED"):
        producer.commit_transaction(TIMEOUT)
    wait_until(lambda: env.admin.list_transactions() == [])
    assert read(env.cluster) == ([b"saved"] if is_cut_inside else [b"saved", b"first"])


@pytest.mark.slow
def test_restart_after_a_rollback_keeps_the_new_transactions_and_members(env: Generations) -> None:
    back_up(env.cluster)
    env.restore()
    consumer = env.consumer(TOPIC, group_id=GROUP, enable_auto_commit=False)
    producer = env.transactional()
    with producer.transaction(consumer):
        producer.produce(TOPIC, take(consumer, 1)[0]).result()
        env.cluster.stop()
        env.cluster.start()

    assert env.group_offset() == 1


# Clients that outlive a restore


@pytest.mark.slow
def test_clients_continue_after_a_clean_end(env: Generations) -> None:
    back_up(env.cluster)
    env.restore()  # An earlier rollback does not concern the clients.
    member = env.consumer(TOPIC, group_id=GROUP, enable_auto_commit=False)
    assert take(member, 1) == [b"saved"]
    queue = env.jobs()
    queue.put("held")
    task = queue.receive(timeout=TIMEOUT)
    producer = env.producer()
    transactional = env.transactional()
    with rayqueue.ShareConsumer(TOPIC, group_id="sharers", bootstrap_servers=env.servers) as sharer:
        sharer.acknowledge(sharer.poll(TIMEOUT))  # This is the saved record.
        producer.produce(TOPIC, b"1").result()
        held = sharer.poll(TIMEOUT)
        with transactional.transaction():
            transactional.produce(TOPIC, b"2")

        env.restore(is_clean=True)

        sharer.acknowledge(held)
        assert take(sharer, 1) == [b"2"]
    member.commit()
    task.acknowledge()
    producer.produce(TOPIC, b"3").result()
    with transactional.transaction():
        transactional.produce(TOPIC, b"4")
    assert take(member, 4) == [b"1", b"2", b"3", b"4"]
    queue.put("next")
    assert queue.get(timeout=TIMEOUT) == "next"


def test_producer_repeats_the_transaction_that_a_clean_end_has_interrupted(env: Generations) -> None:
    producer = env.transactional()
    with pytest.raises(errors.TransactionAbortable), producer.transaction():
        producer.produce(TOPIC, b"interrupted").result()
        env.restore(is_clean=True)

    with producer.transaction():
        producer.produce(TOPIC, b"repeated")
    assert read(env.cluster) == [b"saved", b"repeated"]


def test_consumers_end_at_a_rollback_and_commit_nothing(env: Generations) -> None:
    back_up(env.cluster)
    write(env.cluster, b"lost")
    member = env.consumer(TOPIC, group_id="members")
    assigned = env.consumer(group_id=GROUP, auto_commit_interval_ms=50)
    assigned.assign([PARTITION])
    moved = env.consumer(TOPIC)
    paused = env.consumer(TOPIC)
    consumers = [member, assigned, moved, paused, env.consumer(TOPIC), env.consumer(TOPIC, mapped_reads=False)]
    for consumer in consumers:
        assert take(consumer, 2) == [b"saved", b"lost"]
    moved.seek(PARTITION, 2)
    paused.pause()
    assigned.pause()

    env.restore()

    write(env.cluster, *NEW)
    for consumer in (member, assigned):
        with pytest.raises(errors.ClusterRolledBack):
            consumer.commit()
    paused.resume()
    for consumer in 2 * consumers:
        with pytest.raises(errors.ClusterRolledBack):
            consumer.poll(TIMEOUT)
    for consumer in consumers:
        consumer.close()
    assert env.admin.list_groups() == []


@pytest.mark.slow
def test_clients_do_not_use_a_lost_schema_version(env: Generations) -> None:
    topic = env.topic(schema={"id": int})
    back_up(env.cluster)
    env.admin.alter_topic_schema(topic, add={"price": pa.int64()})
    env.admin.create_partitions(topic, 2)
    producer = env.producer()
    with rayqueue.ShareConsumer(topic, group_id="sharers", bootstrap_servers=env.servers) as sharer:
        producer.produce(topic, {"id": 1, "price": 5}, partition=0).result()
        lost = sharer.poll(TIMEOUT)

        env.restore()

        env.admin.alter_topic_schema(topic, add={"weight": pa.int64()})
        env.producer().produce(topic, {"id": 2, "weight": 7}).result()
        with pytest.raises(errors.ClusterRolledBack):
            sharer.acknowledge(lost)
        with pytest.raises(errors.ClusterRolledBack):
            sharer.poll(TIMEOUT)
    for partition in (0, 1):
        with pytest.raises(errors.ClusterRolledBack):
            producer.produce(topic, {"id": 3, "price": 5}, partition=partition).result()
    assert read(env.cluster, topic) == [{"id": 2, "weight": 7}]


@pytest.mark.slow
def test_transactional_producer_ends_at_a_rollback(env: Generations) -> None:
    producer = env.transactional()
    with producer.transaction():
        producer.produce(TOPIC, b"committed")
    back_up(env.cluster)

    env.restore()

    with pytest.raises(errors.RayQueueError), producer.transaction():
        producer.produce(TOPIC, b"rejected")
    with pytest.raises(errors.ClusterRolledBack):
        producer.begin_transaction()


@pytest.mark.slow
def test_queue_continues_after_a_rollback_without_its_lost_tasks(env: Generations) -> None:
    queue = env.jobs()
    back_up(env.cluster)
    queue.put_nowait_batch(["lost", "lost too"])
    lost = queue.receive(timeout=TIMEOUT)
    with ThreadPoolExecutor(1) as pool, queue.receive(timeout=TIMEOUT):
        waiting = pool.submit(queue.receive, timeout=TIMEOUT)
        env.restore()
        env.jobs().put("new")
        task = waiting.result()

    assert (task.value, task.offset, task.delivery_count) == ("new", lost.offset, 1)
    with pytest.raises(errors.ClusterRolledBack):
        lost.acknowledge()
    task.give_back()
    assert queue.get(timeout=TIMEOUT) == "new"


@pytest.mark.slow
def test_idle_queue_handles_continue_after_a_rollback(env: Generations) -> None:
    writer = env.jobs(client_id="writer")
    reader = env.jobs(client_id="reader")
    observer = env.jobs(client_id="observer")
    back_up(env.cluster)
    writer.put("lost")
    lost_queue = rayqueue.Queue(name="later", bootstrap_servers=env.servers)

    env.restore()

    writer.put("new")
    assert observer.qsize() == 1
    assert reader.get(timeout=TIMEOUT) == "new"
    with pytest.raises(errors.UnknownTopicOrPartition):
        lost_queue.get(timeout=TIMEOUT)


@contextmanager
def kafka_consumer(env: Generations, protocol: str) -> Iterator[confluent_kafka.Consumer]:
    settings = {"group.id": GROUP, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    settings |= {"bootstrap.servers": env.servers, "group.protocol": protocol, **KAFKA_BACKOFF}
    with closing(confluent_kafka.Consumer(settings)) as consumer:
        yield consumer


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
@pytest.mark.slow
def test_kafka_member_cannot_commit_a_lost_offset(env: Generations, protocol: str) -> None:
    with kafka_consumer(env, protocol) as consumer:
        consumer.subscribe([TOPIC])
        consumer.commit(consumer.poll(TIMEOUT), asynchronous=False)
        back_up(env.cluster)
        write(env.cluster, b"lost")
        lost = consumer.poll(TIMEOUT)

        env.restore()

        write(env.cluster, *NEW)
        assert env.admin.describe_group(GROUP).members == []
        with pytest.raises(confluent_kafka.KafkaException):
            consumer.commit(lost, asynchronous=False)
        assert env.group_offset() == 1
        assert consumer.poll(TIMEOUT).value() == NEW[0]


@pytest.mark.parametrize("partition", [0, 1], ids=["restored partition", "lost partition"])
def test_lost_offset_that_is_committed_with_its_epoch_skips_nothing(env: Generations, partition: int) -> None:
    """A Kafka consumer with a manual assignment can commit one, because it is no member."""
    back_up(env.cluster)
    env.restore()
    env.admin.create_partitions(TOPIC, 2)
    producer = env.producer()
    for value in NEW:
        producer.produce(TOPIC, value, partition=partition).result()
    env.consumer(group_id=GROUP).commit(offsets=[TopicPartition(TOPIC, partition, 2, leader_epoch=0)])

    consumer = env.consumer(group_id=GROUP)
    consumer.assign([TopicPartition(TOPIC, partition)])
    assert take(consumer, 1) == NEW[:1]
    restored, added = env.admin.describe_topic(TOPIC).partitions
    assert 0 < added.leader_epoch <= restored.leader_epoch


@pytest.mark.slow
def test_new_member_does_not_wait_for_a_static_one_after_a_rollback(env: Generations) -> None:
    static = env.consumer(TOPIC, group_id=GROUP, group_instance_id="dead", session_timeout_ms=LONG_MS)
    assert take(static, 1) == [b"saved"]
    back_up(env.cluster)

    env.restore()

    assert take(env.consumer(TOPIC, group_id=GROUP), 1) == [b"saved"]


# The content of a backup


def register(cluster: InProcessCluster, avro_type: str) -> int:
    body = json.dumps({"schema": json.dumps(avro_type)}).encode()
    url = f"{cluster.schema_registry_url}/subjects/{avro_type}/versions"
    with urllib.request.urlopen(urllib.request.Request(url, body, {"Content-Type": "application/json"})) as response:
        return json.load(response)["id"]


@both_ends
@pytest.mark.slow
def test_restore_returns_queues_offsets_and_schemas(env: Generations, is_clean: bool) -> None:
    queue = env.jobs(max_deliveries=3)
    queue.put_nowait_batch(["done", "dead", "postponed", "failed once"])
    queue.put("delayed", delay=3600)
    queue.receive().acknowledge()
    queue.receive().reject("broken")
    queue.receive().release(delay=3600)
    queue.receive().release(delay=0)
    env.admin.reset_group_offsets(GROUP, {(TOPIC, 0): 1})
    typed = env.topic(schema={"id": int})
    env.producer().produce(typed, {"id": 1}).result()
    env.admin.alter_topic_schema(typed, add={"note": pa.string()})
    env.producer().produce(typed, {"id": 2, "note": "new"}).result()
    saved_id = register(env.cluster, "string")
    back_up(env.cluster)
    later_id = register(env.cluster, "long")

    env.restore(is_clean)

    with queue.receive(timeout=TIMEOUT) as task:
        assert (task.value, task.delivery_count) == ("failed once", 2)
    with pytest.raises(rayqueue.Empty):
        queue.get_nowait()
    wait_until(lambda: env.admin.describe_queue("jobs").dead_letters)
    assert env.admin.describe_queue("jobs").delayed == 2
    assert env.group_offset() == 1
    assert read(env.cluster, typed) == [{"id": 1, "note": None}, {"id": 2, "note": "new"}]
    assert register(env.cluster, "double") > later_id
    assert register(env.cluster, "string") == saved_id


@pytest.mark.slow
def test_restore_keeps_users_settings_and_protections(tmp_path: Path) -> None:
    site = Site(tmp_path)
    tls = node_files(tmp_path, trustme.CA())
    acl = Acl("ana", "read", "topic", TOPIC)
    with (
        site.cluster(config={**tls, "token": TOKEN}) as old,
        rayqueue.AdminClient(tls, bootstrap_servers=old.bootstrap_servers, token=TOKEN) as admin,
    ):
        admin.create_topic(TOPIC, config={"retention.ms": 12_345_678})
        admin.create_topic("secret")
        admin.create_user("ana", "her password")
        admin.create_acls([acl])
        admin.set_quota({"producer_byte_rate": 1000}, user="ana")
        admin.alter_cluster_config({"group.max.size": 7})
        quotas = admin.list_quotas()

    with pytest.raises(errors.ConfigError, match="token"), site.cluster():
        pass
    with pytest.raises(errors.ConfigError), site.cluster(config={"token": TOKEN, "security.protocol": "PLAINTEXT"}):
        pass
    with site.cluster(config={"token": TOKEN}) as new:
        connection = {**tls, "bootstrap.servers": new.bootstrap_servers}
        with rayqueue.AdminClient(connection, token=TOKEN) as admin:
            assert admin.list_acls() == [acl]
            assert admin.list_quotas() == quotas
            assert int(admin.describe_cluster_config()["group.max.size"].value) == 7
            assert int(admin.describe_topic_config(TOPIC)["retention.ms"].value) == 12_345_678
        with rayqueue.AdminClient(connection, sasl_username="ana", sasl_password="her password") as admin:
            assert admin.list_topics() == [TOPIC]
        with rayqueue.AdminClient(connection) as admin, pytest.raises(errors.AuthenticationError):
            admin.list_topics()


@pytest.mark.slow
def test_restore_generates_a_new_token_and_drops_an_old_address(tmp_path: Path) -> None:
    site = Site(tmp_path)
    with site.cluster(config={"advertised.host": "127.0.0.1"}) as old, admin_of(old) as admin:
        admin.alter_cluster_config({"listen.host": "192.0.2.1", "external.listen.host": "192.0.2.1"})

    with site.cluster() as new, admin_of(new) as admin:
        assert admin.describe_cluster_config()["listen.host"].value != "192.0.2.1"
        for token in (None, old.token):
            with (
                rayqueue.AdminClient(new.bootstrap_servers, token=token) as stranger,
                pytest.raises(errors.AuthenticationError),
            ):
                stranger.list_topics()
