"""A schema with its references, and the parsers for Avro, Protobuf and JSON Schema.

A schema can refer only to its references and to the built-in Protobuf files. No parser reads a file or opens a URL that
a schema names.
"""

from __future__ import annotations

import enum
import json
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from rayqueue.common.schemas import avro_names, json_keywords
from rayqueue.errors import InvalidSchema

if TYPE_CHECKING:
    from google.protobuf.descriptor import FileDescriptor

    from rayqueue.common.schemas.protobuf_files import ProtobufFiles

# A string, which is the group, or a comment. One without an end takes the rest, so no text is scanned twice.
_STRING_OR_COMMENT = re.compile(r"""("(?>[^"\\]|\\.)*+"?)|//[^\n]*|/\*.*?(?:\*/|\Z)""", re.DOTALL)


class SchemaType(enum.StrEnum):
    """The language of a schema. The values are those of `schemaType` in the REST API."""

    AVRO = "AVRO"
    PROTOBUF = "PROTOBUF"
    JSON = "JSON"


@dataclass(frozen=True)
class ResolvedSchema:
    """A schema of the registry, with all the schemas that it refers to.

    Attributes:
        schema_type: The language of the schema.
        text: The schema. For Protobuf, it is either `.proto` source or a `FileDescriptorProto` in base64.
        references: The name and the schema of each direct reference. The name is that of an Avro type, the path of a
            Protobuf import, or the target of a JSON Schema's `$ref`.
    """

    schema_type: SchemaType
    text: str
    references: tuple[tuple[str, ResolvedSchema], ...] = ()

    def all_references(self) -> dict[str, ResolvedSchema]:
        """Returns the direct and indirect references by name, each after its own references.

        If a name occurs twice, its first schema is returned.
        """
        found: dict[str, ResolvedSchema] = {}

        def visit(schema: ResolvedSchema) -> None:
            for name, reference in schema.references:
                if name not in found:
                    visit(reference)
                    found.setdefault(name, reference)

        visit(self)
        return found


def parse_avro(schema: ResolvedSchema) -> Any:
    """Returns an Avro schema as plain JSON data, with each referenced type defined where it is first used.

    Raises:
        InvalidSchema: The schema or one of its references is not valid Avro.
    """
    try:
        references = [_load_avro(reference.text) for reference in schema.all_references().values()]
        return avro_names.inline_references(_load_avro(schema.text), references)
    except (AttributeError, KeyError, RecursionError, TypeError, ValueError) as error:
        raise InvalidSchema(f"The Avro schema is invalid: {_describe(error)}") from error


def parse_protobuf(schema: ResolvedSchema) -> FileDescriptor:
    """Loads a Protobuf schema and the files that it imports into a new descriptor pool, and returns the schema.

    A schema can import `google/protobuf/*`, `google/type/*`, `confluent/type/*` and `confluent/meta.proto`
    without a reference.

    Raises:
        InvalidSchema: The schema or one of its references is not valid Protobuf.
    """
    return load_protobuf_references(schema).add_schema(schema.text).file


def load_protobuf_references(schema: ResolvedSchema) -> ProtobufFiles:
    """Returns the files that a Protobuf schema refers to. Raises `InvalidSchema` if one of them is invalid."""
    from rayqueue.common.schemas.protobuf_files import ProtobufFiles

    files = ProtobufFiles()
    for name, reference in schema.all_references().items():
        files.add_reference(name, reference.text)
    return files


def parse_json_schema(schema: ResolvedSchema) -> tuple[Any, dict[str, Any]]:
    """Returns the document of a JSON Schema, and its direct and indirect references by name.

    A document without `$schema` follows draft 7. Malformed keywords that have no effect are removed.

    Raises:
        InvalidSchema: The schema or one of its references is not a valid JSON Schema.
    """
    references = {name: _load_json_schema(reference.text) for name, reference in schema.all_references().items()}
    return _load_json_schema(schema.text), references


def _load_json_schema(text: str) -> Any:
    try:
        document = load_json(text)
        if not isinstance(document, dict | bool):
            raise ValueError("A schema must be an object or a boolean.")
        json_keywords.remove_malformed(document)
    except (RecursionError, ValueError) as error:
        raise InvalidSchema(f"The JSON Schema is invalid: {_describe(error)}") from error
    return document


def _load_avro(text: str) -> Any:
    if text in avro_names.PRIMITIVES:
        return text
    return load_json(_STRING_OR_COMMENT.sub(lambda match: match[1] or " ", text))  # Java's parser accepts comments.


def load_json(text: str) -> Any:
    """Parses JSON. Like Java's parsers, it accepts a line break in a string."""
    return json.loads(text, strict=False)


def _describe(error: Exception) -> str:
    if isinstance(error, RecursionError):
        return "It is nested too deeply."
    return f"The attribute {error} is missing." if isinstance(error, KeyError) else str(error)
