"""An operator of the files workload, in its own process: `python -m tests.pipelines.sources.chaos.files_clients`.

The operator deploys a named source. It then replaces, scales and stops the source, and retries its failed files at
random, until its standard input closes. With `--final`, it lets the source finish, and records what the topics contain.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import pyarrow as pa

import rayqueue
from rayqueue.common.protocol import share
from tests.chaos.features import connection
from tests.chaos.log_clients import client_parser
from tests.chaos.waiting import pause
from tests.pipelines.stages.chaos.stage_operator import (
    CONCURRENCIES,
    DEAD_LETTER_TOPIC,
    RETRY_DELAY_S,
    Operator,
    operate,
)
from tests.server.transactions.chaos.transaction_clients import STAGE_GROUP

POLL_INTERVAL_S = 0.5


class Run(NamedTuple):
    """Consecutive rows of one file that follow each other in a partition."""

    file: str
    partition: int
    offset: int
    first_row: int
    last_row: int


def runs_in(table: pa.Table) -> Iterator[Run]:
    """Divides the records of the target into runs, because a history cannot hold millions of single rows."""
    files = table["file"].combine_chunks().dictionary_encode()
    partitions = table["partition"].to_numpy()
    offsets = table["offset"].to_numpy()
    rows = table["row"].to_numpy()
    continues = (np.diff(files.indices.to_numpy()) == 0) & (np.diff(partitions) == 0) & (np.diff(rows) == 1)
    for start, end in pairwise([0, *(np.flatnonzero(~continues) + 1), len(rows)]):
        yield Run(
            files[start].as_py(), int(partitions[start]), int(offsets[start]), int(rows[start]), int(rows[end - 1])
        )


class SourceOperator(Operator):
    """Operates a source of `ingest_files`."""

    def finish(self) -> None:
        """Lets the source catch up without help."""
        source = rayqueue.get_stage(STAGE_GROUP)
        source.wait(self._args.end_timeout, until_caught_up=True)
        stage = self._admin.stop_stage(STAGE_GROUP).to_dict()
        figures = ("records_in", "records_out", "dead_letters", "failed_files")
        self._history.add("counted", counts={name: stage[name] for name in figures})
        for file in self._admin.list_files(STAGE_GROUP, ["done", "failed"]):
            self._history.add("listed", value=file.path, counts={"rows": file.rows, "failed_rows": file.failed_rows})
        self._record_topics()

    def _record_topics(self) -> None:
        settings = {**connection(self._args), "auto_offset_reset": "earliest"}
        with rayqueue.Consumer(settings, self._args.topic, stop_at="latest") as consumer:
            for table in consumer.iter_batches(columns=["file", "row", "partition", "offset"]):
                for run in runs_in(table):
                    rows = [run.first_row, run.last_row]
                    self._history.add("rows", value=run.file, partition=run.partition, offset=run.offset, rows=rows)
        with rayqueue.Consumer(settings, DEAD_LETTER_TOPIC, stop_at="latest") as consumer:
            for letter in consumer:
                headers = dict(letter.headers)
                name = headers[share.DEAD_LETTER_TOPIC].decode().rpartition("/")[2]
                self._history.add("dead-letter", value=name, rows=[int(headers[share.DEAD_LETTER_OFFSET])])

    def _own_operations(self) -> list[Callable[[], object]]:
        return [self._retry_small_files]

    def _retry_small_files(self) -> None:
        """Their bad rows fail again, which must add neither a row nor a letter."""

        def retry() -> None:
            files = self._admin.list_files(STAGE_GROUP, ["failed", "changed"])
            self._admin.retry_files(STAGE_GROUP, [file.path for file in files if not file.path.startswith("large-")])

        self._attempt("retried", retry)

    def _replace(self) -> None:
        concurrency = self._random.choice(CONCURRENCIES)
        options = {"concurrency": concurrency, "poll_interval": POLL_INTERVAL_S, **self._common_options()}
        deploy = partial(rayqueue.ingest_files, self._args.directory, self._args.topic, **options)
        while not self._attempt("deployed", deploy, value=f"concurrency {concurrency}"):
            pause(RETRY_DELAY_S)


if __name__ == "__main__":
    parser = client_parser("tests.pipelines.sources.chaos.files_clients", __doc__)
    parser.add_argument("--directory", required=True, help="The directory in which the files arrive.")
    operate(SourceOperator, parser)
