"""A new column must have a type whose values can be read back. Topics of release 0.6 can have other types."""

from __future__ import annotations

import io

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from rayqueue.client.conversion.rows import RowValidator
from rayqueue.client.record_text.exported_records import ParquetExport
from rayqueue.common.format.schema.log_schema import evolve
from rayqueue.common.format.schema.schema_changes import ROOT_ID, AddField, DropField
from rayqueue.common.format.schema.schemas import opaque_columns, serialize_schema
from rayqueue.errors import IncompatibleSchema, SchemaMismatch
from rayqueue.server.quorum.arrow_schemas import ArrowSchemas
from tests.common.codec.twins import converter_of
from tests.support.column_samples import UNSUPPORTED
from tests.support.schemas import typed_definition, typed_schema

REPEATED = pa.struct([("a", pa.int8()), ("a", pa.int8())])
HUGE = pa.list_(pa.list_(pa.int64(), 2**31 - 1), 2**31 - 1)
UNSTORABLE = [
    REPEATED,
    pa.map_(pa.string(), pa.list_(REPEATED)),
    pa.opaque(REPEATED, "pair", "vendor"),
    HUGE,
    pa.list_(HUGE),
    pa.list_(pa.float64(), 2**26 + 1),
]


def serialized(name: str, kind: pa.DataType) -> bytes:
    return serialize_schema(pa.schema({name: kind}))


@pytest.mark.parametrize("kind", UNSTORABLE, ids=str)
def test_type_is_rejected_for_a_new_topic_but_not_for_a_restored_one(kind):
    with pytest.raises(SchemaMismatch) as caught:
        ArrowSchemas().first_columns(serialized("bad", kind))
    assert caught.value.field == "bad"
    ArrowSchemas().first_columns(serialized("bad", kind), is_restored=True)


@pytest.mark.parametrize("kind", [*UNSUPPORTED, pa.list_(pa.binary(2**28))], ids=str)
def test_error_for_an_unsupported_type_names_the_column(kind):
    with pytest.raises(SchemaMismatch) as caught:
        opaque_columns(pa.schema({"good": pa.int8(), "bad": kind}))
    assert caught.value.field == "bad"


@pytest.mark.parametrize("kind", UNSTORABLE, ids=str)
def test_type_cannot_be_added_but_does_not_prevent_other_changes(kind):
    definition = typed_definition({"old": kind, "n": pa.int8()})
    with pytest.raises(IncompatibleSchema) as caught:
        evolve(definition, [AddField(ROOT_ID, serialized("bad", kind))])
    assert caught.value.field == "bad"
    assert evolve(definition, [AddField(ROOT_ID, serialized("good", pa.int8()))]) == {"old": "old", "n": "n"}
    assert evolve(definition, [DropField(1)]) == {"n": "n"}


def test_small_field_cannot_make_its_column_too_large():
    definition = typed_definition({"x": pa.list_(pa.struct({"a": pa.int8()}), 2**20)})
    with pytest.raises(IncompatibleSchema) as caught:
        evolve(definition, [AddField(2, serialized("b", pa.binary(1024)))])
    assert caught.value.field == "x"


def test_unknown_field_next_to_a_repeated_name_is_rejected():
    schema = typed_schema({"x": REPEATED})
    with pytest.raises(SchemaMismatch):
        RowValidator(schema, "t").validate_record({"x": {"a": 1, "unknown": 2}}, None)
    assert converter_of(schema, schema) is None


@pytest.mark.parametrize(
    ("kind", "row"),
    [(pa.list_(HUGE), {"x": [None] * count}) for count in (1, 2, 4)] + [(HUGE, {}), (HUGE, None)],
    ids=["one null", "two nulls", "four nulls", "missing column", "tombstone"],
)
def test_huge_nulls_count_with_their_size(kind, row):
    _, size = RowValidator(typed_schema({"x": kind}), "t").validate_record(row, None)
    assert size > 2**64


def test_stored_null_in_a_required_nested_field_is_exported():
    required = pa.field("a", pa.int8(), nullable=False)
    structs = pa.StructArray.from_arrays([pa.array([None], pa.int8())], fields=[required])
    table = pa.table({"x": structs, "y": pa.MapArray.from_arrays([0, 1], ["k"], structs)})
    file = io.BytesIO()
    export = ParquetExport(file, table.schema)
    export.write(table)
    export.close()
    assert pq.read_table(file).to_pylist() == table.to_pylist()
