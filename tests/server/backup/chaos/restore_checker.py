"""Checks what the lives of `restores.py` have observed."""

from __future__ import annotations

from collections import Counter

Records = list[dict[str, int]]
# The committed records of each topic at these moments of a life, as far as it has reached them:
#   restored    before the stages were deployed
#   backed-up   before a backup that has completed
#   seen        shortly before the kill
#   final       when the last life has finished all work
Observations = dict[str, dict[str, Records]]


def summarize(life: Observations) -> str:
    if "restored" not in life:
        return "It was killed during its start."
    counts = ", ".join(f"{len(records)} {topic}" for topic, records in life["restored"].items())
    return f"It began with {counts}."


def find_anomalies(rows: int, lives: list[Observations]) -> dict[str, str]:
    """Returns one description for each kind of anomaly. A run that proves too little has anomalies too."""
    final = lives[-1]["final"]
    anomalies = {}
    expected = Counter(range(rows))
    for topic, records in final.items():
        found = Counter(record["id"] for record in records)
        if lost := expected - found:
            anomalies["lost"] = f"Topic {topic} lacks the rows {sorted(lost)}."
        if topic != "receipts" and (repeated := found - expected):
            anomalies["duplicate"] = f"Topic {topic} repeats the rows {sorted(repeated)}."
    # The queue's worker has one item at a time. A cut can fall between its receipt and its acknowledgement.
    received = _items(final["receipts"])
    if (repeats := len(final["receipts"]) - len(received)) >= len(lives):
        anomalies["duplicate"] = f"The queue has repeated {repeats} items."
    if lost_items := _items(final["results"]) - received:
        anomalies["lost"] = f"The queue has lost the items {sorted(lost_items)}."
    squares = {record["id"]: record for record in final["squares"]}
    for result in final["results"]:
        if result["square"] != result["id"] ** 2 or not squares.get(result["id"], {}).items() <= result.items():
            anomalies["wrong-result"] = f"The result {result} does not follow from the tiered topic."

    has_rolled_back = False
    busy_stages = 0
    busy_queues = 0
    for number, life in enumerate(lives):
        following = next((later["restored"] for later in lives[number + 1 :] if "restored" in later), final)
        for topic, records in life.get("backed-up", {}).items():
            if _lacks(following[topic], records) or _lacks(final[topic], records):
                anomalies["lost-progress"] = f"Topic {topic} has lost records of a backup of life {number}."
        if "seen" in life and _lacks(final["results"], life["seen"]["results"]):
            has_rolled_back = True
        if restored := life.get("restored"):
            busy_stages += len(restored["rows"]) > len(restored["results"])
            busy_queues += bool(_items(restored["results"]) - _items(restored["receipts"]))
    if not has_rolled_back:
        anomalies["no-rollback"] = "No kill has cost a committed result."
    if not busy_queues or 2 * busy_stages < sum("backed-up" in life for life in lives):
        anomalies["idle"] = f"Only {busy_stages} backups had work in the stages, and {busy_queues} in the queue."
    return anomalies


def _items(records: Records) -> set[tuple[int, int]]:
    return {(record["id"], record["call"]) for record in records}


def _lacks(records: Records, wanted: Records) -> bool:
    present = {tuple(record.items()) for record in records}
    return any(tuple(record.items()) not in present for record in wanted)
