"""The transaction of an atomic dataset write, which the driver owns and the write tasks join.

Each run of a task registers as a writer with its own producer id, and returns that id as its result. The driver commits
the writers whose results Ray has delivered. The same decision aborts the records of all other runs, and fences those
that are still running.
"""

from __future__ import annotations

import hashlib
import os
import threading
import uuid
from collections.abc import Sequence
from typing import NamedTuple

from rayqueue.common.protocol.transactions import AddWriterRequest
from rayqueue.errors import CommitOutcomeUnknown, RayQueueError
from rayqueue.pipelines.datasets.writer import WriteTarget, producer_id_range
from rayqueue.producer import InternalProducer
from rayqueue.types import ConsumerGroupMetadata

# The default time for which the transaction of a dead driver blocks readers. A live driver renews it.
TRANSACTION_TIMEOUT_MS = 30_000

_PROCESS_TOKEN = uuid.uuid4().hex[:16]
_MAX_NAME_PREFIX = 200  # It leaves room for the rest of a transactional id.


class TransactionPlan(NamedTuple):
    """Describes the transaction of a write.

    Attributes:
        transactional_id: The id. The write aborts an open transaction with the same id, and fences its driver.
        progress: A member of a group, with the positions to commit together with the rows, or None.
    """

    transactional_id: str
    progress: ConsumerGroupMetadata | None = None

    @classmethod
    def for_thread(cls, topic: str) -> TransactionPlan:
        """Returns the plan for `write_topic`. The cluster keeps each id for days, so a thread reuses its id.

        The id contains the topic, so that an ACL with a prefix does not cover the writes of other teams.
        """
        return cls(f"write-{topic!s:.{_MAX_NAME_PREFIX}}-{_PROCESS_TOKEN}-{os.getpid()}-{threading.get_ident():x}")

    @classmethod
    def for_stream(cls, progress: ConsumerGroupMetadata) -> TransactionPlan:
        """Returns the plan for a dataset of a stream, whose end offsets are the positions of `progress`.

        The id depends on the dataset's first partition, which one member owns at a time. Streams that share a group
        therefore do not fence each other, but a stream that repeats a dataset fences the one that has started it.
        """
        first = min(progress.positions)
        group_id = progress.group_id
        digest = hashlib.blake2b(f"{first.topic} {group_id}".encode(), digest_size=8).hexdigest()
        return cls(f"stream-{group_id[:_MAX_NAME_PREFIX]}-{digest}-{first.partition}", progress)


class WriteTransaction(InternalProducer):
    """The owner of a write's transaction. It sends no records itself. Closing it aborts an open transaction."""

    def __init__(self, target: WriteTarget, plan: TransactionPlan, write_id: int) -> None:
        defaults = {"transaction_timeout_ms": TRANSACTION_TIMEOUT_MS}
        super().__init__(defaults | target.connection | {"transactional_id": plan.transactional_id})
        self._topic = target.topic
        self._plan = plan
        self._write_id = write_id

    def begin(self) -> AddWriterRequest:
        """Opens the transaction, keeps it alive, and returns the argument of `RowWriter.join`."""
        first_writer_id, _ = producer_id_range(self._write_id)
        self.run_transactional(lambda manager: manager.initialize_and_begin())
        return self.run_transactional(lambda manager: manager.admit_writers(first_writer_id))

    def commit(self, writers: Sequence[int]) -> None:
        """Commits the records of the given writers and the group's progress, and waits for all markers.

        Raises:
            CommitOutcomeUnknown: The transaction may or may not have been committed.
            RayQueueError: Any other error means that the transaction is not committed.
        """
        if self._plan.progress is not None:
            self.send_offsets_to_transaction(None, self._plan.progress)
        try:
            self.run_transactional(lambda manager: manager.commit(None, writers, until_visible=True))
        except Exception as error:
            # An error of another type comes from a signal handler, which does not stop the commit.
            if isinstance(error, RayQueueError) and not isinstance(error, CommitOutcomeUnknown):
                raise
            raise CommitOutcomeUnknown(
                f"Write {self._write_id} to topic {self._topic!r} may or may not have been committed. When the "
                f"transaction of {self._plan.transactional_id!r} has ended, "
                f"rayqueue.written_by({self._topic!r}, {self._write_id}) returns all of its records or none."
            ) from error
