"""The administration of queues and share groups, through the admin client and the command line."""

from __future__ import annotations

import asyncio
import pickle
import signal
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest

from rayqueue import Queue, ShareConsumer, TopicPartition, aio, errors
from rayqueue.testing import wait_until
from tests.support.cli_support import FAILURE, USAGE_ERROR, Cli
from tests.support.env import TIMEOUT, take, unique_name
from tests.support.queue_support import malicious_pickle, reject, share_group

HEADERS = [("trace", b"7"), ("empty", None)]


@pytest.fixture
def queue(env):
    return Queue(name=unique_name("jobs"), format="bytes", bootstrap_servers=env.servers)


def test_share_group_shows_its_progress_and_can_be_reset(env):
    topic, admin = env.topic(partitions=2), env.admin
    group = share_group(env)
    env.fill(topic, 6, timestamp=1_000)
    with ShareConsumer(topic, group_id=group, bootstrap_servers=env.servers) as consumer:
        _, accepted, rejected = (consumer.poll(TIMEOUT) for _ in range(3))
        consumer.acknowledge(accepted)
        consumer.acknowledge(rejected, "reject")
        wait_until(lambda: admin.describe_group(group).dead == 1)
        described = admin.describe_group(group)
        assert (described.type, len(described.members), described.lag) == ("share", 1, 4)
        assert [(one.waiting, one.in_flight, one.dead) for one in described.offsets] == [(3, 1, 1), (0, 0, 0)]
        assert described.lag_s > 1e9 and described.offsets[1].lag_s == 0
        assert Cli(env.servers).json("group", "describe", group)["waiting"] == 3
        assert "IN-FLIGHT" in Cli(env.servers)("group", "describe", group).stdout
        with pytest.raises(errors.GroupNotEmpty):
            admin.reset_group_offsets(group)

    assert [(one.before, one.after) for one in admin.reset_group_offsets(group, {(topic, 0): 5})] == [(0, 5)]
    assert admin.describe_group(group).lag == 1
    with pytest.raises(errors.ConfigError):
        admin.delete_group_offsets(group, [(topic, 0)])
    admin.delete_group_offsets(group, [(topic, 0), (topic, 1)])
    assert admin.describe_group(group).offsets == []


def test_queue_is_described_and_its_dead_letters_are_resent(env, queue):
    admin, name = env.admin, queue.name
    env.producer().produce(name, b"first", b"key", headers=HEADERS).result()
    queue.put_nowait_batch([b"second", b"third", b"fourth"])
    reject(queue, 2)
    with queue.receive(timeout=TIMEOUT):
        described = admin.describe_queue(name)
    assert (described.waiting, described.in_flight, described.dead, described.dead_letters) == (1, 1, 2, 2)
    assert described.oldest_age_s > 0
    assert name in admin.list_queues() and f"dlq.{name}" not in admin.list_queues()
    with pytest.raises(errors.InvalidGroup):
        admin.reset_group_offsets(name, topics=[name])

    first, _ = admin.list_dead_letters(name)
    assert (first.key, first.value, first.headers) == (b"key", b"first", HEADERS)
    assert (first.source_topic, first.source_offset, first.delivery_count, first.error) == (name, 0, 1, "broken")
    assert queue.get() == b"fourth"
    assert admin.resend_dead_letters(name, limit=1).resent == 1
    assert [letter.value for letter in admin.list_dead_letters(name)] == [b"second"]
    assert all(summary.group != f"dlq.{name}" for summary in admin.list_groups())
    with ShareConsumer(name, group_id=name, bootstrap_servers=env.servers) as consumer:
        message = consumer.poll(TIMEOUT)
    assert (message.key, message.value, message.headers, message.delivery_count) == (b"key", b"first", HEADERS, 1)


