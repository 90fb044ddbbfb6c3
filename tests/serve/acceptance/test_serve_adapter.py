"""`rayqueue.serve` without a running Ray Serve. The tests make the calls that a replica and the controller make."""

from __future__ import annotations

import asyncio
import ctypes
import pickle
import subprocess
import sys
import threading
import time
import types
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from fractions import Fraction

import numpy as np
import pytest
from ray.serve.config import AutoscalingPolicy
from ray.serve.task_consumer import task_consumer, task_handler

from rayqueue import Queue, errors
from rayqueue.serve import BacklogAutoscalingPolicy, QueueAdapter, QueueAdapterConfig
from rayqueue.testing import wait_until
from tests.serve.acceptance.application import TIMEOUT_S, Application, decide


@pytest.fixture
def application(shared_cluster):
    with ExitStack() as stack:
        yield lambda servers=shared_cluster.bootstrap_servers, **options: Application(servers, stack, **options)


@pytest.fixture
def gate():
    """An event that handlers wait for. The end of the test sets it."""
    event = threading.Event()
    yield event
    event.set()


@pytest.mark.slow
def test_result_is_readable_by_a_client_that_did_not_enqueue_the_task(application):
    app = application()
    task = app.client.enqueue_task_sync("run", [2], {"b": 3})
    assert app.client.get_task_status_sync(task.id) == task and task.status == "PENDING"
    nothing, large = app.enqueue(None, None), app.enqueue("x", 3 << 20)
    consumer = app.consume(lambda a, b: a and a * b)
    app.wait_until_idle()

    other = app.new_client()
    result = other.get_task_status_sync(task.id)
    assert (result.status, result.result, result.created_at) == ("SUCCESS", 6, task.created_at)
    assert app.wait_for(nothing, "SUCCESS") is None
    assert other.get_task_status_sync(large).result == "x" * (3 << 20)
    assert consumer.get_metrics_sync()["succeeded"] == 3
    position, token = task.id.split("-")
    for unknown in ("", "nonsense", f"{position}-{'0' * 16}", f"1-{token}", f"999999-{token}"):
        assert other.get_task_status_sync(unknown).status == "UNKNOWN" and not other.cancel_task_sync(unknown)


@pytest.mark.slow
def test_retries_back_off_unless_the_queue_has_its_own_delay(application, env):
    def retry_delay_ms():
        return env.admin.describe_group_config(app.name)["share.retry.backoff.ms"].value

    app = application()
    assert retry_delay_ms() == "1000"
    app.new_client(retry_delay=0)
    app.new_client()
    assert retry_delay_ms() == "0"


def test_invalid_input_is_rejected(application):
    app = application()
    for value in (object(), b"bytes"):
        with pytest.raises(errors.SerializationError):
            app.enqueue(value)
    with pytest.raises(errors.ConfigError):
        QueueAdapterConfig(time_limit=0)
    for arguments in ({"priority": 5}, {"delay": -1}, {"delay": 1, "countdown": 1}, {"args": "text"}):
        with pytest.raises(errors.ConfigError):
            app.client.enqueue_task_sync("run", **arguments)
    for options in ({"format": "bytes"}, {"result_ttl": 0}, {"shutdown_timeout": None}, {"settings": {"typo": 1}}):
        with pytest.raises(errors.ConfigError):
            QueueAdapterConfig(**options)
    for change in ({"max_retries": -1}, {"adapter_config": "redis://"}, {"failed_task_queue_name": app.name}):
        with pytest.raises(errors.ConfigError):
            QueueAdapter(app.config().model_copy(update=change))
    assert app.client.get_metrics_sync()["waiting"] == 0


@pytest.mark.slow
def test_task_is_retried_and_then_moves_to_the_failed_queue(application):
    app, attempts = application(max_retries=2), []

    def run(name, failures):
        attempts.append(name)
        if attempts.count(name) <= failures:
            raise KeyError(name)
        return object() if name == "unserializable" else name

    app.consume(run)
    assert app.wait_for(app.enqueue("flaky", 2), "SUCCESS") == "flaky"
    broken = app.enqueue("broken", failures=3)
    error = app.wait_for(broken, "FAILURE")
    assert "KeyError" in error
    expected = {"id": broken, "name": "run", "args": ["broken"], "kwargs": {"failures": 3}, "error": error}
    item = app.queue("-failed").get_nowait()
    assert __file__ in item.pop("traceback") and item == expected
    assert "SerializationError" in app.wait_for(app.enqueue("unserializable", 0), "FAILURE")
    assert attempts == ["flaky"] * 3 + ["broken"] * 3 + ["unserializable"]


