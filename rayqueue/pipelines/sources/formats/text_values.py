"""The conversion of the texts in CSV fields and directory names to the types of a topic, and the inference of types.

Arrow's casts convert the usual spellings. They are guarded where they would change a value: they wrap hexadecimal
integers, turn a large number into infinity, and can overflow a decimal or a timestamp. Any other text is converted as
a JSON string would be, or as JSON itself for a nested column.

A type that a user has declared is an instruction to parse, so it also accepts the texts in `spellings`. An inferred
type accepts only the texts from which it could have been inferred, so the postal code 02134 never becomes a number.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from contextlib import suppress
from decimal import Decimal
from functools import lru_cache, partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.common.format.json.json_columns import InvalidJson, JsonRows, encode_json, is_json
from rayqueue.common.format.schema.column_types import ColumnType, fixed_width_values, is_text_or_bytes, stored_offsets
from rayqueue.errors import RecordTooLarge
from rayqueue.pipelines.sources.formats import spellings
from rayqueue.pipelines.sources.formats.json_limits import JsonTooComplex, check_json_limits
from rayqueue.pipelines.sources.formats.options import ReaderOptions
from rayqueue.pipelines.sources.formats.streams import MAX_ROW_BYTES

# These texts are null in a column that does not store text, unless the option `null_values` replaces them.
_USUAL_NULLS = ("NA", "N/A", "n/a", "#N/A", "NULL", "null", "\\N")
_SPACES = " \t\N{NO-BREAK SPACE}"
# A float64 holds every integer up to this one.
_MAX_EXACT_FLOAT = 2.0**53
# A timestamp in nanoseconds covers these years completely.
_FIRST_NANOSECOND_YEAR = "1678"
_LAST_NANOSECOND_YEAR = "2261"

# The number of values that decide whether a column of text looks like one of another type.
_EXAMPLES = 200
# Below this size, the rounding of a number with up to 17 digits changes none of its first six decimal places.
_LARGE_FLOAT = 1e9
# The reader options that accept further spellings of a type.
_OPTIONS = (
    (pa.types.is_temporal, "timestamp_parsers or null_values"),
    (pa.types.is_floating, "decimal_point, thousands_separator or null_values"),
    (pa.types.is_decimal, "decimal_point, thousands_separator or null_values"),
    (pa.types.is_integer, "thousands_separator or null_values"),
    (pa.types.is_boolean, "true_values, false_values or null_values"),
)
DECLARE_ADVICE = (
    "The source has inferred that type from earlier rows. Declare a type with 'rayqueue topic alter-schema TOPIC "
    "--rename FIELD=OLD_FIELD --add FIELD:TYPE'."
)

_INTEGER = r"0|-?[1-9]\d*"
_FLOAT = r"-?(0|[1-9]\d*)(\.\d+)?([eE][-+]?\d+)?|-?\.\d+|(?i:nan|-?inf|-?infinity)"
_DATE = r"\d{4}-\d\d-\d\d"
_LOCAL_TIME = rf"{_DATE}[T ]\d\d:\d\d(:\d\d(\.\d+)?)?"
_ZONED_TIME = rf"{_LOCAL_TIME}(Z|[-+]\d\d(:?\d\d)?)"
# The types that inference tries, each with the form that all texts must have.
_CANDIDATES = (
    (pa.int64(), _INTEGER),
    (pa.float64(), _FLOAT),
    (pa.bool_(), ".*"),
    (pa.date32(), _DATE),
    (pa.timestamp("us"), f"{_DATE}|{_LOCAL_TIME}"),
    (pa.timestamp("ns"), f"{_DATE}|{_LOCAL_TIME}"),
    (pa.timestamp("us", "UTC"), _ZONED_TIME),
    (pa.timestamp("ns", "UTC"), _ZONED_TIME),
)


class UnfitRows(ValueError):
    """At least one of the rows does not fit the topic's schema."""


class AmbiguousRows(UnfitRows):
    """The end of one of the rows is uncertain, so the rows after it cannot be read either."""


