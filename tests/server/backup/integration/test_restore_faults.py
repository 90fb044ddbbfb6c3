"""The cases of `test_backup_clients` that need internal clients, or a backup at a particular moment."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.actors.deployment.restore import find_backup
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.producer.idempotence import FixedIdentity
from rayqueue.client.producer.transactions import add_writer
from rayqueue.common.protocol.replica import WRITER_PRODUCER_BASE
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.producer import InternalProducer
from rayqueue.server.coordinator_runtime.runtime import Shard
from rayqueue.server.storage.data_files import MEMBER_TOKEN_FILE, read_token
from rayqueue.server.transactions.markers import MarkerSender
from rayqueue.testing import wait_until
from tests.pipelines.stages.integration import support as stages
from tests.server.backup.acceptance.generations import GROUP, PARTITION, TOKEN, TOPIC, Generations, both_ends, take
from tests.server.backup.acceptance.sites import Site, admin_of, back_up, messages, read, write
from tests.support.env import TIMEOUT


@pytest.fixture
def env(tmp_path: Path) -> Iterator[Generations]:
    with closing(Generations(tmp_path)) as generations:
        yield generations


@pytest.fixture
def unaware_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the clients ignore a rollback, as Kafka's clients do, so that only the servers can stop them."""
    monkeypatch.setattr(ClusterMetadata, "check_rollback", lambda *_: None)


@both_ends
@pytest.mark.parametrize("is_decided", [True, False])
@pytest.mark.slow
def test_restore_completes_a_decided_transaction_and_aborts_another(
    env: Generations, is_clean: bool, is_decided: bool
) -> None:
    async def write_no_markers(*_: Any) -> None:
        return None

    consumer = env.consumer(group_id=GROUP, enable_auto_commit=False)
    consumer.assign([PARTITION])
    assert take(consumer, 1) == [b"saved"]
    producer = env.transactional()
    producer.begin_transaction()
    producer.produce(TOPIC, b"result").result()
    producer.send_offsets_to_transaction(None, consumer.consumer_group_metadata())
    if is_decided:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(MarkerSender, "write", write_no_markers)
            producer.commit_transaction()
    back_up(env.cluster)

    env.restore(is_clean)

    write(env.cluster, b"new")
    assert take(env.consumer(TOPIC, group_id=GROUP), 2) == [b"result" if is_decided else b"saved", b"new"]
    wait_until(lambda: env.admin.list_transactions() == [])


@pytest.mark.usefixtures("unaware_clients")
@pytest.mark.parametrize("cut", ["before the id", "between transactions", "in an earlier transaction", "in this one"])
@pytest.mark.slow
def test_no_producer_continues_after_a_rollback(env: Generations, cut: str) -> None:
    def reach(moment: str) -> None:
        if moment == cut:
            back_up(env.cluster)

    reach("before the id")
    producer = env.transactional()
    producer.begin_transaction()
    producer.produce(TOPIC, b"aborted").result()
    reach("in an earlier transaction")
    producer.abort_transaction()
    reach("between transactions")
    producer.begin_transaction()
    producer.produce(TOPIC, b"first half").result()
    reach("in this one")
    producer.produce(TOPIC, b"second half").result()
    other = env.topic()

    env.restore()

    env.admin.create_topic(other, partitions=1)
    with pytest.raises(errors.RayQueueError):
        producer.produce(other, b"rest").result()
    with pytest.raises(errors.ProducerFenced):
        producer.abort_transaction()
    successor = env.transactional()
    with successor.transaction():
        successor.produce(TOPIC, b"new")
    assert read(env.cluster) == [b"saved", b"new"]


@pytest.mark.usefixtures("unaware_clients")
@pytest.mark.slow
def test_records_of_a_writer_cannot_be_committed_after_a_rollback(env: Generations) -> None:
    connection = {"bootstrap_servers": env.servers}
    with InternalProducer({**connection, "transactional_id": "driver"}) as driver, connect(connection) as (task, _):
        driver.run_transactional(lambda manager: manager.initialize_and_begin())
        admission = driver.run_transactional(lambda manager: manager.admit_writers())
        identity = task.run(add_writer(task.metadata, admission))
        with InternalProducer(connection, identity) as writer:
            writer.produce(TOPIC, b"first half").result()
            back_up(env.cluster)
            writer.produce(TOPIC, b"second half").result()

        env.restore()

        with pytest.raises(errors.ProducerFenced):
            task.run(add_writer(task.metadata, admission))
        with pytest.raises((errors.ProducerFenced, errors.CommitOutcomeUnknown)):
            driver.run_transactional(lambda manager: manager.commit(None, [identity.producer_id]))
    write(env.cluster, b"new")
    assert take(env.consumer(TOPIC), 2) == [b"saved", b"new"]