@pytest.mark.slow
def test_reader_chooses_the_format_and_sets_unprocessable_tasks_aside(application):
    app = application()
    pickling = app.new_client(format="pickle")
    app.queue(format="bytes").put(b"\xff not a task")
    unnamed = app.client.enqueue_task_sync("missing").id
    pickled = pickling.enqueue_task_sync("run", [Fraction(1, 3)]).id
    consumer = app.consume(lambda value: value * 2, concurrency=1)
    for task_id in (unnamed, pickled):
        app.wait_for(task_id, "FAILURE")
    assert [item.get("id") for item in app.queue("-unprocessable").get_nowait_batch(3)] == [None, unnamed, pickled]
    assert app.queue("-failed").empty()

    consumer.stop_consumer()
    app.consume(lambda value: value * 2, format="pickle")
    task_id = pickling.enqueue_task_sync("run", [Fraction(1, 3)]).id
    app.wait_until_idle()
    assert pickling.get_task_status_sync(task_id).result == Fraction(2, 3)
    with pytest.raises(errors.SerializationError):
        app.status(task_id)


@pytest.mark.slow
def test_wait_for_result_returns_a_final_status_or_times_out(application):
    app = application()
    task_id = app.enqueue(np.array([0.25, 0.5]))
    with pytest.raises(errors.RequestTimeout):
        app.client.wait_for_result(task_id, timeout=0)
    with pytest.raises(errors.RequestTimeout):
        asyncio.run(app.client.wait_for_result_async(task_id, timeout=0.01))
    app.consume(lambda scores: {"score": np.max(scores)})
    assert app.client.wait_for_result(task_id, TIMEOUT_S).result == {"score": 0.5}
    assert asyncio.run(app.client.wait_for_result_async(app.enqueue([]), TIMEOUT_S)).status == "FAILURE"
    assert app.client.wait_for_result("nonsense").status == "UNKNOWN"


@pytest.mark.slow
@pytest.mark.parametrize("has_failure_queues", [True, False])
def test_failed_tasks_are_resent_with_their_ids(application, has_failure_queues):
    app, divisors = application(has_failure_queues=has_failure_queues), [0]
    consumer = app.consume(lambda number: number // divisors[0])
    tasks = [app.enqueue(2), app.enqueue(4), app.client.enqueue_task_sync("missing").id]

    def outcomes():
        return [app.client.wait_for_result(task_id, TIMEOUT_S) for task_id in tasks]

    assert {task.status for task in outcomes()} == {"FAILURE"}
    assert app.client.resend_failed_tasks() == 3
    assert {task.status for task in outcomes()} == {"FAILURE"}
    divisors[0] = 2
    consumer.register_task_handle(lambda: "found", "missing")
    assert [app.client.resend_failed_tasks(1), asyncio.run(app.client.resend_failed_tasks_async())] == [1, 2]
    assert [task.result for task in outcomes()] == [1, 2, "found"]
    assert app.client.resend_failed_tasks() == 0


def test_handler_that_hangs_fails_its_attempt_and_the_health_check_of_its_replica(application, gate):
    app, checks = application(time_limit=0.5), []

    class Replica:
        def check_health(self):
            checks.append("own check")

        def run(self):
            return gate.wait()

    replica = Replica()
    consumer = app.consume(replica.run, time_limit=None)
    replica.check_health()
    assert checks == ["own check"]
    task_id = app.enqueue()
    assert app.client.wait_for_result(task_id, TIMEOUT_S).status == "FAILURE"
    wait_until(lambda: not consumer.health_check_sync()[-1]["healthy"], timeout=TIMEOUT_S)
    with pytest.raises(RuntimeError):
        replica.check_health()

    gate.set()
    wait_until(lambda: not consumer.get_metrics_sync()["running"], timeout=TIMEOUT_S)
    replica.check_health()
    assert (app.status(task_id), consumer.get_metrics_sync()["succeeded"]) == ("FAILURE", 0)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["coroutine", "gil"])
