"""Validates a new schema, computes its normal form, and compares it with earlier versions.

A hostile schema can make these functions use any amount of time and memory, so a broker calls them in another process.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable
from itertools import islice
from typing import Any, NamedTuple

import avro.compatibility
import avro.schema
import fastavro.schema

from rayqueue.errors import InvalidSchema
from rayqueue.schema_registry import avro_names, json_compatibility, protobuf_compatibility
from rayqueue.schema_registry.json_references import JsonSchema
from rayqueue.schema_registry.protobuf_files import is_source
from rayqueue.schema_registry.protobuf_source import to_source
from rayqueue.schema_registry.schemas import ResolvedSchema, SchemaType, parse_avro, parse_protobuf
from rayqueue.schema_registry.subjects import Compatibility

MAX_PROBLEMS = 10
MAX_PROBLEM_CHARACTERS = 500


class SchemaForms(NamedTuple):
    """The forms of a valid schema. The first two are those of `StoredSchema`.

    Attributes:
        normal_form: A text that is the same for all spellings of the schema.
    """

    text: str
    descriptor: str
    normal_form: str


class ParsedSchema:
    """A schema in the form that its library compares.

    Raises:
        InvalidSchema: The schema is invalid.
    """

    def __init__(self, schema: ResolvedSchema) -> None:
        self._schema = schema
        self._parsed: Any
        match schema.schema_type:
            case SchemaType.AVRO:
                self._parsed = avro.schema.make_avsc_object(parse_avro(schema))
            case SchemaType.PROTOBUF:
                self._parsed = parse_protobuf(schema)
            case SchemaType.JSON:
                self._parsed = JsonSchema.parse(schema)
                self._parsed.check_targets()

    def forms(self) -> SchemaForms:
        """Returns what the registry stores."""
        text = self._schema.text
        match self._schema.schema_type:
            case SchemaType.AVRO:
                return SchemaForms(text, "", _sorted_json(avro_names.normalize(parse_avro(self._schema))))
            case SchemaType.PROTOBUF:
                source, descriptor = to_source(self._parsed), base64.b64encode(self._parsed.serialized_pb).decode()
                return SchemaForms(text if is_source(text) else source, descriptor, source)
            case SchemaType.JSON:
                return SchemaForms(text, "", _sorted_json(self._parsed.content))

    def check_defaults(self) -> None:
        """Raises `InvalidSchema` if the default of an Avro field does not have the field's type.

        Such a field appears to be optional, but a reader fails when it needs the default.
        """
        if self._schema.schema_type is SchemaType.AVRO:
            try:
                fastavro.schema.parse_schema(parse_avro(self._schema))
            except fastavro.schema.SchemaParseException as error:
                raise InvalidSchema(f"The Avro schema is invalid: {error}") from error

    def find_problems(self, level: Compatibility, version: int, earlier: ParsedSchema) -> list[str]:
        """Returns the reasons why this schema cannot follow an earlier version."""
        old_type, new_type = earlier._schema.schema_type, self._schema.schema_type
        if old_type is not new_type and level is not Compatibility.NONE:
            return [f"Version {version} is {old_type}, and the registry cannot check it against {new_type}."]
        problems = []
        if level.is_backward:
            prefix = f"The new schema cannot read the data of version {version}."
            problems += [f"{prefix} {problem}" for problem in islice(self._read(earlier), MAX_PROBLEMS)]
        if level.is_forward:
            prefix = f"Version {version} cannot read the data of the new schema."
            problems += [f"{prefix} {problem}" for problem in islice(earlier._read(self), MAX_PROBLEMS)]
        return [problem[:MAX_PROBLEM_CHARACTERS] for problem in problems]

    def _read(self, writer: ParsedSchema) -> Iterable[str]:
        """Returns the reasons why this schema cannot read the data of another one."""
        match self._schema.schema_type:
            case SchemaType.AVRO:
                return _find_avro_problems(self._parsed, writer._parsed)
            case SchemaType.PROTOBUF:
                return protobuf_compatibility.find_problems(self._parsed, writer._parsed)
            case SchemaType.JSON:
                return dict.fromkeys(json_compatibility.find_problems(self._parsed, writer._parsed))


def _find_avro_problems(reader: avro.schema.Schema, writer: avro.schema.Schema) -> list[str]:
    result = avro.compatibility.ReaderWriterCompatibilityChecker().get_compatibility(reader, writer)
    if result.compatibility is not avro.compatibility.SchemaCompatibilityType.incompatible:
        return []
    kinds = ", ".join(dict.fromkeys(kind.name.replace("_", " ") for kind in result.incompatibilities))
    return [f"At {', '.join(sorted(result.locations))}: {kinds} ({', '.join(sorted(result.messages))})."]


def _sorted_json(document: Any) -> str:
    return json.dumps(document, sort_keys=True)
