"""The table of a topic stays right through outages, failovers and the work of the cleaner."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import pickle
import pty
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT
from tests.tables.support import EAGER_CLEANER, accounts_topic, balances_of, write_balances, write_until_removed

pytestmark = pytest.mark.slow

# The view's deserializer stops its process during the first record of the key `stop`.
STOPPING_VIEW = """
import os, signal, sys, rayqueue
stops = [b"stop"]
def to_text(key):
    if key in stops:
        stops.clear()
        os.kill(os.getpid(), signal.SIGSTOP)
    return key.decode()
settings = {"mapped_reads": False, "fetch_max_bytes": 4096, "max_partition_fetch_bytes": 4096}
with rayqueue.TableView(sys.argv[2], bootstrap_servers=sys.argv[1], key_deserializer=to_text, **settings) as view:
    print(sorted(view), flush=True)
    input()
    view.refresh()
    print(sorted(view), view.metrics()["load-total"] > 1, flush=True)
"""
HIDE_CURSOR, SHOW_CURSOR = b"\x1b[?25l", b"\x1b[?25h"
SLOW_LOAD = """
import sys, time, rayqueue, rayqueue.pipelines.datasets.keyed_rows as module
rows_of = module.KeyedColumns.rows_of
module.KeyedColumns.rows_of = lambda *arguments: time.sleep(0.3) or rows_of(*arguments)
getattr(rayqueue, sys.argv[3])(sys.argv[2], bootstrap_servers=sys.argv[1])
"""


def test_view_loads_again_if_the_cleaner_has_removed_an_unread_tombstone(env):
    topic = env.topic(config=EAGER_CLEANER)
    producer = env.default_producer
    producer.produce(topic, b"1", key="deleted").result(TIMEOUT)
    command = [sys.executable, "-c", STOPPING_VIEW, env.servers, topic]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "['deleted']\n"
            producer.produce(topic, b"1", key="stop").result(TIMEOUT)
            os.waitpid(process.pid, os.WUNTRACED)
            env.fill_batches(topic, 10, key="filler", size=2000)  # The leader sends no more than these in advance.
            producer.produce(topic, None, key="deleted").result(TIMEOUT)

            def is_removed():
                env.fill_batches(topic, 5, key="filler", size=2000)
                return b"deleted" not in {message.key for message in env.read(topic)}

            wait_until(is_removed)
            process.send_signal(signal.SIGCONT)
            assert process.communicate("\n", TIMEOUT)[0] == "['filler', 'stop'] True\n"
        finally:
            process.kill()


@pytest.mark.timeout(300)  # The readers share their process with a cleaner that never rests.
def test_readers_never_omit_a_key_or_go_back_while_the_cleaner_runs(env, read, open_view):
    topic = accounts_topic(env, 2, EAGER_CLEANER)
    users = [f"user {number}" for number in range(30)]
    write_balances(env, topic, dict.fromkeys(users, 0))
    written = [0]
    permits = threading.Semaphore(0)  # Each read overlaps some writes, and the log stays short.

    def update():
        for balance in range(1, 201):
            assert permits.acquire(timeout=TIMEOUT)
            write_balances(env, topic, dict.fromkeys(users, balance))
            written[0] = balance

    view = open_view(topic)
    seen = balances_of(view)
    writer = threading.Thread(target=update)
    writer.start()
    try:
        for _ in range(20):
            permits.release(10)
            acknowledged = written[0]
            view.refresh(TIMEOUT)
            earlier, seen = seen, balances_of(view)
            assert all(seen[user] >= earlier[user] for user in users)
            for balances in (seen, balances_of(read(topic, mapped_reads=acknowledged % 2 == 0))):
                assert sorted(balances) == sorted(users)
                assert min(balances.values()) >= acknowledged
    finally:
        permits.release(200)
        writer.join()


def test_view_keeps_its_state_during_an_outage(single):
    topic = accounts_topic(single)
    write_balances(single, topic, {"ada": 1})
    with rayqueue.TableView(topic, bootstrap_servers=single.servers, request_timeout_ms=1000) as view:
        single.cluster.stop_replica(0)
        wait_until(lambda: view.metrics()["state-age-seconds"] > 2.5)
        with pytest.raises(errors.RequestTimeout):
            view.refresh(0.1)
        assert balances_of(view) == {"ada": 1}

        single.cluster.start_replica(0)
        write_balances(single, topic, {"ada": 2})
        view.refresh(TIMEOUT)
        assert balances_of(view) == {"ada": 2}


def test_pickled_view_waits_through_an_outage(single, caplog):
    topic = accounts_topic(single)
    write_balances(single, topic, {"ada": 1})
    with rayqueue.TableView(topic, bootstrap_servers=single.servers, request_timeout_ms=1000) as view:
        pickled = pickle.dumps(view)
    single.cluster.stop_replica(0)
    with ThreadPoolExecutor(1) as pool:
        opening = pool.submit(pickle.loads, pickled)
        try:
            wait_until(lambda: any(record.name == "rayqueue.tables" for record in caplog.records))
        finally:
            single.cluster.start_replica(0)
        with opening.result(TIMEOUT) as view:
            assert balances_of(view) == {"ada": 1}


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_forked_child_uses_the_state_of_its_parent_during_an_outage(single):
    topic = accounts_topic(single)
    write_balances(single, topic, {"ada": 1})
    with rayqueue.TableView(topic, bootstrap_servers=single.servers, request_timeout_ms=1000) as view:
        single.cluster.stop_replica(0)
        context = multiprocessing.get_context("fork")
        parent, child = context.Pipe()
        process = context.Process(target=lambda: child.send((balances_of(view), view.metrics()["state-age-seconds"])))
        process.start()
        assert parent.poll(TIMEOUT), process
        balances, age_s = parent.recv()
        process.join(TIMEOUT)
    assert balances == {"ada": 1} and age_s >= 1


def test_cancelled_call_leaves_no_thread_waiting_for_an_offline_partition(single):
    topic = accounts_topic(single)
    single.cluster.stop_replica(0)
    settings = {"bootstrap_servers": single.servers, "request_timeout_ms": 3_600_000}

    async def open_view():
        async with rayqueue.aio.TableView(topic, **settings):
            pass

    for call in (open_view(), rayqueue.aio.read_table(topic, **settings)):
        with pytest.raises(TimeoutError):
            asyncio.run(asyncio.wait_for(call, 0.5))  # This waits for the loop's threads.
    wait_until(lambda: "rayqueue-table-view" not in {thread.name for thread in threading.enumerate()})


def test_view_follows_a_failover(start_cluster):
    env = start_cluster(brokers=3, config={"log.retention.check.interval.ms": 50})
    topic = accounts_topic(env, 1, EAGER_CLEANER)
    write_balances(env, topic, {"ada": 1, "bob": 2})
    with rayqueue.TableView(topic, bootstrap_servers=env.servers) as view:
        env.cluster.stop_broker(env.leader(topic))
        write_balances(env, topic, {"ada": 10, "bob": None})
        write_until_removed(env, topic, lambda message: message.key == "bob")
        view.refresh(TIMEOUT)
        assert balances_of(view) == {"ada": 10, "filler": 9}


@pytest.mark.parametrize("call", ["read_table", "TableView"])
def test_long_load_shows_progress_and_ends_with_ctrl_c(env, call):
    topic = accounts_topic(env, 100)
    write_balances(env, topic, {f"user {number}": number for number in range(1000)})
    terminal, other_end = pty.openpty()
    command = [sys.executable, "-c", SLOW_LOAD, env.servers, topic, call]
    with subprocess.Popen(command, stderr=other_end, env=os.environ | {"TERM": "xterm", "COLUMNS": "100"}) as process:
        try:
            os.close(other_end)
            shown = b""
            while b"/1000" not in shown:
                shown += os.read(terminal, 4096)
            process.send_signal(signal.SIGINT)
            with suppress(OSError):  # Linux reports the end of a terminal's output as an error.
                while output := os.read(terminal, 4096):
                    shown += output
            assert process.wait(TIMEOUT) == -signal.SIGINT
            assert shown.rfind(SHOW_CURSOR) > shown.rfind(HIDE_CURSOR)
            assert b"1000/1000" not in shown
        finally:
            process.kill()
            os.close(terminal)
