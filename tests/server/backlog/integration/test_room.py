"""Sources and stages wait for room, and none of the unusual cases blocks them for good."""

from __future__ import annotations

import pyarrow as pa
import pytest

from rayqueue import AdminClient, errors
from rayqueue.common.protocol.backlog import HIDDEN_TOPIC, NO_ROOM, UNLIMITED_ROOM, RoomWait
from rayqueue.common.protocol.stages import StageReport
from rayqueue.server.backlog import holds
from rayqueue.server.storage.disk_space import DiskSpace
from rayqueue.testing import wait_until
from tests.pipelines.stages.integration.support import NUMBERS, running, wait_for_progress
from tests.server.backlog.support import BUFFER, CONFIG, RECORD_BYTES, IdleStage, limit_disks, write
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env
from tests.support.stored_stage import delete_stage_group

pytestmark = pytest.mark.usefixtures("quick_holds")


def pipeline(env: Env, partitions: int = 1, **config: object) -> tuple[IdleStage, str, IdleStage]:
    """Returns a writer, a buffer of three records, and its reader."""
    topic = env.topic(partitions, config=BUFFER | config)
    return IdleStage(env, env.topic(), topic), topic, IdleStage(env, topic)


def test_writer_waits_for_the_slowest_stage_in_the_fullest_partition(env: Env) -> None:
    writer, topic, fast = pipeline(env, partitions=2)
    slow = IdleStage(env, topic)
    assert writer.room().records == 3
    write(env, topic, 5, partition=1)  # A plain producer does not pause.
    fast.commit(5, partition=1)
    assert writer.room() == NO_ROOM
    assert writer.described().wait == RoomWait(topic, "retention.records=3", None, slow.name, slow.name, (), True)
    slow.commit(3, partition=1)
    assert writer.room().records == 1


def test_room_within_one_segment_follows_the_commits_and_not_the_hold(env: Env, monkeypatch) -> None:
    limits = {"segment.bytes": 1 << 20, "retention.records": -1, "retention.bytes": 5 * RECORD_BYTES}
    writer, topic, reader = pipeline(env, **limits)
    monkeypatch.setattr(holds.HoldManager, "_is_outdated", lambda *_: False)
    write(env, topic, 5)
    assert writer.room() == NO_ROOM
    reader.commit(4)
    assert 3 * RECORD_BYTES < writer.room().size < 4 * RECORD_BYTES


@pytest.mark.parametrize("is_committed", [False, True])
def test_writer_may_write_while_no_readable_record_waits(env: Env, is_committed: bool) -> None:
    writer, topic, _ = pipeline(env)
    producer = env.producer(transactional_id=topic)
    producer.init_transactions()
    producer.begin_transaction()
    for _ in range(5):
        producer.produce(topic, b"value")
    producer.flush()
    assert writer.room().records == 1
    (producer.commit_transaction if is_committed else producer.abort_transaction)()
    wait_until(lambda: env.partition(topic).end_offset == 6, TIMEOUT)
    assert writer.room().is_exhausted == is_committed


def test_stages_in_a_cycle_pause_only_the_writers_outside_of_it(env: Env) -> None:
    topics = [env.topic(config=BUFFER) for _ in range(3)]
    cycle = [IdleStage(env, topics[number - 1], topics[number]) for number in range(3)]
    for topic in topics:
        env.fill(topic, 3)
    assert [stage.room() for stage in cycle] == [UNLIMITED_ROOM] * 3
    assert IdleStage(env, env.topic(), topics[0]).room() == NO_ROOM


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["reader runs", "reader is deleted"])
def test_worker_writes_one_batch_that_exceeds_the_buffer_and_continues_by_itself(env: Env, remedy: str) -> None:
    source = env.topic(schema=NUMBERS)
    buffer = env.topic(schema=NUMBERS, config=BUFFER)
    env.write_table(source, pa.table({"n": range(30)}))
    reader = IdleStage(env, buffer)
    writer = IdleStage(env, source, buffer, batch_size=5)
    with running(writer.spec) as run:
        wait_until(lambda: writer.described().wait, TIMEOUT)
        # The marker of the first transaction can arrive after the next check.
        assert len(env.read(buffer)) in (5, 10)
        if remedy == "reader runs":
            with running(reader.spec) as reading:
                wait_for_progress(env, reader.spec, reading, 30)
        else:
            delete_stage_group(env, reader.name)
        wait_for_progress(env, writer.spec, run, 30)


def test_sources_and_then_held_partitions_stop_before_the_other_topics(start_cluster, monkeypatch) -> None:
    limit_disks(monkeypatch, 8 << 20)
    env = start_cluster(config=CONFIG)
    held = env.topic(config={"retention.bytes": 1 << 20})
    other = env.topic()
    forgotten = IdleStage(env, held)
    source = IdleStage(env, env.topic(), other, open_source=len)
    assert not source.room().is_exhausted
    producer = env.producer(retries=0, enable_idempotence=False)
    with pytest.raises(errors.StorageError, match=forgotten.name) as rejection:
        for _ in range(100):
            producer.produce(held, bytes(100_000)).result(TIMEOUT)
    producer.produce(other, bytes(200_000)).result(TIMEOUT)
    assert env.partition(held).start_offset == 0
    assert source.room() == NO_ROOM
    assert source.described().wait == RoomWait(other, broker_id=0, unlimited_topics=(other,))
    assert IdleStage(env, env.topic(), other).room() == UNLIMITED_ROOM
    forgotten.update(report=StageReport("stopped"))
    Cli(env.servers).follow(rejection.value, "delete")
    wait_until(lambda: not source.room().is_exhausted, TIMEOUT)
    producer.produce(held, bytes(100_000)).result(TIMEOUT)


def test_source_leaves_room_for_the_results_of_its_backlog(start_cluster, monkeypatch) -> None:
    limit_disks(monkeypatch, 8 << 20)
    env = start_cluster(config=CONFIG)
    first, second, third = (env.topic() for _ in range(3))
    stage = IdleStage(env, first, second)
    IdleStage(env, second, third)
    source = IdleStage(env, env.topic(), first, open_source=len)
    env.fill_batches(first, 25, size=100_000)
    assert source.room() == NO_ROOM and source.described().wait.name == stage.name
    stage.commit(25)
    assert not source.room().is_exhausted


def test_wait_does_not_name_the_topics_of_another_user(secure, monkeypatch) -> None:
    ledger, target, secret = (secure.topic() for _ in range(3))
    IdleStage(secure, target, secret, connection=secure.login(secure.user("all topic *", "read group *")))
    login = secure.login(secure.user(f"read topic {ledger}", f"write topic {target}", "read group *"))
    source = IdleStage(secure, ledger, target, open_source=len, connection=login)
    monkeypatch.setattr(DiskSpace, "spare_bytes", lambda *_: 0)
    with AdminClient(login) as admin:
        wait = wait_until(lambda: source.room() and admin.describe_group(source.name).stored_stage.wait, TIMEOUT)
    assert set(wait.unlimited_topics) == {target, HIDDEN_TOPIC}