@pytest.mark.usefixtures("unaware_clients")
@pytest.mark.parametrize("history", ["same backup twice", "clean restore before the shards load"])
def test_rollback_is_not_forgotten(env: Generations, history: str) -> None:
    if history == "same backup twice":
        back_up(env.cluster)
        env.restore()
    consumer = env.consumer(TOPIC, group_id=GROUP, enable_auto_commit=False)
    assert take(consumer, 1) == [b"saved"]
    producer = env.transactional()
    producer.begin_transaction()
    producer.produce(TOPIC, b"first half").result()
    if history == "same backup twice":
        env.restore()
    else:
        back_up(env.cluster)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Shard, "set_leader", lambda *_: None)
            env.restore()
            env.cluster.stop()
        env.restore(is_clean=True)

    with pytest.raises((errors.UnknownMember, errors.PartitionNotOwned)):
        consumer.commit()
    with pytest.raises(errors.ProducerFenced):
        producer.abort_transaction()


@both_ends
@pytest.mark.slow
def test_retried_batch_is_a_duplicate_although_its_records_were_deleted(env: Generations, is_clean: bool) -> None:
    def send() -> int:
        with InternalProducer({"bootstrap_servers": env.servers}, FixedIdentity(WRITER_PRODUCER_BASE, {})) as producer:
            return producer.produce(TOPIC, b"once").result().offset

    offset = send()
    env.admin.delete_records({PARTITION: offset + 1})
    back_up(env.cluster)

    env.restore(is_clean)

    assert send() == offset
    assert messages(env.cluster) == []


def test_stage_worker_asks_for_a_successor_after_a_rollback(env: Generations) -> None:
    spec = stages.new_spec(env, lambda batch: batch, count=3)
    with stages.running(spec) as run:
        stages.wait_for_progress(env, spec, run, 3)
        back_up(env.cluster)
        env.write_table(spec.source, pa.table({"n": [-1]}))
        stages.wait_for_progress(env, spec, run, 4)
        env.restore()
        env.producer().produce_batch(spec.source, pa.table({"n": [3, 4]})).result()
        assert isinstance(run.exception(TIMEOUT), errors.ProducerFenced)

    with stages.running(spec) as run:
        assert stages.wait_for_records(env, spec, run, 5) == [0, 1, 2, 3, 4]


@pytest.mark.soak
@pytest.mark.timeout(240)
@pytest.mark.slow
def test_sealed_minute_uses_no_attempts(env: Generations, caplog: pytest.LogCaptureFixture) -> None:
    queue = env.jobs(max_deliveries=1, lock_timeout=2)
    queue.put_nowait_batch(["held", "finished", "waiting"])
    held = queue.receive(timeout=TIMEOUT)
    finished = queue.receive(timeout=TIMEOUT)
    member = env.consumer(TOPIC, group_id=GROUP, auto_commit_interval_ms=100)
    assert take(member, 1) == [b"saved"]
    member.commit()
    spec = stages.new_spec(env, lambda batch: batch, dead_letter_topic=env.topic(), max_retries=0)
    caplog.set_level(logging.INFO, "rayqueue")

    with pytest.MonkeyPatch.context() as patch:  # The shutdown is abandoned after its last backup.
        patch.setattr(env.cluster, "_stop_servers", lambda: None)
        env.cluster.stop(timeout_s=5)
    with ThreadPoolExecutor(3) as pool, stages.running(spec) as run:
        finishing = pool.submit(finished.acknowledge)
        waiting = pool.submit(env.jobs(client_id="other").receive)
        writing = pool.submit(write, env.cluster, b"new")
        assert member.poll(120).value == b"new"
        writing.result()
        finishing.result()
        with held, waiting.result() as task:
            assert (task.value, task.delivery_count) == ("waiting", 1)
        assert stages.wait_for_records(env, spec, run, 20) == list(range(20))

    member.commit()
    described = env.admin.describe_queue("jobs")
    assert (described.waiting, described.in_flight, described.dead) == (0, 0, 0)
    assert len(caplog.records) < 100


@pytest.mark.parametrize("config", [{"token": TOKEN}, {"advertised.host": "127.0.0.1"}], ids=["supplied", "generated"])
def test_store_has_no_token_and_no_password(tmp_path: Path, config: dict[str, str]) -> None:
    site = Site(tmp_path)
    with site.cluster(config=config) as cluster, admin_of(cluster) as admin:
        admin.create_user("anastasia", "her password")

    content = b"".join([*site.objects().values(), *find_backup(str(site.store), None).index.records])
    assert b"anastasia" in content
    for secret in (cluster.token, read_token(cluster.data_dir / MEMBER_TOKEN_FILE), "her password"):
        assert secret.encode() not in content