def test_attempt_that_ends_after_its_time_limit_is_discarded(application, kind):
    app, calls = application(time_limit=1, max_retries=1, retry_delay=3600), []

    async def wait_until_cancelled():
        try:
            await asyncio.Event().wait()
        finally:
            calls.append("ended")

    def hold_gil():
        ctypes.PyDLL(None).usleep(1_100_000)
        calls.append("ended")

    consumer = app.consume(hold_gil if kind == "gil" else wait_until_cancelled)
    task_id = app.enqueue()
    wait_until(lambda: calls and not consumer.get_metrics_sync()["running"], timeout=TIMEOUT_S)
    assert app.status(task_id) == "RETRY" and consumer.health_check_sync()[-1]["healthy"]


@pytest.mark.slow
@pytest.mark.parametrize("max_retries", [0, 3])
def test_result_of_a_task_that_held_the_gil_counts(application, max_retries):
    app = application(max_retries=max_retries, lock_timeout=0.5)
    task_id = app.enqueue()
    program = """
import ctypes, pickle, sys, time
from ray.serve.task_consumer import instantiate_adapter_from_config
def run():
    print("called")
    ctypes.PyDLL(None).sleep(3)
    time.sleep(1)  # The task returns to this replica in the meantime.
    return "done"
adapter = instantiate_adapter_from_config(pickle.load(sys.stdin.buffer))
adapter.register_task_handle(run)
adapter.start_consumer()
adapter.wait_for_result(sys.argv[1])
adapter.stop_consumer()
"""
    output = subprocess.check_output([sys.executable, "-c", program, task_id], input=pickle.dumps(app.config()))
    assert (output.count(b"called"), app.status(task_id), app.queue("-failed").qsize()) == (1, "SUCCESS", 0)


@pytest.mark.slow
def test_replica_keeps_its_tasks_through_an_outage_that_outlasts_its_timeouts(single, application, gate, caplog):
    settings = {"request.timeout.ms": 1000}
    app, calls = application(single.cluster.bootstrap_servers, lock_timeout=2, settings=settings), []
    tasks = [app.enqueue(number) for number in range(3)]
    app.consume(lambda number: calls.append(number) or gate.wait(), concurrency=3)
    wait_until(lambda: len(calls) == 3, timeout=TIMEOUT_S)
    single.cluster.stop_broker(0)
    gate.set()
    with pytest.raises(errors.RequestTimeout):
        app.client.wait_for_result(tasks[0], timeout=3)
    wait_until(lambda: caplog.text.count("Failed to update a task") >= 3, timeout=90)
    single.cluster.start_broker(0)
    assert [app.client.wait_for_result(task_id, TIMEOUT_S).status for task_id in tasks] == ["SUCCESS"] * 3
    app.wait_until_idle()
    assert sorted(calls) == [0, 1, 2]


@pytest.mark.slow
def test_full_disk_does_not_use_the_time_limit_of_a_task(single, application):
    app, calls = application(single.cluster.bootstrap_servers, time_limit=1), []
    task_id = app.enqueue()
    with single.cluster.full_disk(0):
        consumer = app.consume(lambda: calls.append("called"), concurrency=3)
        wait_until(lambda: consumer.get_metrics_sync()["returned"] >= 3, timeout=TIMEOUT_S)
    assert (app.client.wait_for_result(task_id, TIMEOUT_S).status, calls) == ("SUCCESS", ["called"])


@pytest.mark.slow
def test_task_fails_although_the_queue_for_failures_was_deleted(application, env):
    app = application()
    app.consume(lambda: 1 / 0)
    env.admin.delete_queue(f"{app.name}-failed")
    assert app.client.wait_for_result(app.enqueue(), TIMEOUT_S).status == "FAILURE"


def test_client_and_consumer_continue_with_a_queue_that_was_created_again(application, env):
    app = application()
    app.consume(lambda number: number)
    app.wait_for(app.enqueue(1), "SUCCESS")
    env.admin.delete_topic(app.name)
    env.admin.create_queue(app.name)
    assert app.wait_for(app.enqueue(2), "SUCCESS") == 2


@pytest.mark.slow
def test_first_of_cancellation_and_result_wins(application, gate):
    app, calls = application(), []
    running, waiting, finished = app.enqueue("running"), app.enqueue("waiting"), app.enqueue("finished")
    app.consume(lambda name: calls.append(name) or gate.wait(), concurrency=1)
    app.wait_for(running, "STARTED")
    assert app.client.cancel_task_sync(running) and app.client.cancel_task_sync(waiting)
    gate.set()
    app.wait_until_idle()
    assert not app.client.cancel_task_sync(finished)
    assert [app.status(task_id) for task_id in (running, waiting, finished)] == ["REVOKED", "REVOKED", "SUCCESS"]
    assert calls == ["running", "finished"]