def test_resending_waits_for_room_and_does_not_repeat_new_failures(env, queue):
    queue.put_nowait_batch([b"a", b"b", b"c"])
    reject(queue, 3)
    env.admin.create_queue(queue.name, maxsize=1, exist_ok=True)
    with ThreadPoolExecutor(1) as pool:
        resending = pool.submit(queue.resend_dead_letters)
        for _ in range(3):
            queue.receive(timeout=TIMEOUT).reject()
        assert resending.result(TIMEOUT) == 3
    wait_until(lambda: queue.dead_letters.qsize() == 3)
    assert queue.empty()


def test_cancelled_resend_loses_nothing(env, queue):
    queue.put_nowait_batch([b"a", b"b"])
    reject(queue, 2)
    env.admin.create_queue(queue.name, maxsize=1, exist_ok=True)

    async def main():
        async with aio.AdminClient(env.servers) as admin:
            progressed = asyncio.Event()
            task = asyncio.create_task(admin.resend_dead_letters(queue.name, on_progress=lambda _: progressed.set()))
            await progressed.wait()
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert [letter.value for letter in await admin.list_dead_letters(queue.name)] == [b"b"]

    asyncio.run(main())
    assert (queue.get(), queue.dead_letters.get(timeout=TIMEOUT)) == (b"a", b"b")


def give_up_all(env, group, topic, count):
    with ShareConsumer(topic, group_id=group, bootstrap_servers=env.servers) as consumer:
        before = env.admin.describe_group(group).dead
        for _ in range(count):
            consumer.acknowledge(consumer.poll(TIMEOUT), "reject", error="broken")
        wait_until(lambda: env.admin.describe_group(group).dead == before + count)


@pytest.mark.slow
def test_groups_that_share_a_dead_letter_topic_resend_only_their_own_records(env):
    topic, admin = env.topic(partitions=2), env.admin
    letters = env.topic(partitions=2, config={"errors.deadletterqueue.group.enable": True})
    ours, theirs = share_group(env, letters), share_group(env, letters)
    for partition in range(2):
        env.default_producer.produce(topic, b"value", b"key", partition, HEADERS).result()
    give_up_all(env, theirs, topic, 2)
    give_up_all(env, ours, topic, 2)

    assert [admin.resend_dead_letters(ours).resent for _ in range(2)] == [2, 0]
    assert sorted((one.partition, one.key, one.value, one.headers) for one in env.read(topic)) == [
        (partition, b"key", b"value", HEADERS) for partition in (0, 0, 1, 1)
    ]
    assert all(rejection.topic != ours for rejection in admin.describe_health().rejections)
    assert (len(admin.list_dead_letters(ours)), len(admin.list_dead_letters(theirs))) == (0, 2)

    admin.alter_topic_config(topic, {"cleanup.policy": "compact"})
    result = admin.resend_dead_letters(theirs)
    assert (result.resent, list(result.skipped.values())) == (0, [2])


@pytest.mark.slow
def test_one_letter_of_a_queue_is_resent_once_and_the_others_are_unchanged(env, queue):
    items = [b"%d" % number for number in range(4)]
    queue.put_nowait_batch(items)
    reject(queue, 4)
    letters, admin = f"dlq.{queue.name}", env.admin
    assert admin.resend_dead_letters(queue.name, only=TopicPartition(letters, 0, 2)).resent == 1
    assert [letter.offset for letter in admin.list_dead_letters(queue.name)] == [0, 1, 3]
    for absent in ((letters, 0, 2), (letters, 0, 4), (letters, 1, 0), (queue.name, 0, 0)):
        with pytest.raises(errors.OffsetOutOfRange):
            admin.resend_dead_letters(queue.name, only=TopicPartition(*absent))
    with pytest.raises(errors.ConfigError):
        admin.resend_dead_letters(queue.name, 1, only=TopicPartition(letters, 0, 0))
    oldest = queue.dead_letters.receive(timeout=TIMEOUT)
    assert (oldest.value, oldest.delivery_count) == (b"0", 1)
    oldest.acknowledge()

    assert admin.resend_dead_letters(queue.name).resent == 2
    assert queue.get_nowait_batch(queue.qsize()) == [b"2", b"1", b"3"]


