"""A topic with default settings, and a group that pauses on it for three weeks.

The records have the dates of a real month that ends now, so a default retention by age would delete the first of them.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import rayqueue
from tests.chaos.month.pipeline import AUDIT_TOPIC
from tests.chaos.ray_cluster import CLUSTER_NAME

RECORDS_PER_DAY = 20
PAUSED_DAYS = range(5, 26)


def names_of(day: int) -> list[str]:
    return [f"{day}/{number}" for number in range(RECORDS_PER_DAY)]


class Audit:
    """Writes records every morning, and reads them in a group unless that pauses.

    Attributes:
        received: The values that the group has received, in that order.
        uncertain_days: The days before a sudden loss of all disks. The backup may lack their records and commits.
    """

    def __init__(self, days: int) -> None:
        self.received: list[str] = []
        self.uncertain_days: set[int] = set()
        self._days = days

    def spend_morning(self, day: int) -> None:
        date = datetime.now(UTC) - timedelta(days=self._days - day)
        with rayqueue.Producer(cluster=CLUSTER_NAME) as producer:
            for name in names_of(day):
                producer.produce(AUDIT_TOPIC, name, timestamp=date)
        if day not in PAUSED_DAYS:
            self.read()

    def read(self) -> None:
        with rayqueue.Consumer(AUDIT_TOPIC, group_id="auditors", stop_at="latest", cluster=CLUSTER_NAME) as consumer:
            self.received += [message.value.decode() for message in consumer]

    def check(self) -> dict[str, str]:
        """Returns an anomaly unless the group has received the records of the other days once and in order."""
        certain = [day for day in range(1, self._days + 1) if day not in self.uncertain_days]
        expected = [name for day in certain for name in names_of(day)]
        received = [name for name in self.received if int(name.partition("/")[0]) in certain]
        if received == expected:
            return {}
        return {
            "paused group": f"It has received {len(received)} records, and {len(set(received))} of {len(expected)}."
        }
