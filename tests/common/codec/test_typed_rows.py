"""The extension's functions for typed rows agree with the Python code that defines their results."""

from __future__ import annotations

import pyarrow as pa
import pytest

from rayqueue.common.format.batch_header import HAS_KEYS, HAS_RESCUED, HAS_TOMBSTONES
from rayqueue.server.replication.log_validator import create_checker
from tests.common.codec.twins import check_row_reader, compiled, store_rows, stored_rows
from tests.support.column_samples import SUPPORTED, UNUSUAL, nested
from tests.support.generated_values import LEAVES, generate_array, generate_table
from tests.support.schemas import typed_schema
from tests.support.seeds import seeded_random

pytestmark = pytest.mark.skipif(compiled is None, reason="The extension is not built.")

DECLINED = {pa.float16(), pa.decimal256(50, 0), pa.timestamp("ns"), pa.duration("ns"), pa.month_day_nano_interval()}


def is_read(table: pa.Table) -> bool:
    schema, rows = stored_rows(table)
    return check_row_reader(schema, 0, store_rows(rows)[0])


@pytest.mark.parametrize("kind", LEAVES, ids=str)
def test_reader_converts_the_usual_types(kind):
    values = generate_array(seeded_random(0), pa.field("x", kind, nullable=kind == pa.null()), 30)
    assert is_read(pa.table({"x": values})) == (kind not in DECLINED)


def test_reader_agrees_for_nested_and_generated_types(soak):
    accepted = [name for name, sample in (SUPPORTED | UNUSUAL).items() if is_read(pa.table(nested(sample)))]
    assert any("tensor" in name for name in accepted)
    assert sum(is_read(generate_table(seeded_random(seed), 3, 10)) for seed in range(40 * soak))


@pytest.mark.parametrize("zone", [None, "UTC", "+05:30", "America/New_York", "Pacific/Kiritimati"])
def test_reader_agrees_at_the_limits_of_time(zone):
    first, last = -62_135_596_800, 253_402_300_799
    for seconds in (-(2**63), first - 1, first, -1, 951_782_400, 1_793_512_800, last, last + 1, 2**63 - 1):
        accepted = is_read(pa.table({"x": pa.array([seconds], pa.timestamp("s", zone))}))
        assert accepted == (first < seconds < last) or seconds in (first, last)


@pytest.mark.parametrize("attributes", [HAS_KEYS, HAS_TOMBSTONES, HAS_RESCUED])
def test_checker_leaves_the_rules_between_columns_to_the_general_validation(attributes):
    assert create_checker(typed_schema({"id": pa.string()}, "id"), attributes) is None
