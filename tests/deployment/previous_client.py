"""A program that `test_previous_clients.py` runs with the previous release. The test calls it like `application.py`."""

from __future__ import annotations

import itertools
import json
import sys
from contextlib import ExitStack
from typing import Any

import rayqueue
from rayqueue.config.topic import TopicConfig
from rayqueue.testing import InProcessCluster

RESULT_PREFIX = "Result: "
TOPIC = "events"
EVENTS = 400
TIMEOUT_S = 30.0


class Client:
    def __init__(self) -> None:
        self._cluster = ExitStack()
        self._consumers: dict[str, rayqueue.Consumer] = {}

    def start_cluster(self, data_dir: str, config: dict[str, Any]) -> str:
        """Starts a cluster in this process. Returns its address."""
        return self._cluster.enter_context(InProcessCluster(data_dir, config=config)).bootstrap_servers

    def stop_cluster(self) -> None:
        while self._consumers:
            self._consumers.popitem()[1].close()
        self._cluster.close()

    def write_events(self, servers: str) -> None:
        """Writes the numbers below `EVENTS` one at a time. They fill several segments."""
        self.admin(servers, "create_topic", TOPIC, {"config": {"segment.bytes": "64KiB"}})
        with rayqueue.Producer(bootstrap_servers=servers, linger_ms=0) as producer:
            for number in range(EVENTS):
                producer.produce(TOPIC, b"%d" % number).result(TIMEOUT_S)

    def read(self, servers: str, name: str, count: int) -> list[int]:
        """Returns the next numbers of the consumer with this name. It prefetches much less than a segment."""
        if name not in self._consumers:
            self._consumers[name] = rayqueue.Consumer(
                TOPIC, bootstrap_servers=servers, auto_offset_reset="earliest", max_partition_fetch_bytes=4096
            )
        messages = iter(lambda: self._consumers[name].poll(TIMEOUT_S), None)
        return [int(message.value) for message in itertools.islice(messages, count)]

    def admin(self, servers: str, method: str, argument: Any, keywords: dict[str, Any]) -> None:
        with rayqueue.AdminClient(servers) as admin:
            getattr(admin, method)(argument, **keywords)

    def setting_names(self, servers: str) -> list[str]:
        """Parses the topic's settings as a stage does, and returns the name of every setting that it has received."""
        with rayqueue.AdminClient(servers) as admin:
            topic = admin.describe_topic(TOPIC)
            TopicConfig.parse(topic.configs)
            return [*topic.configs, *topic.overrides, *admin.describe_cluster_config()]


def main() -> None:
    client = Client()
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        print(f"\n{RESULT_PREFIX}{json.dumps(getattr(client, method)(*arguments))}", flush=True)


if __name__ == "__main__":
    main()