@pytest.mark.slow
def test_one_letter_of_a_share_group_is_resent_once(env):
    topic, letters = env.topic(), env.topic(config={"errors.deadletterqueue.group.enable": True})
    group, count = share_group(env, letters), 510  # One fetch takes 500.
    env.write_table(topic, pa.table({"value": [b"%d" % number for number in range(count)]}))
    with ShareConsumer(topic, group_id=group, bootstrap_servers=env.servers) as consumer:
        consumer.acknowledge(take(consumer, count), "reject")
    wait_until(lambda: env.admin.describe_group(group).dead == count)
    values = [letter.value for letter in env.admin.list_dead_letters(group, None)]
    assert env.admin.resend_dead_letters(group, only=TopicPartition(letters, 0, count - 2)).resent == 1
    chosen = values.pop(-2)
    assert [letter.value for letter in env.admin.list_dead_letters(group, None)] == values
    assert env.admin.resend_dead_letters(group).resent == count - 1
    assert [message.value for message in env.read(topic)[count:]] == [chosen, *values]


def test_letter_that_is_too_large_for_its_source_does_not_stop_the_others(env):
    topic, letters = env.topic(), env.topic(config={"errors.deadletterqueue.group.enable": True})
    group = share_group(env, letters)
    for value in (b"a", bytes(20_000), b"b"):
        env.default_producer.produce(topic, value).result(TIMEOUT)
    give_up_all(env, group, topic, 3)
    env.admin.alter_topic_config(topic, {"max.message.bytes": 10_000})
    result = env.admin.resend_dead_letters(group)
    assert (result.resent, list(result.skipped.values())) == (2, [1])
    assert [message.value for message in env.read(topic)[3:]] == [b"a", b"b"]


def test_letters_that_are_not_resent_stay_in_a_dead_letter_queue(env, queue):
    topic, group = env.topic(), share_group(env, queue.dead_letters.name)
    env.admin.alter_group_config(group, {"errors.deadletterqueue.copy.record.enable": False})
    env.fill(topic, 1)
    give_up_all(env, group, topic, 1)
    queue.put(b"item")
    reject(queue, 1)

    assert (queue.resend_dead_letters(), queue.get(), queue.qsize()) == (1, b"item", 0)
    result = env.admin.resend_dead_letters(group)
    assert (result.resent, list(result.skipped.values()), queue.dead_letters.qsize()) == (0, [1], 1)


def test_groups_of_a_queue_read_only_their_queue(env, queue):
    topic = env.topic()
    env.fill(topic, 1)
    for group in (queue.name, queue.dead_letters.name):
        with pytest.raises(errors.InvalidGroup):
            ShareConsumer(topic, group_id=group, bootstrap_servers=env.servers)


def test_group_that_becomes_a_queue_brings_neither_its_records_nor_its_dead_letter_settings(env):
    topic, name = env.topic(), share_group(env)
    env.admin.alter_group_config(name, {"share.delivery.count.limit": 1})
    env.admin.alter_group_config(name, {"errors.deadletterqueue.copy.record.enable": False})
    env.fill(topic, 1)
    with ShareConsumer(topic, group_id=name, bootstrap_servers=env.servers) as consumer:
        message = consumer.poll(TIMEOUT)
        env.admin.alter_group_config(name, {"share.record.lock.duration.ms": 100})
        consumer.acknowledge(message, "renew")
        queue = Queue(name=name, format="bytes", lock_timeout=30, bootstrap_servers=env.servers)
        wait_until(lambda: env.admin.describe_group(name).dead == 1)
    queue.put(b"item")
    reject(queue, 1)
    assert [letter.value for letter in env.admin.list_dead_letters(name)] == [b"item"]


