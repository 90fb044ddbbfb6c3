"""The adapter with faults and expirations at chosen points of its result store."""

from __future__ import annotations

import sys
import threading
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from ray.serve.task_consumer import instantiate_adapter_from_config, task_consumer, task_handler

from rayqueue import errors
from rayqueue.serve import BacklogAutoscalingPolicy, health, worker
from rayqueue.serve.result_store import ResultStore
from rayqueue.testing import wait_until
from tests.serve.acceptance.application import TIMEOUT_S, Application, decide
from tests.support.fixtures import env, shared_cluster

pytestmark = pytest.mark.slow

__all__ = ["env", "shared_cluster"]


@pytest.fixture
def application(env):
    with ExitStack() as stack:
        yield lambda **options: Application(env.servers, stack, **options)


def test_resending_leaves_foreign_items_and_survives_an_interruption(application, monkeypatch):
    app, other, divisors = application(), application(), [0]
    app.consume(lambda: 1 // divisors[0])
    app.queue("-failed").put("not a task")
    task_id = app.enqueue()
    app.wait_for(task_id, "FAILURE")
    shared = other.config().model_copy(update={"failed_task_queue_name": f"{app.name}-failed"})
    assert instantiate_adapter_from_config(shared).resend_failed_tasks() == 0

    divisors[0] = 1
    interrupted, reopen = threading.current_thread(), ResultStore.reopen
    monkeypatch.setattr(
        ResultStore, "reopen", lambda *args: sys.exit() if threading.current_thread() is interrupted else reopen(*args)
    )
    with pytest.raises(SystemExit):
        app.client.resend_failed_tasks()
    assert app.wait_for(task_id, "SUCCESS") == 1
    assert app.client.resend_failed_tasks() == 0
    assert app.queue("-failed").get_nowait() == "not a task" and app.queue("-failed").empty()


def test_handler_does_not_run_again_because_its_result_could_not_be_stored(application, monkeypatch):
    app, calls, failures, write = application(), [], ["STARTED", "SUCCESS", "SUCCESS"], ResultStore.write

    def fail_at_first(store, task_id, status, result=None):
        if status in failures:
            failures.remove(status)
            raise errors.DeliveryTimeout("The cluster is down.")
        write(store, task_id, status, result)

    monkeypatch.setattr(ResultStore, "write", fail_at_first)
    monkeypatch.setattr(worker, "BACKOFF_S", 0)
    app.consume(calls.append)
    app.wait_for(app.enqueue("task"), "SUCCESS")
    assert (calls, failures) == (["task"], [])


def test_delayed_task_keeps_its_status_and_needs_no_replica(env, application):
    app, calls = application(result_ttl=1), []
    app.consume(calls.append)
    delayed = app.client.enqueue_task_sync("run", ["delayed"], delay=3600).id
    app.client.enqueue_task_sync("run", ["soon"], countdown=2)
    wait_until(lambda: calls, timeout=TIMEOUT_S)
    ResultStore(app.name, None, env.admin, {"bootstrap_servers": env.servers}).expire_statuses()
    assert (app.status(delayed), calls) == ("PENDING", ["soon"])
    policy = BacklogAutoscalingPolicy(app.name, 0.01, bootstrap_servers=env.servers)
    wait_until(lambda: decide(policy)[1] == {"backlog": 0}, timeout=TIMEOUT_S)


def test_backlog_waits_for_each_reconfiguration(application, monkeypatch):
    app = application()
    context = SimpleNamespace(_deployment_config=SimpleNamespace(user_config="small"))
    monkeypatch.setattr(health, "get_replica_context", lambda: context)
    tasks = [app.enqueue()]

    @task_consumer(task_processor_config=app.config())
    class Model:
        def reconfigure(self, user_config):
            self.model = None
            tasks.append(app.enqueue())
            with pytest.raises(errors.RequestTimeout):
                app.client.wait_for_result(tasks[-1], timeout=0.3)
            self.model = user_config

        @task_handler
        def run(self):
            return self.model

    model = Model()
    model.initialize_callable(2)
    try:
        for user_config in ("small", "large"):
            model.reconfigure(user_config)
            app.wait_until_idle()
    finally:
        model.__del__()
    assert [app.wait_for(task, "SUCCESS") for task in tasks] == ["small", "small", "large"]
