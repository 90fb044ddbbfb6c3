"""The request for one call of a stage's function, and its outcome. Both can travel between workers."""

# Decision: With `ordered_calls=False`, a worker that has a batch and no free slot asks its peers in turn, and sends the
#   batch to one that is idle. It keeps using that peer until the peer declines.
# Reason: The response to a call shows whether the peer has died, so the supervisor need not track batches. A pool in
#   which all workers are busy sends only small messages, and their rate for each worker does not grow with the pool.
# Cost: The owner reads and writes all records of its partition. A call that holds its GIL also keeps it from handing
#   out batches.

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.common.format.codec.types import read_table
from rayqueue.common.protocol.dead_letters import error_report
from rayqueue.common.util.error_text import summary, with_traceback
from rayqueue.pipelines.stages.records import Batch

# The input partition of a result that cannot be attributed to a record.
UNKNOWN_PARTITION = -1
# Results are joined up to this size, because the producer and every reader pay for each batch.
MAX_JOINED_BYTES = 1 << 20


@dataclass(frozen=True)
class CallRequest:
    """Asks a worker to call the function.

    Attributes:
        deaths: The number of workers that have died on one of the records, as far as their owner knows.
    """

    batch: Batch
    deaths: int = 0


class EncodedRows(NamedTuple):
    """Rows as an Arrow message. Decoding each one right after its call would take longer than checking and copying it.

    Attributes:
        size: The size of their values, in bytes.
    """

    message: pa.Buffer
    schema: pa.Schema
    num_rows: int
    size: int


@dataclass(frozen=True)
class Result:
    """Rows for one target, as its log stores them.

    Attributes:
        source_partitions: For each row, the partition of the source that it follows, or `UNKNOWN_PARTITION`.
        partition: The partition of the target that receives all rows whatever their keys, or None.
    """

    topic: str
    content: pa.RecordBatch | EncodedRows
    source_partitions: npt.NDArray[np.int64]
    partition: int | None = None

    @property
    def rows(self) -> pa.RecordBatch:
        """The content as a record batch."""
        content = self.content
        return read_table(content.message, content.schema) if isinstance(content, EncodedRows) else content

    @property
    def count(self) -> int:
        """The number of rows."""
        return self.content.num_rows

    @cached_property
    def size(self) -> int:
        """The memory of the rows, in bytes."""
        content = self.content
        return content.size if isinstance(content, EncodedRows) else int(content.get_total_buffer_size())

    def can_join(self, other: Result) -> bool:
        """Returns whether both have the same destination, the same columns and the same version of the schema."""
        has_same_destination = (self.topic, self.partition) == (other.topic, other.partition)
        return has_same_destination and bool(self.content.schema.equals(other.content.schema, check_metadata=True))


def group_results(results: Iterable[Result]) -> list[list[Result]]:
    """Returns groups of small results for `join_results`. The results for each topic keep their order."""
    groups: list[list[Result]] = []
    size = 0
    for result in sorted(results, key=lambda result: result.topic):
        size += result.size
        if not groups or size > MAX_JOINED_BYTES or not groups[-1][0].can_join(result):
            groups.append([])
            size = result.size
        groups[-1].append(result)
    return groups


def join_results(group: Sequence[Result]) -> Result:
    """Returns one result with the rows of a group from `group_results`."""
    if len(group) == 1:
        return group[0]
    rows = pa.concat_batches([result.rows for result in group])
    return replace(group[0], content=rows, source_partitions=np.concatenate([one.source_partitions for one in group]))


@dataclass(frozen=True)
class CallSucceeded:
    """The function has returned, and its results fit their targets.

    Attributes:
        was_called: False if the batch had only tombstones. The outcome then shows nothing about the function.
    """

    results: tuple[Result, ...] = ()
    was_called: bool = True


class Cause(enum.Enum):
    """The party that an error suggests is at fault."""

    RECORD = enum.auto()
    ENVIRONMENT = enum.auto()
    DEPLOYMENT = enum.auto()


@dataclass(frozen=True)
class CallFailed:
    """The description of an error. It does not contain the exception, which another worker may be unable to load.

    Attributes:
        reason: One line without a full stop.
        traceback: The error as Python prints it.
        report: The text for a dead letter.
        advice: What the user must do about a failure of the deployment.
        signature: The kind of the error, without the details that differ between records.
        retry_after_s: The pause that a service has asked for, or None. It is 0 for a rate limit that names no time.
        may_be_lock: Whether a constructor may need something that another process holds.
    """

    cause: Cause
    reason: str
    traceback: str
    report: str
    advice: str = ""
    signature: str = ""
    retry_after_s: float | None = None
    may_be_lock: bool = False

    @staticmethod
    def of(cause: Cause, error: BaseException) -> CallFailed:
        return CallFailed(cause, summary(error), with_traceback(error), error_report(error))

    @staticmethod
    def of_deployment(reason: str, advice: str, error: BaseException | None = None) -> CallFailed:
        traceback = "" if error is None else with_traceback(error)
        return CallFailed(Cause.DEPLOYMENT, reason, traceback, reason, advice)


@dataclass(frozen=True)
class CallSuspected:
    """The function was not called, because more workers have died on the records than the request states."""

    deaths: int


@dataclass(frozen=True)
class CallDeclined:
    """The function was not called, because the worker that received the request is busy or is ending."""


Outcome = CallSucceeded | CallFailed | CallSuspected | CallDeclined
