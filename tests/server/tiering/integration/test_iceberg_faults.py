"""The restore of an Iceberg table whose topic has an outdated descriptor in the store."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pyarrow as pa
import pytest

from rayqueue.server.tiering.committer import TableCommitter
from rayqueue.server.tiering.publisher import DescriptorPublisher
from rayqueue.testing import wait_until
from tests.support import fixtures as acceptance
from tests.support.env import TIMEOUT
from tests.support.iceberg_support import WITH_TABLE, scan, wait_for_table

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

start_cluster, start_tiered, store = acceptance.start_cluster, acceptance.start_tiered, acceptance.store


@pytest.mark.parametrize("change", ["schema", "partitions"])
def test_restore_continues_the_table_after_a_change_that_was_not_stored(start_tiered, monkeypatch, change: str):
    old = start_tiered()
    topic = old.topic(schema=pa.schema({"id": pa.int64()}), config=WITH_TABLE)
    old.write_table(topic, pa.table({"id": [0]}))
    wait_for_table(old, topic, 1)
    is_lost, steps = threading.Event(), []
    publish, step = DescriptorPublisher.publish, TableCommitter.step

    async def hang(*arguments: Any) -> Any:
        is_lost.set()
        await asyncio.Event().wait()

    async def count_step(self: TableCommitter) -> None:
        await step(self)
        steps.append(None)

    monkeypatch.setattr(DescriptorPublisher, "publish", hang)
    assert is_lost.wait(TIMEOUT)
    monkeypatch.setattr(TableCommitter, "step", count_step)
    if change == "schema":
        old.admin.alter_topic_schema(topic, add={"more": pa.string()})
    else:
        old.admin.create_partitions(topic, 2)
    wait_until(lambda: steps, TIMEOUT)
    old.cluster.kill_broker(0)
    monkeypatch.setattr(DescriptorPublisher, "publish", publish)

    new = start_tiered()
    new.admin.restore_topic(topic, force=True)
    new.write_table(topic, pa.table({"id": [1]}), partition=0)
    assert scan(wait_for_table(new, topic, 2))["id"].to_pylist() == [0, 1]
