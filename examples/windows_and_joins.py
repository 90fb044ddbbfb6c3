"""Computes hourly averages of a stage's results with quixstreams, and joins them with a second topic.

    pip install quixstreams
    python examples/windows_and_joins.py

A stage scores product reviews. quixstreams reads the scores through Kafka's protocol, averages them for each product
and hour, adds the price that the product had then, and writes a typed topic. Both steps use transactions, so each
review counts exactly once. The example deletes its data when it ends.
"""

from __future__ import annotations

import tempfile
from datetime import datetime, timedelta
from pathlib import Path

import pyarrow as pa
from quixstreams import Application
from quixstreams.dataframe.windows import Count, Mean

import rayqueue

CLUSTER = "windows-and-joins"
TIMEOUT_S = 120
TIME = pa.timestamp("ms", tz="UTC")
COLUMNS = {
    "prices": {"product": pa.string(), "time": TIME, "price": pa.int64()},
    "reviews": {"product": pa.string(), "time": TIME, "text": pa.string()},
    "scores": {"product": pa.string(), "time": TIME, "score": pa.float64()},
    "hourly": {"product": pa.string(), "start": TIME, "count": pa.int64(), "score": pa.float64(), "price": pa.int64()},
}
PRICES = [("kettle", "08:00", 30), ("lamp", "08:00", 45), ("kettle", "10:00", 39)]
REVIEWS = [
    ("kettle", "09:05", "good"),
    ("lamp", "09:10", "too dark"),
    ("kettle", "09:40", "good and fast"),
    ("lamp", "09:55", "good light"),
    ("kettle", "10:15", "too expensive"),
    ("lamp", "10:20", "good"),
    ("kettle", "10:45", "not worth it"),
    # A window closes when a later record with its key arrives, so the last hour stays open.
    ("kettle", "11:00", "good"),
    ("lamp", "11:00", "good"),
]
CLOSED_WINDOWS = 4


def score(batch: pa.Table) -> pa.Table:
    """Stands for a model."""
    scores = [float("good" in text) for text in batch["text"].to_pylist()]
    return pa.table({"product": batch["product"], "time": batch["time"], "score": scores})


def event_time(value: dict, *_: object) -> int:
    """Returns the column `time` of a record, in milliseconds since the epoch."""
    return int(datetime.fromisoformat(value["time"]).timestamp() * 1000)


def aggregate(bootstrap_servers: str, state_dir: Path) -> None:
    """Runs the windows and the join. This is the part to copy."""
    app = Application(
        broker_address=bootstrap_servers,
        consumer_group="hourly",
        auto_offset_reset="earliest",
        processing_guarantee="exactly-once",
        state_dir=state_dir,
        loglevel="WARNING",
    )
    scores = app.dataframe(app.topic("scores", timestamp_extractor=event_time))
    prices = app.dataframe(app.topic("prices", timestamp_extractor=event_time))

    windows = scores.tumbling_window(timedelta(hours=1)).agg(count=Count(), score=Mean("score")).final()
    hourly = windows.join_asof(prices)
    hourly[["product", "start", "count", "score", "price"]].to_topic(app.topic("hourly"))
    app.run(count=CLOSED_WINDOWS)  # Without `count`, it runs until you stop it.


def write_input() -> None:
    with rayqueue.AdminClient(cluster=CLUSTER) as admin:
        for topic, columns in COLUMNS.items():
            admin.create_topic(topic, 2, schema=pa.schema(columns), key_column="product")
    with rayqueue.Producer(cluster=CLUSTER) as producer:
        for topic, column, rows in [("prices", "price", PRICES), ("reviews", "text", REVIEWS)]:
            for product, clock, value in rows:
                time = datetime.fromisoformat(f"2026-03-02T{clock}Z")
                producer.produce(topic, {"product": product, "time": time, column: value})


def print_results() -> None:
    with rayqueue.Consumer("hourly", cluster=CLUSTER, stop_at="latest") as consumer:
        rows = [message.value for message in consumer]
    for row in sorted(rows, key=lambda row: (row["product"], row["start"])):
        print("{product:6}  {start:%H:%M}  count={count}  score={score:.1f}  price={price}".format(**row))


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, rayqueue.start(CLUSTER, brokers=1, data_dir=directory) as cluster:
        write_input()
        with rayqueue.map_topic(score, "reviews", "scores", group_id="score", cluster=CLUSTER):
            aggregate(cluster.bootstrap_servers, Path(directory, "quixstreams"))
        print_results()


if __name__ == "__main__":
    main()