@pytest.mark.slow
def test_consumer_holds_as_many_tasks_as_it_runs_and_keeps_their_locks(application, gate):
    app, calls = application(lock_timeout=1), []
    tasks = [app.enqueue(number) for number in range(4)]
    consumer = app.consume(lambda number: calls.append(number) or gate.wait(), concurrency=3)
    wait_until(lambda: len(calls) == 3, timeout=TIMEOUT_S)
    metrics = consumer.get_metrics_sync()
    assert (metrics["running"], metrics["in_flight"], metrics["waiting"]) == (3, 3, 1)
    time.sleep(1.5)  # The tasks outlast their locks. Without a renewal, they would lose their only attempt.
    gate.set()
    for task_id in tasks:
        app.wait_for(task_id, "SUCCESS")
    assert sorted(calls) == [0, 1, 2, 3]


@pytest.mark.slow
def test_stop_waits_for_running_tasks(application, gate):
    app = application()
    task_id = app.enqueue()
    consumer = app.consume(gate.wait)
    app.wait_for(task_id, "STARTED")
    with ThreadPoolExecutor() as executor:
        stopped = executor.submit(consumer.stop_consumer, TIMEOUT_S)
        wait_until(lambda: not consumer.health_check_sync()[-1]["healthy"], timeout=TIMEOUT_S)
        later = app.enqueue()
        assert not stopped.done()
        gate.set()
    assert (app.status(task_id), app.status(later)) == ("SUCCESS", "PENDING")


@pytest.mark.slow
def test_stop_gives_an_unfinished_task_back_without_using_its_only_attempt(application, gate):
    app = application(shutdown_timeout=0)
    task_id = app.enqueue()
    consumer = app.consume(gate.wait)
    app.wait_for(task_id, "STARTED")
    consumer.stop_consumer()
    with app.queue().receive(block=False) as task:
        assert (task.value["id"], task.delivery_count) == (task_id, 1)


@pytest.mark.slow
def test_asynchronous_handlers_and_calls_use_the_loop_of_the_replica(application):
    app = application()

    @task_consumer(task_processor_config=app.config(shutdown_timeout=3600))
    class Replica:
        def __init__(self):
            self.numbers = asyncio.Queue()
            self.loop = asyncio.get_running_loop()

        @task_handler(name="run")
        async def add(self, number):
            assert asyncio.get_running_loop() is self.loop
            return number + await self.numbers.get()

    async def main():
        client, replica = app.client, Replica()
        replica.initialize_callable(1)
        tasks = [await client.enqueue_task_async("run", [number]) for number in range(3)]
        replica.numbers.put_nowait(10)
        await asyncio.to_thread(app.wait_for, tasks[1].id, "STARTED")
        assert (await client.get_task_status_async(tasks[0].id)).result == 10
        assert await client.cancel_task_async(tasks[2].id)
        assert [check["healthy"] for check in await client.health_check_async()] == [True] * 3
        replica.__del__()  # Serve makes this blocking call on the loop. It must not wait for the blocked handler.
        assert await client.get_metrics_async() == {"waiting": 2, "in_flight": 0}
        return tasks[1].id

    interrupted = asyncio.run(main())

    async def without_loop(number):
        return -number

    app.consume(without_loop)
    assert app.wait_for(interrupted, "SUCCESS") == -1


@pytest.mark.slow
def test_task_that_kills_its_replica_fails_after_its_attempts(application):
    app = application(max_retries=1)
    task_id = app.enqueue(9)
    program = """
import os, pickle, sys, threading
from ray.serve.task_consumer import instantiate_adapter_from_config
adapter = instantiate_adapter_from_config(pickle.load(sys.stdin.buffer))
adapter.register_task_handle(os._exit, "run")
adapter.start_consumer()
threading.Event().wait()
"""
    for _ in range(2):
        assert subprocess.run([sys.executable, "-c", program], input=pickle.dumps(app.config())).returncode == 9
    app.consume(lambda code: code)
    app.wait_for(task_id, "FAILURE")
    assert app.queue("-failed").get_nowait()["id"] == task_id


