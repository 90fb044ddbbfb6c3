"""The compiler sees the extension as one file, so these tests check the text of its includes."""

from __future__ import annotations

import re
import textwrap
from collections import Counter
from collections.abc import Callable
from datetime import date, timedelta
from importlib import import_module
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from rayqueue.common.format.batch_header import HAS_RESCUED
from rayqueue.common.format.codec import plain
from rayqueue.common.format.codec.layouts import describe_field, describe_row
from rayqueue.common.format.codec.types import FieldKind
from rayqueue.common.format.log.batches import ENTRY
from rayqueue.common.format.schema.log_schema import INTEGER_KEY_BYTES, MetadataColumns, count_nodes_and_buffers
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, HEADERS_TYPE
from rayqueue.common.format.schema.unix_times import RECENT_SECONDS
from rayqueue.common.protocol.kafka import apis, records
from rayqueue.common.protocol.kafka.codec import MAX_STRING_BYTES

CODEC = Path(__file__).resolve().parents[3] / "rayqueue/common/format/codec"
MAIN = (CODEC / "_compiled.pyx").read_text()
INCLUDES = {name: (CODEC / name).read_text() for name in re.findall(r'^include "(.+)"', MAIN, re.MULTILINE)}

_TEXT_OR_COMMENT = re.compile(r'"""[\s\S]*?"""|"(?:\\.|[^"\\])*"|\'(?:\\.|[^\'\\])*\'|#.*')
_ENUM_BODY = re.compile(r"^cdef enum.*\n((?: +.*\n)+)", re.MULTILINE)
# The name is the last word before the parameters of a function, the body of a type, or the value of a variable.
_DEFINITION = re.compile(r"^(?:cdef|def|class) [^(:=\n]*?(\w+) ?[(:=]", re.MULTILINE)
# Attributes and methods have their own namespaces.
_NAME = re.compile(r"\b(?<!\.)(?<!    def )[A-Za-z_]\w*")
_ATTRIBUTE_DECLARATION = re.compile(r"(cdef readonly \w+) .*")
_VARIABLE = re.compile(
    r"^ +(?:cdef )?(?:[\w*\[\]]+ )*?(\w+) = |\b(?:for|bint|int|u?int\d+_t|Span|\w+\*) (\w+)", re.MULTILINE
)


def code_of(include: str) -> str:
    return _ATTRIBUTE_DECLARATION.sub(r"\1", _TEXT_OR_COMMENT.sub("", INCLUDES[include]))


def enum_members(include: str) -> dict[str, str]:
    """Returns the text of each member's value, which is empty if the compiler chooses the value."""
    lines = [line for body in _ENUM_BODY.findall(code_of(include)) for line in body.splitlines() if line.strip()]
    return {name.strip(): value for name, _, value in (line.partition("=") for line in lines)}


def definitions(include: str) -> list[str]:
    return [name for name in _DEFINITION.findall(code_of(include)) if name != "enum"] + list(enum_members(include))


def used_names(include: str) -> dict[str, list[str]]:
    """Returns the names that an include uses from each of the others."""
    names = set(_NAME.findall(code_of(include)))
    used = {other: sorted(names.intersection(definitions(other))) for other in INCLUDES if other != include}
    return {other: names for other, names in used.items() if names}


def expected_header(include: str) -> str:
    lines = [
        textwrap.fill(", ".join(names), 120, initial_indent=f"# Uses {other}: ", subsequent_indent="#   ")
        for other, names in used_names(include).items()
    ]
    return "\n".join(lines) or "# Uses no other include."


def test_every_include_is_compiled():
    assert sorted(INCLUDES) == sorted(path.name for path in CODEC.glob("*.pxi"))


@pytest.mark.parametrize("include", INCLUDES)
def test_include_uses_only_earlier_ones_and_names_what_it_uses(include):
    order = list(INCLUDES)
    later = order[order.index(include) + 1 :]
    assert not {other: names for other, names in used_names(include).items() if other in later}
    header = INCLUDES[include].partition("\n\n")[0]
    assert header.endswith("\n#\n" + expected_header(include)), f"End the header with:\n{expected_header(include)}"


def test_no_name_has_two_meanings():
    counts = Counter(name for include in INCLUDES for name in definitions(include))
    assert [name for name, count in counts.items() if count > 1] == []
    for include in INCLUDES:
        # A line at the left margin defines a global name, but its parameters are local.
        code = re.sub(r"^\w[^(\n]*", "", _ENUM_BODY.sub("", code_of(include)), flags=re.MULTILINE)
        local_names = {assigned or declared for assigned, declared in _VARIABLE.findall(code)}
        assert not local_names & counts.keys(), include


