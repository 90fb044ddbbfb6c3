"""A schema with its references, and the parsers for Avro, Protobuf and JSON Schema.

A schema can refer only to its references and to the built-in Protobuf files. No parser reads a file or opens a URL that
a schema names.
"""

from __future__ import annotations

import enum
import json
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from rayqueue.errors import InvalidSchema

if TYPE_CHECKING:
    from google.protobuf.descriptor import FileDescriptor

_AVRO_PRIMITIVES = frozenset({"null", "boolean", "int", "long", "float", "double", "bytes", "string"})
_AVRO_NAMED_TYPES = ("record", "error", "enum", "fixed")
# The key under which each type of container has the type of its elements.
_AVRO_ELEMENT_KEYS = {"array": "items", "map": "values"}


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
    import avro.errors
    import avro.schema

    try:
        inliner = _AvroInliner([_load_avro(reference.text) for reference in schema.all_references().values()])
        inlined = inliner.inline(_load_avro(schema.text), "")
        with warnings.catch_warnings():
            # Avro requires readers to ignore unknown and invalid logical types.
            warnings.simplefilter("ignore", avro.errors.IgnoredLogicalType)
            avro.schema.make_avsc_object(inlined)
    except (avro.errors.AvroException, AttributeError, KeyError, RecursionError, TypeError, ValueError) as error:
        # The library raises built-in errors for an attribute that is missing or has the wrong type.
        raise InvalidSchema(f"The Avro schema is invalid: {_describe(error)}") from error
    return inlined


def parse_protobuf(schema: ResolvedSchema) -> FileDescriptor:
    """Returns a Protobuf schema in a descriptor pool of its own, which also has the files that it imports.

    A schema can import `google/protobuf/*`, `google/type/*`, `confluent/meta.proto` and `confluent/type/decimal.proto`
    without a reference. Compiling `.proto` source starts a process. rayqueue's registry returns compiled schemas.

    Raises:
        InvalidSchema: The schema or one of its references is not valid Protobuf.
    """
    from rayqueue.registry.protobuf_files import ProtobufFiles

    files = ProtobufFiles()
    for name, reference in schema.all_references().items():
        files.add_reference(name, reference.text)
    return files.add_schema(schema.text)


def parse_json_schema(schema: ResolvedSchema) -> tuple[Any, dict[str, Any]]:
    """Returns the document of a JSON Schema, and its direct and indirect references by name.

    A document without `$schema` follows draft 7.

    Raises:
        InvalidSchema: The schema or one of its references is not a valid JSON Schema.
    """
    references = {name: _load_json_schema(reference.text) for name, reference in schema.all_references().items()}
    return _load_json_schema(schema.text), references


def _load_json_schema(text: str) -> Any:
    import jsonschema

    try:
        document = _load_json(text)
        if not isinstance(document, dict | bool):
            raise ValueError("A schema must be an object or a boolean.")
        validator = jsonschema.validators.validator_for(document, default=jsonschema.Draft7Validator)
        # The check of formats would reject patterns that are valid in ECMAScript, but not in Python.
        validator.check_schema(document, format_checker=None)
    except jsonschema.SchemaError as error:
        raise InvalidSchema(f"The JSON Schema is invalid at {error.json_path}: {error.message}") from error
    except (AttributeError, RecursionError, TypeError, ValueError) as error:
        raise InvalidSchema(f"The JSON Schema is invalid: {_describe(error)}") from error
    return document


def _load_avro(text: str) -> Any:
    return text if text in _AVRO_PRIMITIVES else _load_json(text)


def _load_json(text: str) -> Any:
    return json.loads(text, strict=False)  # Java's parsers accept a line break in a string.


def _describe(error: Exception) -> str:
    if isinstance(error, RecursionError):
        return "It is nested too deeply."
    return f"The attribute {error} is missing." if isinstance(error, KeyError) else str(error)


class _AvroInliner:
    """Copies an Avro schema, and replaces the first use of each type from its references with the definition."""

    def __init__(self, references: list[Any]) -> None:
        self._available = dict(found for reference in references for found in _avro_definitions(reference, ""))
        self._defined: set[str] = set()

    def inline(self, node: Any, namespace: str) -> Any:
        if isinstance(node, list):
            return [self.inline(branch, namespace) for branch in node]
        if isinstance(node, str):
            return self._inline_name(node, namespace)
        if not isinstance(node, dict):
            raise ValueError(f"{node!r} is not a type.")
        kind = node["type"]
        if kind in _AVRO_NAMED_TYPES:
            return self._inline_definition(node, namespace)
        if isinstance(kind, str) and kind in _AVRO_ELEMENT_KEYS:
            key = _AVRO_ELEMENT_KEYS[kind]
            return {**node, key: self.inline(node[key], namespace)}
        if isinstance(kind, str) and kind in _AVRO_PRIMITIVES:
            return node
        return self.inline(kind, namespace)

    def _inline_name(self, name: str, namespace: str) -> Any:
        if name in _AVRO_PRIMITIVES:
            return name
        for candidate in (_qualify(name, namespace), name):
            if candidate in self._defined:
                return name
            if candidate in self._available:
                return self.inline(self._available[candidate], namespace)
        raise ValueError(f"The type {name!r} is not defined. Define it, or add a reference to it.")

    def _inline_definition(self, node: dict[str, Any], namespace: str) -> Any:
        name = _avro_name(node, namespace)
        if name in self._defined and name in self._available:
            return name  # Two references contain the type.
        self._defined.add(name)
        if node["type"] in ("enum", "fixed"):
            return node
        inner = name.rpartition(".")[0]
        return {**node, "fields": [{**field, "type": self.inline(field["type"], inner)} for field in node["fields"]]}


def _avro_definitions(node: Any, namespace: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the full name and the definition of each named type. The definitions state their namespace."""
    if isinstance(node, list):
        for branch in node:
            yield from _avro_definitions(branch, namespace)
    elif isinstance(node, dict):
        if node["type"] in _AVRO_NAMED_TYPES:
            name = _avro_name(node, namespace)
            namespace, _, short_name = name.rpartition(".")
            yield name, {**node, "name": short_name, "namespace": namespace}
            yield from _avro_definitions([field["type"] for field in node.get("fields", ())], namespace)
        else:
            yield from _avro_definitions([node["type"], *map(node.get, _AVRO_ELEMENT_KEYS.values())], namespace)


def _avro_name(definition: dict[str, Any], namespace: str) -> str:
    own_namespace = definition.get("namespace")
    return _qualify(definition["name"], namespace if own_namespace is None else own_namespace)


def _qualify(name: str, namespace: str) -> str:
    return name if "." in name or not namespace else f"{namespace}.{name}"