@pytest.mark.slow
def test_results_survive_a_restart_and_expire(start_cluster, application):
    env = start_cluster(config={"log.retention.check.interval.ms": 20})
    app = application(env.cluster.bootstrap_servers)
    consumer = app.consume(lambda value: value)
    old = app.enqueue("old")
    app.wait_until_idle()
    env.cluster.stop_broker(0)
    env.cluster.start_broker(0)
    assert app.new_client().get_task_status_sync(old).result == "old"
    assert app.wait_for(app.enqueue("after the restart"), "SUCCESS") == "after the restart"

    consumer.stop_consumer()
    app.new_client(result_ttl=0.05)
    app.wait_for(old, "UNKNOWN")


@pytest.mark.slow
def test_status_and_cancellation_last_until_the_task_has_left_the_queue(start_cluster, application, gate):
    env = start_cluster(config={"log.retention.check.interval.ms": 20})
    app, calls = application(env.cluster.bootstrap_servers, result_ttl=0.05), []
    app.consume(lambda name: calls.append(name) or name == "finished" or gate.wait(), concurrency=1)
    app.enqueue("finished")
    running, cancelled, waiting = app.enqueue("running"), app.enqueue("cancelled"), app.enqueue("waiting")
    assert app.client.cancel_task_sync(cancelled)

    # A result that is newer than the cancellation expires.
    results = f"serve-results.{app.name}"
    newer = env.producer().produce(results, b"newer").result().offset
    wait_until(lambda: env.admin.describe_topic(results).partitions[0].start_offset > newer)
    app.wait_for(running, "STARTED")
    assert (app.status(cancelled), app.status(waiting)) == ("REVOKED", "PENDING")
    gate.set()
    app.wait_until_idle()
    assert calls == ["finished", "running", "waiting"]
    app.wait_for(cancelled, "UNKNOWN")


@pytest.mark.slow
def test_policy_follows_the_backlog_and_keeps_the_replicas_during_an_outage(single):
    servers = single.cluster.bootstrap_servers
    arguments = {"queue_name": "jobs", "poll_interval": 0.01, "bootstrap_servers": servers}
    policy = AutoscalingPolicy(policy_function=BacklogAutoscalingPolicy).get_policy()(**arguments)

    def wait_for_backlog(backlog):
        wait_until(lambda: decide(policy)[1] == {"backlog": backlog}, timeout=TIMEOUT_S)

    assert decide(policy, replicas=7)[0] == 7
    queue = Queue(name="jobs", bootstrap_servers=servers)
    wait_for_backlog(0)
    assert decide(policy, replicas=7)[0] == 0

    queue.put_nowait_batch(range(6))
    queue.get()
    queue.receive().reject()
    wait_until(lambda: queue.in_flight() == 0 and queue.dead_letters.qsize() == 1, timeout=TIMEOUT_S)
    with queue.receive():
        wait_for_backlog(5)  # Three tasks wait, one is in flight, and one needs a replica that records its failure.
        assert (decide(policy)[0], decide(policy, requests=2)[0]) == (3, 4)

    single.cluster.stop_broker(0)
    wait_for_backlog(None)
    assert decide(policy, replicas=7)[0] == 7
    single.cluster.start_broker(0)
    wait_for_backlog(4)


@pytest.mark.slow
def test_task_whose_module_is_missing_gets_another_attempt(application, monkeypatch):
    module = types.ModuleType("jobs_of_the_next_release")
    module.Job = type("Job", (), {"__module__": module.__name__})
    app = application(max_retries=100, format="pickle", retry_delay=0.05)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, module.__name__, module)
        task_id = app.enqueue(module.Job())
    app.consume(lambda job: type(job).__name__)
    assert module.__name__ in app.wait_for(task_id, "RETRY")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    assert app.wait_for(task_id, "SUCCESS") == "Job"


@pytest.mark.slow
def test_consumer_without_ray_returns_a_task_with_a_reference(application):
    class Reference:
        """Is read like `ray.put(1)`, without a connection to Ray in the writer."""

        def __reduce__(self):
            return pickle.loads, (b"crayqueue.client.queue.optional_ray\nnew_object_ref\n(K\x01tR.",)

    app = application(format="pickle")
    task_id = app.enqueue(Reference())
    consumer = app.consume(lambda reference: None)
    wait_until(lambda: consumer.get_metrics_sync()["returned"], timeout=TIMEOUT_S)
    assert app.status(task_id) == "PENDING"
