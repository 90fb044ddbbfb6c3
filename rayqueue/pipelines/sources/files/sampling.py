"""The creation of a target from the first rows of some files."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Any, BinaryIO, NamedTuple

import pyarrow as pa

from rayqueue.admin import AdminClient
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.util.commands import advised
from rayqueue.errors import TopicAlreadyExists
from rayqueue.pipelines.sources.files.stores import FileChanged, ListedFile, StoreError
from rayqueue.pipelines.sources.formats import MAX_ROW_BYTES, PATH_COLUMN, FileReader, SchemaInference, UnreadableFile

log = logging.getLogger("rayqueue.stage")

# The schema of a new target comes from this many files that have rows, among this many files.
SAMPLED_FILES = 10
MAX_TRIED_SAMPLES = 100
MAX_LOGGED_NOTES = 20


class Samples(NamedTuple):
    """What the first files show about a new target.

    Attributes:
        schema: The schema, or None if no file has given one.
        notes: A sentence for each column whose type the user may not expect.
        refused: Why each of the other files has no part in the schema, by path. It omits the files without rows.
    """

    schema: pa.Schema | None
    notes: list[str]
    refused: Mapping[str, UnreadableFile | FileChanged]


def sample_files(
    files: list[ListedFile],
    open_content: Callable[[ListedFile], BinaryIO],
    open_reader: Callable[[BinaryIO, ListedFile], FileReader],
    add_columns: bool,
) -> Samples:
    """Reads the first chunk of each of the first files, one at a time. Raises `StoreError` if it can read none."""
    inference = SchemaInference(add_columns)
    sampled = []
    refused: dict[str, UnreadableFile | FileChanged] = {}
    errors: list[StoreError] = []
    for file in files[:MAX_TRIED_SAMPLES]:
        try:
            with closing(open_content(file)) as content:
                reader = open_reader(content, file)
                chunks = reader.complete_chunks(None) if file.size else ()
                if (raw := next((raw for raw in chunks if raw.num_rows), None)) is not None:
                    reader.sample(raw, inference)
                    sampled.append(file.path)
        except (UnreadableFile, FileChanged) as error:
            refused[file.path] = type(error)(*error.args)  # The traceback would keep the file's rows in memory.
        except StoreError as error:  # The store may deny only this file.
            errors.append(error)
        if SAMPLED_FILES in (len(sampled), len(errors)):
            break
    if errors and not sampled:
        raise errors[0]
    try:
        return Samples(inference.choose_schema() if sampled else None, inference.notes, refused)
    except UnreadableFile as error:
        return Samples(None, [], refused | dict.fromkeys(sampled, error))


def create_target(admin: AdminClient, name: str, samples: Samples, tracks_changes: bool = False) -> None:
    """Creates the target and reports its columns, unless a user or another worker has created it."""
    schema = samples.schema
    assert schema is not None
    config: dict[str, Any] = {"cleanup.policy": "compact"} if tracks_changes else {}
    if pa.binary() in schema.types:  # Images often exceed the default limit.
        config["max.message.bytes"] = MAX_ROW_BYTES
    try:
        admin.create_topic(name, schema=schema, key_column=PATH_COLUMN if tracks_changes else None, config=config)
    except TopicAlreadyExists:
        return
    columns = ", ".join(f"{field.name!r} ({ColumnType(field)})" for field in schema)
    log.warning("The source has created the topic %r with the columns %.2000s.", name, columns)
    for note in samples.notes[:MAX_LOGGED_NOTES]:
        log.warning("Column %s", note)
    if samples.notes:
        log.warning(
            "For other types, use a new target, and either create it with a schema or set the reader options "
            "decimal_point, thousands_separator, timestamp_parsers or null_values. To keep this topic, run %s.",
            advised("topic alter-schema", name, rename="FIELD=OLD_FIELD", add="FIELD:TYPE"),
        )
