"""The consumer's work for each partition does not grow with the number of partitions. The tests count calls."""

from __future__ import annotations

import copy
import cProfile
from collections.abc import Callable
from typing import Any

import pytest

from rayqueue.client.consumer import fetch_collector
from tests.client.unit.credit_servers import BACKLOG, BATCH_RECORDS, Servers, stored

SIZES = (16, 128)
HOUR_MS = 3_600_000


def assert_linear(read: Callable[[Servers], None], settings: Callable[[int], dict[str, Any]] = lambda _: {}) -> None:
    """Compares the calls of the consumer's own functions for two numbers of partitions, which are empty at first."""
    costs = []
    for partitions in SIZES:
        servers = Servers([0] * partitions, **settings(partitions)).start()
        try:
            with cProfile.Profile() as profile:
                read(servers)
        finally:
            servers.network.scheduler.cancel_all()
        functions = [one for one in profile.getstats() if "client/consumer/" in getattr(one.code, "co_filename", "")]
        costs.append(sum(one.callcount for one in functions) / partitions)
    assert costs[1] < 1.25 * costs[0]


@pytest.mark.parametrize("min_bytes", [1024, 1 << 30])
def test_fetch_min_bytes_with_a_backlog(min_bytes: int):
    def read(servers: Servers) -> None:
        servers.set_ends(dict.fromkeys(range(len(servers.ends)), BATCH_RECORDS))
        for _ in servers.ends:
            assert servers.core.collector.take_table(BATCH_RECORDS, None).num_rows == BATCH_RECORDS

    assert_linear(read, lambda _: {"fetch_min_bytes": min_bytes, "fetch_max_wait_ms": 0})


def test_fetch_min_bytes_while_the_records_arrive():
    def read(servers: Servers) -> None:
        for partition in range(len(servers.ends)):
            assert servers.core.collector.take_table(None, None) is None
            servers.set_ends({partition: BATCH_RECORDS})
        assert servers.core.collector.take_table(None, None) is not None

    def settings(partitions: int) -> dict[str, Any]:
        return {"fetch_min_bytes": partitions * len(stored(0)[0]), "fetch_max_wait_ms": HOUR_MS}

    assert_linear(read, settings)


def test_exact_batch_and_end_of_an_iteration_while_the_records_arrive():
    def read(servers: Servers) -> None:
        core, partitions = servers.core, range(len(servers.ends))
        servers.network.run(core.set_ends({("t", number): BATCH_RECORDS for number in partitions}, "token"))
        for partition in partitions:
            assert not core.all_partitions_at_end()
            servers.set_ends({partition: BATCH_RECORDS})
            assert core.collector.take_batch(BACKLOG, None) is None
        assert core.all_partitions_at_end()

    assert_linear(read)


def test_paused_partitions_with_buffered_records():
    def read(servers: Servers) -> None:
        partitions = len(servers.ends)
        servers.set_ends(dict.fromkeys(range(1, partitions), BATCH_RECORDS))
        servers.set_paused(range(1, partitions), True)
        servers.set_ends({0: BACKLOG})
        for _ in range(partitions):
            assert servers.core.collector.take_table(BATCH_RECORDS, None).num_rows == BATCH_RECORDS
            servers.network.advance()

    assert_linear(read, lambda _: {"max_partition_fetch_bytes": 64 << 10})


def test_partitions_of_another_schema(monkeypatch):
    monkeypatch.setattr(fetch_collector, "MAX_SKIPPED_PARTITIONS", 4)  # It must be below both sizes.

    def read(servers: Servers) -> None:
        for state in servers.core.subscriptions.select(None):
            state.layout = copy.copy(state.layout)
            state.layout.schema_key = b"%d" % state.partition
        servers.set_ends(dict.fromkeys(range(len(servers.ends)), BATCH_RECORDS))
        for _ in servers.ends:
            assert servers.core.collector.take_table(None, None).num_rows == BATCH_RECORDS

    assert_linear(read)
