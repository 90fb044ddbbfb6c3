"""A cluster with a console whose samples and metrics a test can wait for."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pyarrow as pa

import rayqueue
from rayqueue.console.sample import Sample
from rayqueue.console.sampler import SAMPLER, Sampler
from rayqueue.testing import InProcessCluster, wait_until
from tests.console.support import Api, Scrape


class Monitored:
    """A cluster with an admin client and access to its console's sampler."""

    def __init__(self, cluster: InProcessCluster, admin: rayqueue.AdminClient) -> None:
        self.cluster = cluster
        self.admin = admin
        self.servers = {"bootstrap.servers": cluster.bootstrap_servers}
        self._console = cluster._consoles[0]
        self._sampler: Sampler = self._console._http._runner.app[SAMPLER]

    def sample(self) -> Sample:
        return self._console.call_coroutine(lambda: self._sampler.sample(max_age_s=0))

    def sample_when(self, condition: Callable[[Sample], object]) -> Sample:
        return wait_until(lambda: sample if condition(sample := self.sample()) else None)

    def scrape(self) -> Scrape:
        self.sample()
        return Scrape(Api(self.cluster.console_url))

    def events(self) -> set[tuple[str, str]]:
        events = self._console.call_on_loop(self._sampler.timeline.events)
        return {(event.kind, event.severity) for event in events}

    def produce(self, topic: str, timestamps: list[int], partition: int = 0) -> None:
        """Writes one batch."""
        table = pa.table({"value": [b"x"] * len(timestamps), "timestamp": pa.array(timestamps, pa.timestamp("ms"))})
        with rayqueue.Producer(self.servers) as producer:
            producer.produce_batch(topic, table, partition=partition).result()


def monitored_cluster(directory: Path) -> Iterator[Monitored]:
    config = {"offsets.topic.num.partitions": 2, "retention.ms": -1}
    with (
        InProcessCluster(directory, brokers=3, config=config, console=True) as cluster,
        rayqueue.AdminClient(cluster.bootstrap_servers) as admin,
    ):
        yield Monitored(cluster, admin)
