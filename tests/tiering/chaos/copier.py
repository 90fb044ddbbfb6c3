"""The pipeline of the tiering workload, which writes one result for each record in transactions.

A result names the position of its record. The client keeps no history, because the restore of a copy of the store shows
whether the published offsets of its group were ever ahead of its uploaded results.
"""

from __future__ import annotations

import argparse
import sys
import threading

import rayqueue
from rayqueue.errors import RayQueueError
from tests.chaos.features import connection
from tests.chaos.history import Position
from tests.chaos.log_clients import (
    ERROR_BACKOFF_S,
    MAX_POLL_RECORDS,
    POLL_TIMEOUT_S,
    client_parser,
    describe_error,
    stop_on_stdin_close,
)

GROUP = "copier"
RESULTS_TOPIC = "results"
TRANSACTION_TIMEOUT_MS = 10_000


def copy_until_stopped(args: argparse.Namespace, stopping: threading.Event) -> None:
    consumer_settings = {"group_id": GROUP, "enable_auto_commit": False, "auto_offset_reset": "earliest"}
    producer_settings = {"transactional_id": GROUP, "transaction_timeout_ms": TRANSACTION_TIMEOUT_MS}
    with (
        rayqueue.Consumer(args.topic, **connection(args), **consumer_settings) as consumer,
        rayqueue.Producer(**connection(args), **producer_settings) as producer,
    ):
        while not stopping.is_set():
            with producer.transaction(consumer):
                for message in consumer.consume(MAX_POLL_RECORDS, timeout=POLL_TIMEOUT_S):
                    producer.produce(RESULTS_TOPIC, str(Position(message.partition, message.offset)).encode())
            stopping.wait(POLL_TIMEOUT_S)


def main() -> int:
    args, stopping = client_parser("tests.tiering.chaos.copier", __doc__).parse_args(), stop_on_stdin_close()
    while not stopping.is_set():
        try:
            copy_until_stopped(args, stopping)
        except RayQueueError as error:  # New clients continue from the committed offsets.
            print(describe_error(error), file=sys.stderr, flush=True)
            stopping.wait(ERROR_BACKOFF_S)
    return 0


if __name__ == "__main__":
    sys.exit(main())