def test_forged_headers_do_not_choose_where_a_letter_is_resent(env, queue):
    source, victim = env.topic(), env.topic()
    letters = env.topic(config={"errors.deadletterqueue.group.enable": True})
    group = share_group(env, letters)
    forged = {"__dlq.errors.topic": victim, "__dlq.errors.partition": "0", "__dlq.errors.record.omitted": "forged"}
    env.default_producer.produce(source, b"value", headers=forged).result()
    give_up_all(env, group, source, 1)
    del forged["__dlq.errors.record.omitted"]
    for name, topic in ((group, letters), (queue.name, queue.dead_letters.name)):
        env.default_producer.produce(topic, b"forged", headers={**forged, "__dlq.errors.group": name}).result()

    results = [env.admin.resend_dead_letters(name) for name in (group, queue.name)]
    assert [(result.resent, sum(result.skipped.values())) for result in results] == [(1, 1), (0, 1)]
    assert (len(env.read(source)), env.read(victim), queue.qsize()) == (2, [], 0)


def test_letter_of_a_client_is_resent_only_to_a_source_that_the_settings_name(env):
    source, letters = env.topic(), env.topic(config={"errors.deadletterqueue.group.enable": True})
    group = share_group(env, letters)
    env.default_producer.produce(source, b"value").result()
    give_up_all(env, group, source, 1)
    forged = {"__dlq.errors.topic": source, "__dlq.errors.partition": "0", "__dlq.errors.group": group}
    env.default_producer.produce(letters, b"forged", headers=forged).result()

    assert env.admin.resend_dead_letters(group).resent == 1
    env.admin.alter_group_config(group, {"errors.deadletterqueue.source.topics": source})
    assert env.admin.resend_dead_letters(group).resent == 1
    assert [message.value for message in env.read(source)] == [b"value", b"value", b"forged"]


def test_dead_letter_shows_the_end_of_the_traceback(env, queue):
    def load(depth):
        if depth:
            load(depth - 1)
        raise FileNotFoundError("missing.png")

    env.admin.create_queue(queue.name, max_deliveries=1, exist_ok=True)
    queue.put(b"item")
    with pytest.raises(FileNotFoundError), queue.receive(timeout=TIMEOUT):
        load(50)
    (letter,) = wait_until(lambda: env.admin.list_dead_letters(queue.name))
    assert letter.error == "FileNotFoundError: missing.png"
    assert letter.traceback.endswith(f'in load\n    raise FileNotFoundError("missing.png")\n{letter.error}')
    assert letter.traceback in Cli(env.servers)("queue", "dead-letters", queue.name, "--traceback").stdout
    with queue.dead_letters.receive(timeout=TIMEOUT) as task:
        assert (task.error, task.traceback) == (letter.error, letter.traceback)
        assert dict(task.headers)["__dlq.errors.message"] == letter.error.encode()


def test_queue_stores_its_format(env):
    name, address = unique_name("jobs"), {"bootstrap_servers": env.servers}
    Queue(name=name, format="json", **address).put_nowait_batch([[1], [2], [3], [4]])
    assert Queue(name=name, format="bytes", **address).get() == b"[1]"
    Queue(name=name, format="pickle", **address)
    assert pickle.loads(pickle.dumps(Queue(name=name, **address))).get() == [2]
    reject(Queue(name=name, **address), 2)
    assert Queue(name=f"dlq.{name}", **address).get(timeout=TIMEOUT) == [3]

    async def use_unopened_handles():
        unopened = pickle.loads(pickle.dumps(aio.Queue(name=name, **address)))
        await unopened.put(await unopened.dead_letters.get(timeout=TIMEOUT))

    asyncio.run(use_unopened_handles())
    assert Queue(name=name, format="bytes", **address).get() == b"[4]"
    assert (
        env.admin.describe_queue(name).format == env.admin.describe_topic_config(name)["queue.format"].value == "json"
    )
    for topic, value in ((name, "pickle"), (name, None), (f"dlq.{name}", "pickle")):
        with pytest.raises(errors.ConfigError):
            env.admin.alter_topic_config(topic, {"queue.format": value})