def parse_texts(texts: pa.Array, column: ColumnType, options: ReaderOptions, is_inferred: bool) -> pa.Array:
    """Converts a string array to the storage type of a column, or to a type that `TableConverter` converts to it.

    Raises:
        UnfitRows: A text is not a value of the column's type.
    """
    kind = column.storage
    if texts.null_count == len(texts) or (is_text_or_bytes(kind) and not column.has_extension):
        return texts
    if options.null_values:
        texts = _without_nulls(texts, options)
    try:
        spelled = _respell(texts, kind, options)
        values = _cast(spelled, kind, options)
        if values is None:
            present = _without_nulls(texts if is_inferred else pc.utf8_trim(texts, _SPACES), options)
            spelled = _respell(present, kind, options)
            values = _cast(spelled, kind, options)
            if values is None and not is_inferred:
                spelled = _standardize(present, kind, options)
                values = _cast(spelled, kind, options)
        if is_inferred and not could_infer(kind, spelled, values):
            raise ValueError("the type would change the text")
        return _parse_as_json(spelled, column) if values is None else values
    except (ValueError, ArithmeticError, InvalidJson, RecordTooLarge) as error:
        value = f"the value {texts[0].as_py()!r:.100}" if len(texts) == 1 else "a value"
        option = next((name for applies, name in _OPTIONS if applies(kind)), "null_values")
        advice = f"Check the reader option {option}."
        if isinstance(error, JsonTooComplex):
            advice = str(error)
        elif pa.types.is_temporal(kind):
            advice = spellings.date_advice(texts[0].as_py() or "") or advice
        reason = f"Column {column.field.name!r} has {value}, which is not a valid {column}. {advice}"
        raise UnfitRows(f"{reason} {DECLARE_ADVICE}" if is_inferred else reason) from error


def could_infer(kind: pa.DataType, texts: pa.Array, values: pa.Array | None = None) -> bool:
    """Returns whether texts have the form that inference requires for a type. Their cast `values` save time."""
    if values is not None and (pa.types.is_integer(kind) or pa.types.is_float64(kind)):
        texts = texts.filter(_is_unusual_number(texts, values))
    if pa.types.is_floating(kind):
        return _all_match(texts, _FLOAT) and _keeps_digits(texts, kind)
    if pa.types.is_integer(kind) or pa.types.is_decimal(kind):
        return _all_match(texts, _INTEGER if pa.types.is_integer(kind) else _FLOAT)
    # The conversion rejects the other texts that would change.
    return not (pa.types.is_timestamp(kind) and kind.tz) or _all_match(texts, _ZONED_TIME)


def _is_unusual_number(texts: pa.Array, values: pa.Array) -> np.ndarray:
    """Returns which numbers need a regular expression. Matching all of them would take longer than parsing them."""
    offsets = stored_offsets(texts)
    codes = np.frombuffer(texts.buffers()[2] or b"0", np.uint8)  # An array of nulls has no characters.
    is_negative = codes.take(offsets[:-1], mode="clip") == ord("-")
    starts = offsets[:-1] + is_negative
    lengths = offsets[1:] - starts
    first = codes.take(starts, mode="clip")
    is_plain_zero = np.where(lengths == 1, ~is_negative, codes.take(starts + 1, mode="clip") == ord("."))
    is_unusual = (first < ord("0")) | (first > ord("9")) | ((first == ord("0")) & ~is_plain_zero)
    if pa.types.is_floating(values.type):
        sizes = abs(fixed_width_values(values, np.dtype(np.float64)))
        digits = lengths - 1 - (sizes < 1) - (sizes < 0.1) - (sizes < 0.01) - (sizes < 0.001)
        is_unusual |= (digits > 17) | ((sizes >= _LARGE_FLOAT) & (digits > 14)) | ((sizes < 1e-300) & (lengths > 5))
    return is_unusual


def infer_type(texts: pa.Array, options: ReaderOptions) -> pa.DataType:
    """Returns a type that keeps all values of a string array. It is the null type if there is no value."""
    if texts.null_count == len(texts):
        return pa.null()
    present = _without_nulls(texts, options).drop_null().unique()
    if not len(present):
        return pa.string()
    for kind, form in _CANDIDATES:
        with suppress(ValueError, ArithmeticError):  # The next type is tried.
            spelled = _respell(present, kind, options)
            if not _all_match(spelled, form):
                continue
            if _cast(spelled, kind, options) is not None and (kind != pa.float64() or _keeps_digits(spelled, kind)):
                return kind
        if kind == pa.int64() and _all_match(present, form):
            break  # The integers are too large, and are probably identifiers.
    return pa.string()


