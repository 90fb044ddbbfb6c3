"""Casting a column to the type its topic has, when nothing is lost by it."""

from __future__ import annotations

import math

import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.errors import SchemaMismatch
from rayqueue.protocol.schemas import plain_type

_NAT = -(2**63)


def _family(kind: pa.DataType) -> str:
    types = pa.types
    families = (
        ("number", types.is_integer(kind) or types.is_floating(kind) or types.is_decimal(kind)),
        ("text or bytes", types.is_string(kind) or types.is_large_string(kind) or types.is_string_view(kind)
         or types.is_binary(kind) or types.is_large_binary(kind) or types.is_fixed_size_binary(kind)
         or types.is_binary_view(kind)),
        ("instant", types.is_timestamp(kind) and kind.tz is not None),
        ("date or local time", (types.is_timestamp(kind) and kind.tz is None) or types.is_date(kind)),
        ("time of day", types.is_time(kind)),
        ("list", types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind)),
    )  # fmt: skip
    return next((name for name, fits in families if fits), str(kind.id))


def cast_column(column: pa.ChunkedArray, field: pa.Field, topic: str) -> pa.ChunkedArray:
    """The column with the field's type.

    Integers may widen, or narrow where every value fits; floats and decimals where every value comes back the same;
    text and bytes become each other where they are valid; dictionaries are decoded; tensors become lists; an all-null
    column takes any type.

    Raises:
        SchemaMismatch: the types do not go together, a value would change, or nulls are not allowed. Names the column.
    """
    given = column.type
    if column.null_count and not field.nullable:
        raise SchemaMismatch(f"Column {field.name!r} contains nulls, but it is not nullable in topic {topic!r}.")
    if given == field.type:
        return column
    try:
        if pa.types.is_dictionary(given):
            column = _decoded(column)
        elif isinstance(given, pa.BaseExtensionType):
            column = pa.chunked_array([_plain(chunk) for chunk in column.chunks], plain_type(given))
        said = _without_nulls(column.type, field.type)
        if said != column.type:
            column = column.cast(said)
        if column.type == field.type:
            return column
        if _family(column.type) != _family(field.type) or _parses_or_prints(column.type, field.type):
            raise _mismatch(field, given, topic, "the types do not go together")
        cast = column.cast(field.type)
        if _may_lose(column.type, field.type) and not _same(cast.cast(column.type), column):
            lost = "their time of day" if pa.types.is_date(field.type) else "digits"
            raise _mismatch(field, given, topic, f"values would lose {lost}")
    except (pa.ArrowException, OverflowError) as error:
        raise _mismatch(field, given, topic, str(error).splitlines()[0]) from error
    return cast