def test_queue_without_a_stored_format_gets_one_only_on_request(env):
    name, address = unique_name("jobs"), {"bootstrap_servers": env.servers}
    Queue(name=name, **address).put({1})
    Queue(name=name, format="json", **address).put([2])
    assert Queue(name=name, **address).get() == {1}
    assert Cli(env.servers).json("queue", "create", name, "--exist-ok", "--format", "json")["format"] == "json"
    assert Queue(name=name, **address).get() == [2]


def test_typed_records_are_resent_with_their_types(env):
    schema = pa.schema({"id": pa.int64(), "data": pa.binary(), "vector": pa.fixed_shape_tensor(pa.float32(), [2])})
    topic = env.topic(schema=schema, key_column="id")
    group = share_group(env, env.topic(config={"errors.deadletterqueue.group.enable": True}))
    env.default_producer.produce(topic, {"id": 2**60, "data": b"\xff", "vector": [0.1, 2]}, headers=HEADERS)
    env.default_producer.produce(topic, None, key=2**60).result()
    give_up_all(env, group, topic, 2)
    env.admin.alter_topic_schema(topic, rename={"data": "payload"})

    assert env.admin.resend_dead_letters(group).resent == 2
    records = [repr((one.key, one.value, one.headers)) for one in env.read(topic)]
    assert len(records) == 4 and records[2:] == records[:2]


def test_command_line_manages_a_queue_without_unpickling(env, tmp_path):
    cli, name, marker = Cli(env.servers), unique_name("jobs"), tmp_path / "unpickled"
    assert cli.json("queue", "create", name, "--max-size", 9, "--retry-delay", "2s")["max_size"] == 9
    cli("queue", "create", name, status=FAILURE)
    cli("group", "alter-config", name, "share.delivery.count.limit=2")
    settings = cli.json("group", "config", name)
    assert (settings["share.retry.backoff.ms"]["value"], settings["share.delivery.count.limit"]["value"]) == (
        "2000",
        "2",
    )
    queue = Queue(name=name, format="bytes", bootstrap_servers=env.servers)
    queue.put(item := malicious_pickle(marker))
    reject(queue, 1, "\x1b[2Jbroken")

    assert [name, "0", "0", "0", "1"] in [line.split()[:5] for line in cli.lines("queue", "list")]
    assert "share.retry.backoff.ms" in cli("queue", "describe", name).stdout
    shown = cli("queue", "dead-letters", name).stdout
    assert f"{len(item)} B" in shown and "\\x1b[2Jbroken" in shown
    assert [letter["size"] for letter in cli.json("queue", "dead-letters", name)] == [len(item)]
    cli("queue", "resend", name, status=USAGE_ERROR)
    assert cli.json("queue", "resend", name, "--yes") == {"resent": 1, "skipped": {}}
    assert queue.get() == item and not marker.exists()

    cli("queue", "delete", env.topic(), "--yes", status=FAILURE)
    cli("queue", "delete", name, input="y\n")
    assert not {name, f"dlq.{name}"} & set(env.admin.list_topics())
    cli("queue", "dead-letters", name, status=FAILURE)


@pytest.mark.slow
def test_ctrl_c_ends_a_resend_that_waits_for_room(env, queue):
    queue.put_nowait_batch([b"a", b"b"])
    reject(queue, 2)
    env.admin.create_queue(queue.name, maxsize=1, exist_ok=True)
    with Cli(env.servers).process("queue", "resend", queue.name, "--yes") as process:
        wait_until(lambda: queue.dead_letters.qsize() == 0)
        process.send_signal(signal.SIGINT)
        _, messages = process.communicate(timeout=TIMEOUT)
    assert process.returncode == 130 and "Traceback" not in messages
    assert (queue.get(), queue.dead_letters.get(timeout=TIMEOUT)) == (b"a", b"b")