def find_odd_text(texts: pa.Array, options: ReaderOptions) -> str | None:
    """Returns an example of why a column is text although most of its values look like numbers, booleans or times."""
    present = _without_nulls(texts, options).drop_null()
    examples = present[:_EXAMPLES].to_pylist()
    is_code = all(map(str.isdigit, examples)) and any(len(text) > 1 and text[0] == "0" for text in examples)
    if is_code or not examples or 2 * sum(map(_resembles_other_type, examples)) < len(examples):
        return None
    # The odd text ends the longest run of values that have a type.
    end = bisect_left(range(1, len(present)), True, key=lambda n: infer_type(present[:n], options) == pa.string())
    return str(present[end].as_py())


def _resembles_other_type(text: str) -> bool:
    return spellings.looks_typed(text) or text.lower() in (*spellings.TRUE_WORDS, *spellings.FALSE_WORDS)


def _keeps_digits(texts: pa.Array, kind: pa.DataType) -> bool:
    """Returns whether each number is what a program prints for a float of a type, with some number of digits."""
    could_lose_digits = r"[\d.]{16}|[eE]-\d{3}" if kind == pa.float64() else r"\d"
    texts = texts.filter(pc.match_substring_regex(texts, could_lose_digits))
    values = texts.cast(pa.float64()).cast(kind)
    is_respelled = pc.not_equal(texts, values.cast(pa.string()))
    for text, value in zip(
        texts.filter(is_respelled).to_pylist(), values.filter(is_respelled).to_pylist(), strict=True
    ):
        try:
            number = Decimal(text)
        except ArithmeticError:  # The exponent is beyond even the range of a decimal.
            return False
        digits = len(number.as_tuple().digits)
        if number != Decimal(f"{value:.{digits}g}") and number != Decimal(repr(value)):
            return False
    return True


def _all_match(texts: pa.Array, form: str) -> bool:
    return bool(pc.all(pc.match_substring_regex(texts, f"^({form})$"), min_count=0).as_py())


def _is_in(texts: pa.Array, values: tuple[str, ...]) -> pa.Array:
    return pc.is_in(texts, options=_value_set(values))


@lru_cache(maxsize=16)
def _value_set(values: tuple[str, ...]) -> pc.SetLookupOptions:
    return pc.SetLookupOptions(pa.array(values, pa.string()))


def _without_nulls(texts: pa.Array, options: ReaderOptions) -> pa.Array:
    null_values = _USUAL_NULLS if options.null_values is None else options.null_values
    return pc.if_else(_is_in(texts, ("", *null_values)), pa.scalar(None, pa.string()), texts)


def has_fractions(kind: pa.DataType) -> bool:
    """Returns whether a type has numbers that need not be whole."""
    return bool(pa.types.is_floating(kind) or pa.types.is_decimal(kind))


def is_number(kind: pa.DataType) -> bool:
    """Returns whether a type has numbers."""
    return has_fractions(kind) or bool(pa.types.is_integer(kind))


def has_times(kind: pa.DataType) -> bool:
    """Returns whether `spellings.standard_time` applies to a type."""
    return bool(pa.types.is_timestamp(kind) or pa.types.is_date(kind) or pa.types.is_time(kind))


def _respell(texts: pa.Array, kind: pa.DataType, options: ReaderOptions) -> pa.Array:
    """Applies the options `thousands_separator`, `decimal_point` and `timestamp_parsers`."""
    point = options.decimal_point or "."
    if options.thousands_separator is not None and is_number(kind):
        texts = spellings.without_separator(texts, options.thousands_separator, point)
    if point != "." and is_number(kind):
        # A number with the other point must not be valid.
        return pc.replace_substring(pc.replace_substring(texts, ".", "?"), point, ".")
    if options.timestamp_parsers and (pa.types.is_timestamp(kind) or pa.types.is_date(kind)):
        # Arrow's strptime would turn February 30 into a day in March.
        return spellings.map_texts(texts, partial(spellings.parse_time, formats=options.time_formats))
    return texts


