"""`topic produce` and `topic consume` convert whole blocks in the extension, with the same results as without it."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any
from unittest import mock

import pyarrow as pa
import pytest

from rayqueue.client.record_text.input_records import InputRecord
from rayqueue.common.format import codec
from rayqueue.common.format.json.json_columns import JsonRows
from tests.support.cli_support import FAILURE, Cli
from tests.support.env import Env

pytestmark = pytest.mark.slow

SCHEMA = pa.schema(
    [
        pa.field("id", pa.int64(), nullable=False),
        ("city", pa.string()),
        ("value", pa.float32()),
        ("at", pa.timestamp("s", "UTC")),
        ("stops", pa.list_(pa.struct({"name": pa.string()}))),
    ]
)
LINE = '{"id":%d,"city":"Zürich","value":0.1,"at":"2026-01-31T12:00:00Z","stops":[{"name":"a\\n"},null]}\n'
LINES = "".join(LINE % number for number in range(100)).encode()


def printed_records(cli: Cli, topic: str) -> list[dict[str, Any]]:
    return [json.loads(line) | {"topic": ""} for line in cli.lines("topic", "consume", topic, "-e", "--json")]


@pytest.mark.skipif(codec.NAME != "compiled", reason="The extension is not in use.")
@pytest.mark.parametrize("key_column", [None, "id"])
def test_usual_rows_never_become_python_objects(env: Env, key_column: str | None):
    cli = Cli(env.servers)
    first, second = (env.topic(schema=SCHEMA, key_column=key_column) for _ in range(2))

    with mock.patch.object(JsonRows, "read") as read, mock.patch.object(JsonRows, "write") as write:
        cli("topic", "produce", first, input=LINES)
        cli("topic", "produce", second, input=cli("topic", "consume", first, "-e", "--json").stdout_bytes)

        assert cli("topic", "consume", second, "-e").stdout_bytes == LINES
        assert printed_records(cli, second) == printed_records(cli, first)
    assert (read.call_count, write.call_count) == (0, 0)


@pytest.mark.skipif(codec.NAME != "compiled", reason="The extension is not in use.")
def test_lines_that_are_only_values_get_no_record_each(env: Env):
    with mock.patch("rayqueue.cli.input_parsers.InputRecord", wraps=InputRecord) as create:
        Cli(env.servers)("topic", "produce", env.topic(schema=SCHEMA), input=LINES)

    assert create.call_count == 1  # The first line shows whether the input is from `log dump`.


def test_printed_record_is_recognized_although_it_fits_the_columns(env: Env):
    cli = Cli(env.servers)
    columns = dict.fromkeys(["topic", "partition", "offset", "timestamp", "key", "value", "headers"], pa.json_())
    topic = env.topic(schema=pa.schema(columns))
    value = dict.fromkeys(columns, 1)
    record = {"topic": "t", "partition": 0, "offset": 0, "timestamp": 5, "key": None, "value": value, "headers": []}

    cli("topic", "produce", topic, input=json.dumps(record))

    assert json.loads(cli("topic", "consume", topic, "-e").stdout) == value


def test_rare_spelling_in_a_block_is_accepted(env: Env):
    cli, topic = Cli(env.servers), env.topic(schema=SCHEMA)

    cli("topic", "produce", topic, input=LINES.replace(b'"id":50,', b'"id":5e1,'))

    assert cli("topic", "consume", topic, "-e").stdout_bytes == LINES


@pytest.mark.parametrize("line", [b'{"id":null}', b'{"id":1,"value":1e39}', b'{"id":1,"other":1}', b'{"id":01}'])
def test_invalid_line_in_a_block_is_reported_with_its_number(env: Env, line: bytes):
    cli, topic = Cli(env.servers), env.topic(schema=SCHEMA)

    result = cli("topic", "produce", topic, input=LINES + b"\n" + line + b"\n" + LINES, status=FAILURE)

    assert "Line 102" in result.stderr
    assert cli.lines("topic", "consume", topic, "-e") == []


def test_default_output_of_tombstones_and_rescued_records_is_that_of_its_template(env: Env):
    cli = Cli(env.servers)
    topic = env.topic(schema=pa.schema({"a": pa.int64()}), config={"schema.validation": "lenient"})
    records = {"a": [1, None, 3], "key": [b"k"] * 3, "tombstone": [False, True, False]}
    rescued = {"rescued_value": [None, None, b"\xff"], "rescued_error": [None, None, "Invalid."]}
    env.write_table(topic, pa.table(records | rescued))

    for options in [], ["-f", r"%v\n"]:
        assert cli("topic", "consume", topic, "-e", *options).stdout_bytes == b'{"a":1}\n\n\xff\n'


@pytest.mark.parametrize("arguments", [["produce"], ["consume", "-e"]], ids=" ".join)
def test_command_for_typed_rows_imports_neither_pandas_nor_ray(env: Env, arguments: list[str]):
    topic = env.topic(schema=SCHEMA)
    Cli(env.servers)("topic", "produce", topic, input=LINES)
    command = [sys.executable, "-X", "importtime", "-m", "rayqueue", "topic", *arguments, topic, "-b", env.servers]

    result = subprocess.run(command, input=LINES, capture_output=True, check=True)

    modules = {line.rpartition("|")[2].strip() for line in result.stderr.decode().splitlines()}
    assert modules & {"pyarrow", "pandas", "ray"} == {"pyarrow"}
