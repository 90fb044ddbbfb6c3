"""Finds anomalies in the histories of a run with a tiered topic, in addition to those of `checker`.

The content of the store appears in the histories as a final reader. A gap or a duplicate in the files is therefore the
same anomaly as in the records of a consumer.
"""

from __future__ import annotations

from collections.abc import Sequence

from tests.chaos import checker
from tests.chaos.history import Anomaly, Event

KINDS = {
    **checker.KINDS,
    "early-deletion": "A leader deleted a local record that was not in the store.",
    "orphan": "The store kept a file that no manifest needs.",
}


def check(events: Sequence[Event]) -> list[Anomaly]:
    """Returns all anomalies. The events of each process must be in order."""
    anomalies = checker.check(events)
    stored_ends: dict[int | None, int] = {}
    for event in events:
        if event.event == "orphan":
            anomalies.append(Anomaly("orphan", f"{event.value} was not deleted"))
        elif event.event == "stored":
            assert event.offset is not None
            stored_ends[event.partition] = event.offset
        elif event.event == "local-start":
            assert event.offset is not None
            if event.offset > (end := stored_ends.get(event.partition, 0)):
                text = f"partition {event.partition} starts locally at {event.offset}, but the store ends at {end}"
                anomalies.append(Anomaly("early-deletion", text))
    return anomalies
