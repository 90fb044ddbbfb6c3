"""The producer of a stage's worker."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from rayqueue.client.producer.accumulator import TopicBatch
from rayqueue.producer import InternalProducer


class OutputProducer(InternalProducer):
    """A producer that validates all results of a batch before it accepts any of them."""

    def prepare(self, topic: str, result: Any, source_partition: int) -> list[TopicBatch]:
        """Converts what the user's function has returned, which may be None or an iterator of tables.

        Rows without keys go to a partition that depends only on their source, so that they keep their order.
        `append_table` adds the result to the open transaction.

        Raises:
            RayQueueError: See `produce_batch`.
        """
        state, _ = self.call_core(self.core.find_topic, topic)
        partition, batches = source_partition % state.partition_count, []
        for part in result if isinstance(result, Iterator) else [result]:
            if isinstance(part, Mapping):
                part = {name: _as_array(column) for name, column in part.items()}
            if part is not None:
                batches += self.call_core(self.core.prepare_table, state, part, None, None, partition)
        return batches

    def keep_transaction_alive(self) -> None:
        """Renews the timeout of the open transaction, so that a slow batch does not abort it."""
        self.run_transactional(lambda manager: manager.keep_alive())


def _as_array(column: Any) -> Any:
    """Converts a list to an array of its objects. As in Ray Data, a function may return either kind of column."""
    return np.fromiter(column, object, len(column)) if isinstance(column, list | tuple) else column
