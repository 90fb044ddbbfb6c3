"""`map_topic` on Ray. Its workers connect to a cluster in this process."""

from __future__ import annotations

import asyncio
import ctypes
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pyarrow as pa
import pytest
import ray

import rayqueue
from rayqueue import errors
from rayqueue.testing import wait_until
from tests.acceptance.cli_support import Cli
from tests.acceptance.support import Env, unique_name

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.usefixtures("ray_connection")]

TIMEOUT = 120.0
NUMBERS = pa.schema({"n": pa.int64()})


def numbers_topic(env: Env, partitions: int, count: int) -> str:
    topic = env.topic(partitions, schema=NUMBERS)
    for partition in range(partitions):
        env.write_table(topic, pa.table({"n": range(partition, count, partitions)}), partition=partition)
    return topic


def start(env: Env, function: Any, source: str, target: str, **options: Any) -> rayqueue.Stage:
    options = {"group_id": unique_name("stage"), "num_cpus": 0, "bootstrap_servers": env.servers, **options}
    return rayqueue.map_topic(function, source, target, **options)


def results(env: Env, topic: str) -> list[int]:
    return [message.value["n"] for message in env.read(topic)]


def recording_class() -> type:
    """Returns a class that Ray pickles by value. Each instance leaves a file with the name of its process id."""

    class Model:
        def __init__(self, directory: str, delay_s: float = 0.0) -> None:
            Path(directory, str(os.getpid())).touch()
            self.delay_s = delay_s

        def __call__(self, batch: Any) -> Any:
            time.sleep(self.delay_s)
            return batch

    return Model


def deploy_from_script(env: Env, ray_address: str, arguments: str) -> str:
    """Calls `map_topic` in a process that then exits, and returns that process's output."""
    code = (
        f"import ray, rayqueue; ray.init({ray_address!r}); "
        f"rayqueue.map_topic({arguments}, num_cpus=0, bootstrap_servers={env.servers!r})"
    )
    script = subprocess.run([sys.executable, "-c", code], timeout=TIMEOUT, capture_output=True, text=True, check=False)
    assert script.returncode == 0, script.stderr
    return script.stdout + script.stderr


def test_invalid_arguments_are_rejected_before_any_actor_starts(env: Env) -> None:
    source, target = env.topic(), env.topic()
    invalid: list[dict[str, Any]] = [
        {"concurrency": (3, 2)},
        {"batch_format": "torch"},
        {"fn_constructor_args": [1]},
        {"enable_auto_commit": True},
        {"dead_letter_topic": source},
        {"ray_remote_args": {"unknown": 1}},
        {"acks": 1},
        {"max_restarts": 1},
        {"group_id": None},
        {"batch_timeout": 0},
        {"retry_exceptions": ["ConnectionError"]},
        {"max_consecutive_failures": 0},
        {"max_batches_in_flight": 2},
        {"fn_args": [threading.Lock()]},
    ]
    for options in invalid:
        with pytest.raises(errors.ConfigError):
            start(env, len, source, target, **options)
    with pytest.raises(errors.ConfigError, match="Ray rejects"):
        start(env, len, source, target, accelerator_type=1)
    with pytest.raises(errors.UnknownTopicOrPartition):
        start(env, len, source, "missing")

    class Unloadable:
        def __reduce__(self) -> Any:
            return __import__, ("module_that_only_the_driver_has",)

    with pytest.raises(errors.ConfigError):
        start(env, len, source, target, fn_args=[Unloadable(), ray.put(1)])
    env.admin.create_queue(queue := unique_name("queue"))
    with pytest.raises(errors.ConfigError):
        start(env, len, source, queue)
    with pytest.raises(errors.StageNotFound):
        rayqueue.get_stage("missing")
    assert source not in [stage.source for stage in env.admin.list_stages()]


