"""The producer of a stage's worker."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np

from rayqueue.client.producer.accumulator import TopicBatch
from rayqueue.producer import Producer


class OutputProducer(Producer):
    """A producer that validates all results of a batch before it accepts any of them."""

    def prepare(self, topic: str, result: Any, source_partition: int) -> list[TopicBatch]:
        """Converts what the user's function has returned, which may be None or an iterator of tables.

        Rows without keys go to a partition that depends only on their source, so that they keep their order.

        Raises:
            RayQueueError: See `produce_batch`.
        """
        state, _ = self._call(partial(self._core.find_topic, topic))
        partition, batches = source_partition % state.partition_count, []
        for part in result if isinstance(result, Iterator) else [result]:
            if isinstance(part, Mapping):
                part = {name: _as_array(column) for name, column in part.items()}
            if part is not None:
                batches += self._call(partial(self._core.prepare_table, state, part, None, None, partition))
        return batches

    def append(self, topic: str, batches: list[TopicBatch]) -> None:
        """Adds the result of `prepare` to the open transaction."""
        self._append_table(topic, batches)

    def keep_transaction_alive(self) -> None:
        """Renews the timeout of the open transaction, so that a slow batch does not abort it."""
        self._driver.run(self._transactions().keep_alive())


def _as_array(column: Any) -> Any:
    """Converts a list to an array of its objects. As in Ray Data, a function may return either kind of column."""
    return np.fromiter(column, object, len(column)) if isinstance(column, list | tuple) else column
