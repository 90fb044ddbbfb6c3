"""`max.message.bytes` is about each record, with all its columns, not about the longest value of each column."""

from __future__ import annotations

import pyarrow as pa
import pytest

from rayqueue.actors.replication.batch_checks import _check_records
from rayqueue.errors import RecordTooLarge


@pytest.mark.parametrize("kind", [pa.binary(), pa.string(), pa.large_binary(), pa.large_string()])
def test_the_columns_of_one_record_add_up_and_those_of_two_do_not(kind: pa.DataType) -> None:
    def table(left: list[int], right: list[int]) -> pa.RecordBatch:
        texts = [pa.array(["x" * size for size in sizes], kind) for sizes in (left, right, [0, 0, 0])]
        return pa.record_batch([*texts, pa.array([1, 2, 3])], names=list("abcd")).slice(1)

    _check_records(table([999, 60, 0], [999, 0, 60]), 68)
    _check_records(table([0, 30, 1], [0, 30, 1]), 68)
    with pytest.raises(RecordTooLarge):
        _check_records(table([0, 1, 30], [0, 1, 31]), 68)


def test_a_record_of_fixed_width_can_be_too_large() -> None:
    table = pa.record_batch([pa.array([bytes(100)], pa.binary(100))], names=["a"])
    _check_records(table, 100)
    with pytest.raises(RecordTooLarge):
        _check_records(table, 99)
