"""Detects records that are already older than the retention of their topic when they are written.

As in Kafka, retention measures the age of a record from its timestamp. A backfill with the original timestamps is
therefore deleted within seconds, although every record was acknowledged.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from datetime import UTC, datetime

from rayqueue.common.util.commands import advised

log = logging.getLogger("rayqueue.producer")


def age_limit_ms(settings: Mapping[str, str]) -> int:
    """Returns the age at which the timestamp from a producer makes a record expire, or -1 if it never does.

    Args:
        settings: The effective settings of the topic, by dotted name.
    """
    deletes_by_age = "delete" in settings.get("cleanup.policy", "delete") and settings.get("queue.enable") != "true"
    if not deletes_by_age or settings.get("message.timestamp.type") == "LogAppendTime":
        return -1
    return int(settings.get("retention.ms", -1))


class ExpiryWarnings:
    """Warns once for each topic that receives expired records.

    Args:
        logs: Whether to log the warnings. The tasks of `write_topic` pass theirs to the driver instead.

    Attributes:
        messages: The warning for each such topic, by the topic's name.
    """

    def __init__(self, logs: bool = True) -> None:
        self.messages: dict[str, str] = {}
        self._logs = logs

    def check(self, topic: str, limit_ms: int, min_timestamp: int, max_timestamp: int) -> None:
        """Checks a batch against the result of `age_limit_ms`. The timestamps are in milliseconds since the epoch."""
        # Retention ignores a timestamp before 1970.
        timestamp = min_timestamp if min_timestamp >= 0 else max_timestamp
        if limit_ms < 0 or not 0 <= timestamp < time.time() * 1000 - limit_ms or topic in self.messages:
            return
        moment = datetime.fromtimestamp(timestamp / 1000, UTC)
        self.add(
            topic,
            f"A record for topic {topic!r} has the timestamp {moment:%Y-%m-%d %H:%M:%S} UTC, which is older than the "
            f"topic's retention.ms={limit_ms}. Retention can delete such records within seconds. To keep them, run "
            f"{advised('topic alter-config', topic, 'retention.ms=-1')} before you write them. To count their age "
            "from the time of the write instead, set message.timestamp.type=LogAppendTime, which replaces their "
            "timestamps.",
        )

    def add(self, topic: str, message: str) -> None:
        """Stores and logs a warning, unless the topic already has one."""
        if topic not in self.messages:
            self.messages[topic] = message
            if self._logs:
                log.warning("%s", message)
