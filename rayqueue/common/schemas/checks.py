"""Validates a new schema, computes its normal form, and compares it with earlier versions.

A hostile schema can make these functions use any amount of time and memory, so a broker calls them in another process.
"""

# Decision: A schema is valid if it determines how its records are encoded. rayqueue checks that with its own code, and
#   not with `avro`, `fastavro`, `protoc` and the metaschemas of JSON Schema. Other mistakes are rejected only in a new
#   schema that introduces them.
# Reason: Existing registries contain whatever Confluent's accepted. Each library rejects a different part of that, and
#   has no option to accept it. A reader also parses the schemas of external registries, without a process that limits
#   it, so the parsers must take time in proportion to their input.
# Cost: The registry accepts Protobuf source that `protoc` rejects. A test compares the normal forms of both for valid
#   source.

from __future__ import annotations

import base64
import dataclasses
import json
from collections.abc import Iterable
from itertools import islice
from typing import Any, NamedTuple

from rayqueue.common.schemas import avro_compatibility
from rayqueue.common.schemas.schemas import ResolvedSchema, SchemaType, load_json, load_protobuf_references, parse_avro
from rayqueue.common.schemas.subjects import Compatibility, CompatibilityPolicy
from rayqueue.common.util.dependencies import JSON_SCHEMA_PARSER, PROTOBUF_PARSER
from rayqueue.errors import InvalidSchema

MAX_PROBLEMS = 10
MAX_PROBLEM_CHARACTERS = 500


def load_parser(schema_type: SchemaType) -> None:
    """Imports the modules that check a type of schema, or raises `MissingDependency`. Avro needs no library."""
    if schema_type is SchemaType.PROTOBUF:
        with PROTOBUF_PARSER.importing():
            from rayqueue.common.schemas import protobuf_compatibility, protobuf_files  # noqa: F401
    elif schema_type is SchemaType.JSON:
        with JSON_SCHEMA_PARSER.importing():
            from rayqueue.common.schemas import json_compatibility  # noqa: F401


class SchemaForms(NamedTuple):
    """The forms of a valid schema. The first two are those of `StoredSchema`.

    Attributes:
        normal_form: A text that is the same for all spellings of the schema.
    """

    text: str
    descriptor: str
    normal_form: str


class ParsedSchema:
    """A schema in the form in which it is compared.

    A *flaw* is a mistake that does not keep records from being decoded, such as a default with the wrong type. Other
    registries have accepted flaws, so only a new schema is rejected for them.

    Attributes:
        flaws: The description of each flaw.

    Raises:
        InvalidSchema: The schema is invalid, or it has a flaw and `allows_flaws` is not set.
    """

    def __init__(self, schema: ResolvedSchema, allows_flaws: bool = False) -> None:
        self._schema = schema
        self._parsed: Any
        self.flaws: list[str] = []
        match schema.schema_type:
            case SchemaType.AVRO:
                self._parsed = avro_compatibility.AvroSchema(parse_avro(schema))
                self.flaws = [f"The Avro schema is invalid: {flaw}" for flaw in self._parsed.find_flaws()]
            case SchemaType.PROTOBUF:
                self._files = load_protobuf_references(schema)
                self._parsed = self._files.add_schema(schema.text)
            case SchemaType.JSON:
                from rayqueue.common.schemas.json_references import JsonSchema

                self._parsed = JsonSchema.parse(schema)
                self.flaws = list(self._parsed.find_flaws())
        if self.flaws and not allows_flaws:
            raise InvalidSchema(self.flaws[0])

    def forms(self, normalizes: bool = False) -> SchemaForms:
        """Returns what the registry stores. With `normalizes`, the entry message of a map is only a spelling."""
        text = self._schema.text
        match self._schema.schema_type:
            case SchemaType.AVRO:
                return SchemaForms(text, "", _sorted_json(self._parsed.root))
            case SchemaType.PROTOBUF:
                return self._protobuf_forms(normalizes)
            case SchemaType.JSON:
                return SchemaForms(text, "", _sorted_json(load_json(text)))

    def _protobuf_forms(self, normalizes: bool) -> SchemaForms:
        from rayqueue.common.schemas.protobuf_files import is_source

        text = self._schema.text
        source, descriptor = self._files.print_forms(self._parsed)
        if not is_source(text):
            # The pool has not checked all that was printed. The stored forms must not contradict each other.
            if not self._parsed.is_plain:
                return ParsedSchema(dataclasses.replace(self._schema, text=source)).forms(normalizes)
            text = source
        if self._parsed.has_explicit_entries and not normalizes:
            # Java counts only the messages in the source when it computes the index by which a record names its type.
            source += "// The entries of maps are explicit.\n"
        return SchemaForms(text, base64.b64encode(descriptor).decode(), source)

    def find_problems(
        self,
        level: Compatibility,
        version: int,
        earlier: ParsedSchema,
        policy: CompatibilityPolicy = CompatibilityPolicy.STRICT,
    ) -> list[str]:
        """Returns the reasons why this schema cannot follow an earlier version."""
        old_type, new_type = earlier._schema.schema_type, self._schema.schema_type
        if old_type is not new_type and level is not Compatibility.NONE:
            return [f"Version {version} is {old_type}, and the registry cannot check it against {new_type}."]
        problems = []
        if level.is_backward:
            prefix = f"The new schema cannot read the data of version {version}."
            problems += [f"{prefix} {problem}" for problem in islice(self._read(earlier, policy), MAX_PROBLEMS)]
        if level.is_forward:
            prefix = f"Version {version} cannot read the data of the new schema."
            problems += [f"{prefix} {problem}" for problem in islice(earlier._read(self, policy), MAX_PROBLEMS)]
        return [problem[:MAX_PROBLEM_CHARACTERS] for problem in problems]

    def _read(self, writer: ParsedSchema, policy: CompatibilityPolicy) -> Iterable[str]:
        """Returns the reasons why this schema cannot read the data of another one."""
        match self._schema.schema_type:
            case SchemaType.AVRO:
                return dict.fromkeys(avro_compatibility.find_problems(self._parsed, writer._parsed))
            case SchemaType.PROTOBUF:
                from rayqueue.common.schemas import protobuf_compatibility

                return protobuf_compatibility.find_problems(self._parsed.file, writer._parsed.file)
            case SchemaType.JSON:
                from rayqueue.common.schemas import json_compatibility

                is_lenient = policy is CompatibilityPolicy.LENIENT
                return dict.fromkeys(json_compatibility.find_problems(self._parsed, writer._parsed, is_lenient))


def _sorted_json(document: Any) -> str:
    return json.dumps(document, sort_keys=True)
