"""A cluster and its restored successor, for clients that outlive the first one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import rayqueue
from rayqueue import TopicPartition
from tests.server.backup.acceptance.sites import Site, write
from tests.server.network.listener_support import free_first_port
from tests.support.env import TIMEOUT, Env

TOPIC = "events"
PARTITION = TopicPartition(TOPIC, 0)
GROUP = "readers"
TOKEN = "secret-token-0123456789"
# No test waits for a timeout of this length.
LONG_MS = 600_000
NEW = [b"new 1", b"new 2", b"new 3"]
both_ends = pytest.mark.parametrize("is_clean", [True, False], ids=["clean end", "rollback"])


class Generations(Env):
    """A cluster that returns at the same address on empty disks. Its topic starts with the record `saved`."""

    def __init__(self, root: Path) -> None:
        self._site = Site(root)
        self._config = {"port": free_first_port(), "group.initial.rebalance.delay.ms": 0}
        cluster = self._site.cluster(config=self._config)
        cluster.start()
        super().__init__(cluster)
        write(cluster, b"saved")

    def close(self) -> None:
        try:
            super().close()
        finally:
            self.cluster.stop(timeout_s=0)

    def restore(self, is_clean: bool = False) -> None:
        self.cluster.stop(timeout_s=TIMEOUT if is_clean else 0)
        self.cluster = self._site.cluster(config=self._config, restore=None if is_clean else "force")
        self.cluster.start()

    def jobs(self, **options: Any) -> rayqueue.Queue:
        return rayqueue.Queue(name="jobs", bootstrap_servers=self.servers, **options)

    def transactional(self) -> rayqueue.Producer:
        producer = self.producer(transactional_id="writer", transaction_timeout_ms=LONG_MS)
        producer.init_transactions()
        return producer

    def group_offset(self) -> int | None:
        return self.consumer(group_id=GROUP).committed([PARTITION])[0].offset


def take(consumer: Any, count: int) -> list[Any]:
    return [consumer.poll(TIMEOUT).value for _ in range(count)]