def test_stage_scales_with_its_lag_and_keeps_the_order(env: Env, tmp_path: Path) -> None:
    source, target = numbers_topic(env, 2, 100_000), env.topic(2, schema=NUMBERS)
    options = {"fn_constructor_args": [str(tmp_path), 0.02], "batch_size": 10, "group_id": unique_name("stage")}
    with start(env, recording_class(), source, target, concurrency=(1, 4), **options) as stage:
        wait_until(lambda: stage.status().workers == 2, TIMEOUT, "the second worker")
        status = stage.stop()
    assert (status.state, status.restarts, len(list(tmp_path.iterdir()))) == ("stopped", 0, 2)
    assert 0 < status.records_in == status.records_out == len(results(env, target))

    with start(env, lambda batch: batch, source, target, group_id=options["group_id"], batch_format="pandas") as stage:
        assert stage.wait(TIMEOUT, until_caught_up=True).records_out == 100_000
    for partition in range(2):
        received = [message.value["n"] for message in env.read(target) if message.partition == partition]
        assert received == list(range(partition, 100_000, 2))


def test_detached_stage_outlives_its_driver(env: Env, ray_address: str) -> None:
    source, target, name = numbers_topic(env, 1, 10), env.topic(schema=NUMBERS), unique_name("stage")
    function = "lambda batch: {'n': batch['n'].repeat(2)}"
    arguments = f"{function}, {source!r}, {target!r}, group_id={name!r}, name={name!r}, batch_format='numpy'"
    deploy_from_script(env, ray_address, arguments)
    with rayqueue.get_stage(name) as stage:
        with pytest.raises(errors.ConfigError):
            start(env, len, source, target, name=name)
        assert stage.wait(TIMEOUT, until_caught_up=True).records_out == 20
        cli = Cli(env.servers)
        assert [cli.json("stage", "describe", name)[key] for key in ("state", "records_out")] == ["running", 20]
        assert cli.json("stage", "stop", name)["state"] == env.admin.describe_stage(name).state == "stopped"
    assert Counter(results(env, target)) == dict.fromkeys(range(10), 2)


def test_failed_stage_reports_its_reason(env: Env) -> None:
    source, target = numbers_topic(env, 1, 10), env.topic(schema=NUMBERS)
    env.admin.alter_topic_config(source, {"max.message.bytes": 60 << 20})
    options = {"fn_constructor_args": ["/missing"], "dead_letter_topic": unique_name("dlq")}
    with start(env, recording_class(), source, target, **options) as stage:
        with pytest.raises(errors.StageFailed, match="FileNotFoundError"):
            stage.wait(TIMEOUT)
        assert stage.status().state == "failed"
    stored = env.admin.describe_stage(stage.status().group_id)
    assert (stored.state, stored.records_in) == ("failed", 0)
    assert "FileNotFoundError" in stored.reason and "Traceback" in stored.error


def test_stage_is_replaced_scaled_and_deleted(env: Env, tmp_path: Path) -> None:
    source, target, name = numbers_topic(env, 2, 10), env.topic(2, schema=NUMBERS), unique_name("stage")
    with start(env, lambda batch: batch, source, target, name=name) as first:
        group = first.wait(TIMEOUT, until_caught_up=True).group_id
        with pytest.raises(errors.ConfigError):
            start(env, len, env.topic(), target, name=name, group_id=None)

        def deploy(_: int) -> rayqueue.Stage:
            options = {"name": name, "group_id": group, "fn_constructor_args": [str(tmp_path)]}
            return start(env, recording_class(), source, target, **options)

        with ThreadPoolExecutor(2) as pool:
            stage, _ = pool.map(deploy, range(2))
        assert first.wait(TIMEOUT).group_id == group
    env.write_table(source, pa.table({"n": range(10, 20)}), partition=0)
    assert stage.wait(TIMEOUT, until_caught_up=True).records_out == 20
    wait_until(lambda: env.admin.describe_stage(name).workers == 1, TIMEOUT, "one worker")

    def live_workers() -> set[str]:
        return {path.name for path in tmp_path.iterdir() if psutil.pid_exists(int(path.name))}

    loaded = wait_until(lambda: len(workers := live_workers()) == 1 and workers, TIMEOUT, "the end of other workers")
    with pytest.raises(errors.ConfigError):
        stage.scale(10**12)
    first.scale(2)
    wait_until(lambda: stage.status().workers == 2, TIMEOUT, "the second worker")
    assert loaded < live_workers()
    assert sorted(results(env, target)) == list(range(20))

    stage.delete()
    for call in (stage.status, partial(rayqueue.get_stage, name), partial(env.admin.describe_group, group)):
        with pytest.raises((errors.StageNotFound, errors.GroupNotFound)):
            call()