def _standardize(texts: pa.Array, kind: pa.DataType, options: ReaderOptions) -> pa.Array:
    """Works like `_respell`, and also converts the spellings that a declared type accepts."""
    if is_number(kind):
        texts = spellings.standard_numbers(texts, options.decimal_point or ".")
    texts = _respell(texts, kind, options)
    if pa.types.is_integer(kind):  # pandas writes the integers of a column with nulls as floats.
        return pc.replace_substring_regex(texts, r"^(?:\+|(-))?(\d+)(?:\.0*)?$", r"\1\2")
    if pa.types.is_boolean(kind) and not options.has_own_booleans:
        return spellings.standard_booleans(texts)
    return spellings.standard_times(texts, kind) if has_times(kind) else texts


def _cast(texts: pa.Array, kind: pa.DataType, options: ReaderOptions) -> pa.Array | None:
    """Converts texts with Arrow. It returns None if a value might change or be rejected."""
    types = pa.types
    try:
        if types.is_integer(kind):
            offsets = stored_offsets(texts)
            characters = texts.buffers()[2][offsets[0] : offsets[-1]].to_pybytes()
            return None if b"x" in characters or b"X" in characters else texts.cast(kind)
        if types.is_floating(kind):
            return _cast_floats(texts)
        if types.is_timestamp(kind):
            return _cast_timestamps(texts, kind)
        if types.is_date(kind):
            return texts.cast(kind)
        if types.is_boolean(kind):
            is_true = _is_in(texts, options.true_values)
            is_known = pc.or_(is_true, _is_in(texts, options.false_values))
            if is_known.true_count + texts.null_count == len(texts):
                return pc.if_else(is_known, is_true, pa.scalar(None, kind))
        if types.is_decimal(kind) and 0 < kind.scale < kind.precision:
            form = rf"-?\d{{1,{kind.precision - kind.scale}}}(\.\d{{1,{kind.scale}}})?"
            return texts.cast(kind) if _all_match(texts, form) else None
    except pa.ArrowInvalid:
        return None
    return None


def _cast_floats(texts: pa.Array) -> pa.Array:
    """Returns float64 values. It raises `ValueError` for an overflow, and for an integer that would lose digits."""
    values = texts.cast(pa.float64())
    is_large = abs(fixed_width_values(values, np.dtype(np.float64))) >= _MAX_EXACT_FLOAT
    if is_large.any():
        for text in texts.filter(is_large).drop_null().to_pylist():
            number = float(text)
            if np.isinf(number) and "inf" not in text.lower():
                raise ValueError("the number is out of range")
            if text.lstrip("+-").isdigit() and int(text) not in (number, Decimal(repr(number))):
                raise ValueError("a float cannot hold all digits of the integer")
    return values


def _cast_timestamps(texts: pa.Array, kind: pa.DataType) -> pa.Array | None:
    present = texts.drop_null() if texts.null_count else texts
    if not len(present):
        return pa.nulls(len(texts), kind)
    if kind.unit == "ns":
        extremes = pc.min_max(present).as_py()
        if extremes["min"][:4] < _FIRST_NANOSECOND_YEAR or extremes["max"][:4] > _LAST_NANOSECOND_YEAR:
            return None
    if kind.tz is None or re.fullmatch(_ZONED_TIME, present[0].as_py()):
        return texts.cast(kind)
    return texts.cast(pa.timestamp(kind.unit)).view(kind)  # As in JSON, a time without a zone is in UTC.


def _parse_as_json(texts: pa.Array, column: ColumnType) -> pa.Array:
    is_json_text = column.is_json or bool(column.children)
    if is_json_text:
        check_json_limits(texts.drop_null().view(pa.binary()).to_pylist())
    rows = []
    for text in texts.to_pylist():
        if text is None or not is_json_text:
            rows.append(encode_json({"value": text}))
        elif is_json(text):
            rows.append(b'{"value":%b}' % text.encode())
        else:
            raise ValueError("the text is not JSON")
    value_column = ColumnType(column.field.with_name("value").with_nullable(True))
    return JsonRows([value_column]).read(rows, max_null_bytes=MAX_ROW_BYTES, find_first=False)[0]
