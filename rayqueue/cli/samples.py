"""The inference of a schema for `topic create --infer-schema`. `topic produce` accepts the samples afterwards."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import IO

import pyarrow as pa

from rayqueue.cli import output
from rayqueue.cli.input_parsers import InvalidRow, convert_rows, exported_columns, invalid_json_reason
from rayqueue.cli.inputs import Input, LineChunk, Places, TableChunk, with_option_syntax
from rayqueue.cli.json_input import check_limits, is_printed_record, parse_record
from rayqueue.client.conversion.schema_inference import Proposal, infer_schema
from rayqueue.common.format.json.json_columns import InvalidJson
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.format.schema.schemas import opaque_columns, serialize_schema
from rayqueue.errors import SchemaMismatch
from rayqueue.pipelines.sources.formats import SchemaInference, UnreadableFile
from rayqueue.pipelines.sources.formats.json_limits import MAX_JSON_DEPTH

# A pipe may never end, so only this much of it is used to infer a schema.
MAX_SAMPLES = 100_000
MAX_SAMPLE_BYTES = 32 << 20


def propose_schema(source: Input) -> pa.Schema:
    """Return a schema for the rows of an input, and print the notes on its types.

    Raises:
        SchemaMismatch: The input has no rows, or no schema accepts one of them.
        SerializationError: The input cannot be read.
    """
    if source.format == "lines":
        source = replace(source, format="jsonl")
    source.check()
    with source.open() as stream:
        samples = _Samples(source, stream)
        proposal = samples.infer_from_tables() if source.has_columns else samples.infer_from_objects()
    output.info(f"Inferred the schema from {output.count_text(samples.count, 'sample')}. All fields are optional.")
    for note in proposal.notes:
        output.info(f"Note: {note}")
    return proposal.schema


class _Samples:
    """Reads a file to its end, or the start of a pipe.

    Attributes:
        count: The number of samples that were read.
    """

    def __init__(self, source: Input, stream: IO[bytes]) -> None:
        self.count = 0
        self._source = source
        self._stream = stream
        self._is_pipe = not stream.seekable() and source.format != "parquet"
        self._size = 0

    def infer_from_objects(self) -> Proposal:
        """Return the proposal for JSON. The sample of a record from `topic consume --json` is its value."""
        places = Places()
        number = 0
        text = b""

        def values() -> Iterator[bytes]:
            nonlocal places, number, text
            for chunk in self._source.chunks(self._stream, None):
                assert isinstance(chunk, LineChunk)
                places = chunk.places
                for number, text in enumerate(chunk.lines, chunk.first):
                    if not text.strip():
                        continue
                    if not self._admit(1, len(text)):
                        return
                    if len(text) > MAX_JSON_DEPTH:
                        check_limits(text, places.at(number))
                    if not is_printed_record(text):
                        yield text
                    elif (value := parse_record(text, places.at(number), typed=True).original().value) is not None:
                        yield value
            number = 0
            self._check_count()

        try:
            return infer_schema(values())
        except InvalidJson as error:
            reason = f"{places.at(number)}: {invalid_json_reason(text, error)}" if number else str(error)
            raise SchemaMismatch(reason) from None

    def infer_from_tables(self) -> Proposal:
        """Return the schema that a source creates from the first chunk, with wider types if later rows need them.

        Only the chunks that change the schema stay in memory.
        """
        start = None if not self._stream.seekable() else self._stream.tell()
        samples: list[TableChunk] = []
        proposal = None
        while True:
            checked_samples = max(len(samples), 1)
            for chunk in self._tables():
                if proposal is None or _find_invalid_row(chunk, proposal.schema) is not None:
                    samples.append(chunk)
                    proposal = self._propose(samples)
                    if (invalid := _find_invalid_row(chunk, proposal.schema)) is not None:
                        raise SchemaMismatch(f"{chunk.places.at(invalid.number)}: {invalid}")
            self._check_count()
            if len(samples) == checked_samples or start is None:
                assert proposal is not None
                return proposal
            # A float column, for example, does not hold each integer of the earlier chunks.
            self._stream.seek(start)
            self.count = 0

    def _propose(self, samples: list[TableChunk]) -> Proposal:
        inference = SchemaInference()
        try:
            for chunk in samples:
                chunk.reader.sample(chunk.raw, inference)
            return Proposal(inference.choose_schema(), inference.notes)
        except UnreadableFile as error:
            raise SchemaMismatch(
                f"Cannot infer a schema from {self._source.name}. {with_option_syntax(error)}"
            ) from None

    def _tables(self) -> Iterator[TableChunk]:
        for chunk in self._source.chunks(self._stream, None):
            assert isinstance(chunk, TableChunk)
            if not self._admit(len(chunk.raw), chunk.size):
                return
            columns = exported_columns(chunk)
            yield chunk._replace(raw=chunk.raw.select(columns)) if columns else chunk

    def _admit(self, count: int, size: int) -> bool:
        """Count further samples, unless they are beyond the limit for a pipe."""
        if self._is_pipe and (self.count >= MAX_SAMPLES or self._size > MAX_SAMPLE_BYTES):
            output.info(
                f"Note: The input is long. Only its first {output.count_text(self.count, 'record')} were read. Pass a "
                "file to read all of them."
            )
            return False
        self.count += count
        self._size += size
        return True

    def _check_count(self) -> None:
        if not self.count:
            raise SchemaMismatch(
                f"There are no sample records in {self._source.name}. Pass JSON objects, or a file with at least one "
                "row."
            )


def _find_invalid_row(chunk: TableChunk, columns: pa.Schema) -> InvalidRow | None:
    schema = LogSchema(SchemaDefinition(serialize_schema(opaque_columns(columns)), ""))
    try:
        convert_rows(
            chunk.raw, range(chunk.first, chunk.first + len(chunk.raw)), partial(chunk.reader.parse, schema=schema)
        )
    except InvalidRow as invalid:
        return invalid
    return None