# The members of enums that have no counterpart in Python. Other constants get their values from Python at the import.
OWN_CONSTANTS = {
    *(
        "MIN_BYTES_WITHOUT_GIL",
        "MAX_SPARE_BYTES",
        "KEYS_PER_PASS",
        "MAX_FIXED_METADATA",
        "VARIABLE_SIZE",
        "NO_VALUES",
        "MAX_RANGES",
        "MIN_BORROWED_BYTES",
        "SHARED_PART",
    ),
    *("SECONDS_PER_DAY", "MILLISECONDS_PER_DAY", "MICROSECONDS_PER_SECOND", "QUOTE", "BACKSLASH"),
    *("MAX_JSON_DEPTH", "MAX_DISTINCT_NAMES", "MAX_COPIED_DIGITS", "MAX_DECIMAL_DIGITS"),
    *("TAG_NULL", "TAG_VALUE", "TAG_VECTOR", "FIRST_USUAL_YEAR", "LAST_USUAL_YEAR", "MAX_USUAL_DAYS"),
}


def first_produce_version(has_feature: Callable[[Any, Any], bool]) -> int:
    """Returns the first version of Produce for whose modules of the request and the response a condition holds."""
    for version in range(apis.PRODUCE.min_version, apis.PRODUCE.max_version + 1):
        if has_feature(*(import_module(f"kio.schema.produce.v{version}.{name}") for name in ("request", "response"))):
            return version
    raise AssertionError("No version has the feature.")


def kafka_constants() -> dict[str, int]:
    def first_with_result(name: str) -> int:
        return first_produce_version(lambda _, response: name in response.PartitionProduceResponse.__annotations__)

    return {
        "PRODUCE_API_KEY": apis.PRODUCE.key,
        "MIN_PRODUCE_VERSION": apis.PRODUCE.min_version,
        "MAX_PRODUCE_VERSION": apis.PRODUCE.max_version,
        "FIRST_LOG_START_VERSION": first_with_result("log_start_offset"),
        "FIRST_ERROR_MESSAGE_VERSION": first_with_result("error_message"),
        "FIRST_FLEXIBLE_VERSION": first_produce_version(lambda request, _: request.ProduceRequest.__flexible__),
        "FIRST_TOPIC_ID_VERSION": first_produce_version(
            lambda request, _: "topic_id" in request.TopicProduceData.__annotations__
        ),
        "TOPIC_ID_SIZE": len(apis.NO_TOPIC_ID),
        "MAX_STRING_SIZE": MAX_STRING_BYTES,
        "KAFKA_MAGIC": records.MAGIC,
        "MAX_VARINT_BYTES": len(plain._varint(-(2**63))),
    }


def column_constants() -> dict[str, int]:
    rescued = [field.type for bit, field in MetadataColumns.for_columns(()).optional_fields() if bit == HAS_RESCUED]
    constants = {f"KIND_{kind.name}": kind.value for kind in FieldKind}
    constants |= {"INTEGER_KEY_BYTES": INTEGER_KEY_BYTES, "UUID_BYTES": pa.uuid().storage_type.byte_width}
    for name, types in ("RECORD", DEFAULT_SCHEMA.types), ("HEADER", [HEADERS_TYPE]), ("RESCUED", rescued):
        constants[f"{name}_NODES"], constants[f"{name}_BUFFERS"] = count_nodes_and_buffers(types)
    for column in describe_row(map(describe_field, DEFAULT_SCHEMA)).row.children:
        constants |= {f"{column.name.upper()}_NODE_AT": column.node, f"{column.name.upper()}_BUFFER_AT": column.buffer}
    return constants


def entry_constants() -> dict[str, int]:
    unused = {"min_timestamp", "producer_id", "base_sequence", "producer_epoch", "spare", "entry_crc"}
    return {f"ENTRY_{name.upper()}_AT": offset for name, (_, offset) in ENTRY.fields.items() if name not in unused}


def calendar_constants() -> dict[str, int]:
    epoch = date(1970, 1, 1)
    return {
        "FIRST_DAY": (date.min - epoch).days,
        "LAST_DAY": (date.max - epoch).days,
        "MAX_TIMEDELTA_DAYS": timedelta.max.days,
        "FIRST_RECENT_SECOND": RECENT_SECONDS.start,
        "DAYS_IN_JANUARY": timedelta(milliseconds=RECENT_SECONDS.stop).days,
    }


def test_constants_have_the_values_of_python():
    members = {name: value for include in INCLUDES for name, value in enum_members(include).items()}
    assert members.keys() >= OWN_CONSTANTS
    mirrored = {name: int(value) for name, value in members.items() if name not in OWN_CONSTANTS}
    assert mirrored == kafka_constants() | column_constants() | entry_constants() | calendar_constants()