def _decoded(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """The values of a dictionary column."""
    kind = column.type.value_type
    plain = {pa.string_view(): pa.string(), pa.binary_view(): pa.binary()}.get(kind)
    if plain is None:
        return column.cast(kind)
    # Arrow takes nothing from views, which polars has in its categories.
    return pa.chunked_array([chunk.dictionary.cast(plain).take(chunk.indices) for chunk in column.chunks], plain)


def _without_nulls(given: pa.DataType, wanted: pa.DataType) -> pa.DataType:
    """The type given, with that which is wanted wherever there are only nulls, or lists without a value: that says no
    more than that no row had one."""
    types = pa.types
    if types.is_null(given):
        return wanted
    if types.is_struct(given) and types.is_struct(wanted):
        fields = {wanted.field(i).name: wanted.field(i).type for i in range(wanted.num_fields)}
        own = [given.field(i) for i in range(given.num_fields)]
        return pa.struct([f.with_type(_without_nulls(f.type, fields.get(f.name, f.type))) for f in own])
    if types.is_map(given) and types.is_map(wanted):
        return pa.map_(
            _without_nulls(given.key_type, wanted.key_type), _without_nulls(given.item_type, wanted.item_type)
        )
    if _family(given) == _family(wanted) == "list":
        inner = given.value_field.with_type(_without_nulls(given.value_type, wanted.value_type))
        if types.is_fixed_size_list(given):
            return pa.list_(inner, given.list_size)
        return pa.large_list(inner) if types.is_large_list(given) else pa.list_(inner)
    return given


def _plain(column: pa.ExtensionArray) -> pa.Array:
    """The values of an extension column, as `plain_type` of its type."""
    storage, plain = column.storage, plain_type(column.type)
    if pa.types.is_struct(storage.type) and not pa.types.is_struct(plain):
        storage = pc.struct_field(storage, "data")
    if _has_nat(storage):
        raise pa.ArrowInvalid("a null is among the times of an array, where NumPy has none")
    if storage.type == plain:
        return storage
    # The values of a row lie in one list, whatever the number of dimensions.
    shape = column.type.shape
    size = math.prod(shape)
    flat = storage.cast(pa.list_(storage.type.value_type, size))
    values = flat.values.slice(flat.offset * size, len(flat) * size)
    for inner in reversed(shape[1:]):
        values = pa.FixedSizeListArray.from_arrays(values, inner)
    return pa.FixedSizeListArray.from_arrays(values, type=plain, mask=flat.is_null() if flat.null_count else None)


def _has_nat(rows: pa.Array) -> bool:
    """Whether arrays of times hold NumPy's NaT, which would come back as a time."""
    times = rows.flatten() if _family(rows.type) == "list" else rows
    if not (pa.types.is_timestamp(times.type) or pa.types.is_duration(times.type)):
        return False
    return bool(pc.any(pc.equal(times.cast(pa.int64()), _NAT)).as_py())


def _parses_or_prints(given: pa.DataType, wanted: pa.DataType) -> bool:
    """Whether a cast would make numbers or times of text, or text of them, somewhere inside."""
    types = pa.types
    if types.is_dictionary(given):
        return _parses_or_prints(given.value_type, wanted)
    if isinstance(given, pa.BaseExtensionType):
        return _parses_or_prints(given.storage_type, wanted)
    if types.is_struct(given) and types.is_struct(wanted):
        fields = {field.name: field.type for field in wanted}
        return any(_parses_or_prints(f.type, fields[f.name]) for f in given if f.name in fields)
    if types.is_map(given) and types.is_map(wanted):
        return any(map(_parses_or_prints, (given.key_type, given.item_type), (wanted.key_type, wanted.item_type)))
    families = [_family(given), _family(wanted)]
    if families == ["list", "list"]:
        return _parses_or_prints(given.value_type, wanted.value_type)
    return families.count("text or bytes") == 1


def _may_lose(given: pa.DataType, wanted: pa.DataType) -> bool:
    """Whether Arrow's safe cast would drop digits without a word: it does for floats, dates and nested types."""
    types = pa.types
    if types.is_nested(given) or types.is_date(wanted) or types.is_float16(wanted):
        return True
    if types.is_floating(wanted):
        return bool(types.is_decimal(given) or (types.is_floating(given) and wanted.bit_width < given.bit_width))
    return bool(types.is_decimal(wanted) and types.is_floating(given))


def _same(one: pa.ChunkedArray, other: pa.ChunkedArray) -> bool:
    """Whether two columns of one type are equal, where a NaN, however deep it lies, equals a NaN."""
    if one.equals(other):
        return True
    if not one.is_null().equals(other.is_null()):
        return False
    kind = one.type
    if pa.types.is_floating(kind):
        one, other = one.cast(pa.float64()), other.cast(pa.float64())  # Arrow compares no float16
        same = pc.or_(pc.equal(one, other), pc.and_(pc.is_nan(one), pc.is_nan(other)))
        return bool(pc.all(same, min_count=0).as_py())
    if pa.types.is_struct(kind):
        return all(map(_same, one.flatten(), other.flatten()))
    if pa.types.is_map(kind):
        pairs = pa.list_(kind.field(0))
        return _same(one.cast(pairs), other.cast(pairs))
    # No cast changes the length of a list.
    return _family(kind) == "list" and _same(pc.list_flatten(one), pc.list_flatten(other))


def _mismatch(field: pa.Field, given: pa.DataType, topic: str, why: str) -> SchemaMismatch:
    return SchemaMismatch(
        f"Cannot convert column {field.name!r} from {given} to {field.type} for topic {topic!r} ({why}). Cast the "
        "column, or create a topic with its type."
    )