def test_call_that_holds_the_gil_beyond_the_session_finishes_once(env: Env, tmp_path: Path) -> None:
    source, target = numbers_topic(env, 1, 3), env.topic(schema=NUMBERS)

    def function(batch: pa.Table) -> pa.Table:
        number = batch["n"][0].as_py()
        with (tmp_path / "calls").open("a") as calls:
            calls.write(str(number))
        if number == 1:
            ctypes.PyDLL(None).sleep(12)
        return batch

    options = {"batch_size": 1, "session_timeout_ms": 8_000, "transaction_timeout_ms": 5_000, "commit_interval": 1}
    with start(env, function, source, target, **options) as stage:
        assert stage.wait(TIMEOUT, until_caught_up=True).restarts == 0
    assert ((tmp_path / "calls").read_text(), results(env, target)) == ("012", [0, 1, 2])


@pytest.mark.soak
@pytest.mark.parametrize("holds_gil", [False, True])
def test_call_that_exceeds_the_timeout_gets_its_worker_replaced(env: Env, tmp_path: Path, holds_gil: bool) -> None:
    source, target = numbers_topic(env, 1, 3), env.topic(schema=NUMBERS)

    def function(batch: pa.Table) -> pa.Table:
        if not (marker := tmp_path / "has-hung").exists():
            marker.touch()
            (ctypes.PyDLL(None) if holds_gil else time).sleep(600)
        return batch

    with start(env, function, source, target, batch_timeout="1s") as stage:
        status = stage.wait(TIMEOUT, until_caught_up=True)
    assert (status.restarts, results(env, target)) == (1, [0, 1, 2])
    assert "batch_timeout" in status.error


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_record_whose_call_always_hangs_becomes_a_dead_letter(env: Env) -> None:
    source, target, dead = numbers_topic(env, 1, 20), env.topic(schema=NUMBERS), unique_name("dlq")

    async def function(batch: pa.Table) -> pa.Table:
        await asyncio.sleep(600 if 7 in batch["n"].to_pylist() else 0)
        return batch

    options = {"dead_letter_topic": dead, "batch_size": 4, "max_batches_in_flight": 3, "batch_timeout": 1}
    with start(env, function, source, target, **options) as stage:
        assert stage.wait(500, until_caught_up=True).dead_letters == 1
    assert results(env, target) == [number for number in range(20) if number != 7]


@pytest.mark.soak
def test_faulty_function_in_two_workers_writes_no_more_letters_than_the_limit(env: Env) -> None:
    source, target, dead = env.topic(2, schema=NUMBERS), env.topic(schema=NUMBERS), unique_name("dlq")
    options = {"dead_letter_topic": dead, "concurrency": 2, "max_consecutive_failures": 10}
    with start(env, lambda _: 1 / 0, source, target, **options) as stage:
        group = stage.status().group_id

        def owners() -> set[str]:
            return {offset.member_id for offset in env.admin.describe_group(group).offsets} - {""}

        wait_until(lambda: len(owners()) == 2, TIMEOUT, "both workers")
        for partition in range(2):
            env.write_table(source, pa.table({"n": range(50)}), partition=partition)
        with pytest.raises(errors.StageFailed):
            stage.wait(TIMEOUT)
    assert len(env.read(dead)) == 10


