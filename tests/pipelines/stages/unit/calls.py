"""The specification, the records and the outcomes for the tests of a worker's calls."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from rayqueue.pipelines.stages.calls import CallFailed, CallSucceeded, Cause, Result
from rayqueue.pipelines.stages.records import KEY, Records
from rayqueue.pipelines.stages.spec import StageSpec

RETRY_TIMEOUT_S = 100.0
SPEC = StageSpec(print, "source", ("target",), "group", batch_size=16, retry_timeout=RETRY_TIMEOUT_S)
VALUE_ERROR = CallFailed(Cause.RECORD, "ValueError", "", "")
SUCCESS = CallSucceeded((Result("target", pa.record_batch({"n": [0]}), np.zeros(1, np.int64)),))
EMPTY = pa.table({})


def records_of(numbers: Sequence[int], partition: int = 0, record_size: int = 10, keys: int = 0) -> Records:
    """Returns records whose positions are their numbers. With `keys`, they have that many keys in turn."""
    positions = np.array(numbers, np.int64)
    metadata = pa.table({KEY: [b"%d" % (number % keys) for number in numbers]}) if keys else EMPTY
    return Records(partition, f"source-{partition}", positions, EMPTY, metadata, record_size * len(numbers))