def test_deleting_the_topic_of_a_queue_leaves_nothing_behind(env):
    name = unique_name("jobs")
    queue = Queue(name=name, format="bytes", max_deliveries=1, bootstrap_servers=env.servers)
    queue.put_nowait_batch([b"broken", b"read"])
    reject(queue, 1)
    with ShareConsumer(name, group_id=name, bootstrap_servers=env.servers) as consumer:
        consumer.acknowledge(consumer.poll(TIMEOUT))
    env.admin.delete_topic(name)
    assert not {name, f"dlq.{name}"} & set(env.admin.list_topics())
    for group in (name, f"dlq.{name}"):
        assert all(entry.is_default for entry in env.admin.describe_group_config(group).values())
    wait_until(lambda: name not in [summary.group for summary in env.admin.list_groups()])
    Queue(name=name, bootstrap_servers=env.servers)
    described = env.admin.describe_queue(name)
    assert (described.waiting, described.dead, described.dead_letters) == (0, 0, 0)
    Cli(env.servers)("topic", "delete", name, f"dlq.{name}", "--yes")
    assert f"dlq.{name}" not in env.admin.list_topics()


def test_dead_letter_queue_remains_while_another_queue_uses_it(env, queue):
    other = Queue(name=unique_name("jobs"), bootstrap_servers=env.servers)
    env.admin.alter_group_config(other.name, {"errors.deadletterqueue.topic.name": f"dlq.{queue.name}"})
    env.admin.delete_topic(queue.name)
    assert f"dlq.{queue.name}" in env.admin.list_topics()


@pytest.mark.slow
def test_cluster_defaults_apply_to_running_groups_and_cannot_harm_a_queue(single):
    env, admin = single, single.admin
    queue = Queue(name="jobs", format="bytes", retry_delay=0, bootstrap_servers=env.servers)
    queue.put(b"item")
    task = queue.receive(timeout=TIMEOUT)
    limit, copies = "share.delivery.count.limit", "errors.deadletterqueue.copy.record.enable"
    Cli(env.servers)("config", "set", f"group.{limit}=1", f"group.{copies}=false", "group.share.retry.backoff.ms=1h")
    task.release()
    wait_until(lambda: admin.describe_queue("jobs").dead_letters == 1)
    assert [letter.value for letter in admin.list_dead_letters("jobs")] == [b"item"]

    def sources(group):
        entries = admin.describe_group_config(group)
        return [entries[name].source for name in (limit, copies, "share.retry.backoff.ms")]

    assert sources("workers") == ["cluster", "cluster", "cluster"]
    assert sources("jobs") == ["cluster", "default", "group"]
    assert sources("dlq.jobs") == ["group", "default", "default"]
    assert admin.describe_cluster_config()[f"group.{limit}"].value == "1"
    admin.alter_cluster_config({f"group.{limit}": None})
    assert admin.describe_group_config("workers")[limit].value == "-1"
    for invalid in ({f"group.{limit}": 0}, {"group.errors.deadletterqueue.topic.name": "dlq.jobs"}):
        with pytest.raises(errors.ConfigError):
            admin.alter_cluster_config(invalid)


@pytest.mark.slow
def test_first_queue_and_group_calls_work_while_a_broker_is_down(replicated):
    env = replicated
    topic = env.topic()
    env.fill(topic, 1)
    queue = Queue(name="jobs", format="bytes", bootstrap_servers=env.servers)
    queue.put_nowait_batch([b"broken", b"waiting"])
    env.cluster.stop_broker(2)
    wait_until(lambda: 2 not in env.partition(topic).isr)
    reject(Queue(name="jobs", format="bytes", bootstrap_servers=env.servers), 1)
    assert [(found.name, found.waiting) for found in env.admin.describe_queues()] == [("jobs", 1)]
    assert [letter.value for letter in env.admin.list_dead_letters("jobs")] == [b"broken"]
    with ShareConsumer(topic, group_id=share_group(env), bootstrap_servers=env.servers) as consumer:
        assert consumer.poll(TIMEOUT).offset == 0
    env.cluster.start_broker(2)
    env.wait_for_isr("__consumer_offsets")