@pytest.mark.soak
def test_supervisor_with_a_large_argument_is_restarted_after_its_driver_has_exited(env: Env, ray_address: str) -> None:
    source, target, name = numbers_topic(env, 1, 10), env.topic(schema=NUMBERS), unique_name("stage")
    arguments = f"lambda batch, _: batch, {source!r}, {target!r}, name={name!r}, fn_args=[bytes(10**6)]"
    assert "max_restarts" not in deploy_from_script(env, ray_address, arguments)
    with rayqueue.get_stage(name) as stage:
        stage.wait(TIMEOUT, until_caught_up=True)
        (worker,) = env.admin.describe_group(name).members
        supervisor = ray.get_actor(name, "rayqueue-stages")
        os.kill(ray.get(supervisor.__ray_call__.remote(lambda _: os.getpid())), signal.SIGKILL)

        def has_left() -> bool:  # Its successor can join first, so the group may never be empty.
            return worker.member_id not in [member.member_id for member in env.admin.describe_group(name).members]

        wait_until(has_left, TIMEOUT, "the end of the worker")
        env.write_table(source, pa.table({"n": [10]}), partition=0)
        assert stage.wait(TIMEOUT, until_caught_up=True).records_out == 11


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_record_that_kills_its_worker_becomes_a_dead_letter(env: Env) -> None:
    source, target, dead = numbers_topic(env, 1, 100), env.topic(schema=NUMBERS), unique_name("dlq")

    def crash(batch: pa.Table) -> pa.Table:
        if 42 in batch["n"].to_pylist():
            os.kill(os.getpid(), signal.SIGKILL)
        return batch

    with start(env, crash, source, target, dead_letter_topic=dead, batch_size=16) as stage:
        status = stage.wait(500, until_caught_up=True)
    assert (status.dead_letters, [message.value for message in env.read(dead)]) == (1, [b'{"n":42}'])
    assert results(env, target) == [number for number in range(100) if number != 42]


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_every_input_appears_once_after_fifty_kills(start_cluster: Callable[..., Env], tmp_path: Path) -> None:
    env, choices = start_cluster(brokers=3), random.Random(1)
    source, target = env.topic(4, schema=NUMBERS), env.topic(4, schema=NUMBERS)
    options = {"fn_constructor_args": [str(tmp_path), 0.01], "batch_size": 20, "concurrency": 2}

    def kill_actor(class_name: str) -> None:
        """Kills a random actor of the Ray instance that this process has started."""
        candidates = []
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                candidates += [process] if class_name in " ".join(process.cmdline()) else []
        choices.choice(candidates).kill()

    def kill_broker() -> None:
        broker = choices.randrange(3)
        env.cluster.kill_broker(broker)
        env.cluster.start_broker(broker)
        env.wait_for_isr(target)

    count, kills = 0, [partial(kill_actor, "StageWorkerActor"), partial(kill_actor, "StageSupervisor"), kill_broker]
    with start(env, recording_class(), source, target, **options) as stage:
        for kill in choices.choices(kills, [6, 1, 3], k=50):
            wait_until(lambda: stage.status().workers == 2, TIMEOUT, "both workers")
            before = stage.status().records_in
            for partition in range(4):
                env.write_table(source, pa.table({"n": range(count, count + 2000)}), partition=partition)
                count += 2000
            wait_until(lambda before=before: stage.status().records_in > before, TIMEOUT, "progress")
            kill()
        status = stage.wait(600, until_caught_up=True)
    assert sorted(results(env, target)) == list(range(count))
    assert status.records_in == status.records_out == count
    assert len(list(tmp_path.iterdir())) > 25


HEALTHY_SCRIPT = """
import sys, ray, rayqueue
ray.init(sys.argv[1])
with rayqueue.start("quiet", data_dir=sys.argv[2], config={"console.enable": False}):
    with rayqueue.AdminClient(cluster="quiet") as admin:
        for topic in ("in", "out"):
            admin.create_topic(topic)
    with rayqueue.map_topic(lambda batch: batch, "in", "out", name="quiet", num_cpus=0, cluster="quiet") as stage:
        stage.wait(until_caught_up=True)
"""


@pytest.mark.soak
def test_actors_of_a_healthy_stage_print_nothing(ray_address: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", HEALTHY_SCRIPT, ray_address, str(tmp_path)]
    script = subprocess.run(command, check=True, timeout=2 * TIMEOUT, capture_output=True, text=True)
    assert [line for line in (script.stdout + script.stderr).splitlines() if "(Stage" in line] == []
