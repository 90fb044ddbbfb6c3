"""Decides whether a reader with one Avro schema can read the records that were written with another one.

Source: "Schema Resolution" and "Aliases" in the Apache Avro specification, version 1.12.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from rayqueue.common.schemas import avro_names

# The types that can read each type of a writer, apart from itself.
_PROMOTIONS = {
    "int": ("long", "float", "double"),
    "long": ("float", "double"),
    "float": ("double",),
    "string": ("bytes",),
    "bytes": ("string",),
}
# The Python types of the defaults for each type. Java writes the floats that JSON lacks as strings.
_DEFAULT_TYPES: dict[str, Any] = {
    "null": type(None),
    "boolean": bool,
    "array": list,
    **dict.fromkeys(("int", "long"), int),
    **dict.fromkeys(("float", "double"), int | float),
    **dict.fromkeys(("string", "bytes", "enum", "fixed"), str),
    **dict.fromkeys(("map", "record"), dict),
}
# A named type can be used many times, so the problems of each pair of types are cut off.
_MAX_PROBLEMS = 10


class AvroSchema:
    """A schema with its named types.

    Args:
        inlined: The result of `parse_avro`.

    Attributes:
        root: The schema in its normal form.
    """

    def __init__(self, inlined: Any) -> None:
        self.root = avro_names.normalize(inlined)
        self._definitions = avro_names.definitions(self.root)

    def resolve(self, node: Any) -> tuple[str, Any]:
        """Returns the kind of a type, such as "union", "record" or "int", and its definition."""
        if isinstance(node, list):
            return "union", node
        if isinstance(node, str) and node in avro_names.PRIMITIVES:
            return node, node
        definition = self._definitions[node] if isinstance(node, str) else node
        return "record" if definition["type"] == "error" else definition["type"], definition

    def find_flaws(self) -> Iterator[str]:
        """Yields the names that Java rejects, and the defaults on which a reader would fail when it needs them."""
        for full_name, definition in self._definitions.items():
            symbols = definition["symbols"] if definition["type"] == "enum" else []
            for name in (avro_names.short_name(full_name), *symbols):
                if not name.replace("_", "x").isalnum() or name[0].isdigit():
                    yield f"The name {name!r} must consist of letters, digits and underscores, and start with no digit."
            if symbols and isinstance(definition.get("default"), str) and definition["default"] not in symbols:
                yield f"The default of the enum {full_name} is not one of its symbols."
            for field in definition["fields"] if definition["type"] in ("record", "error") else ():
                if "default" in field and not self._has_type(field["default"], field["type"]):
                    yield f"The default {field['default']!r} does not have the type of {full_name}.{field['name']}."

    def _has_type(self, default: Any, node: Any) -> bool:
        kind, definition = self.resolve(node)
        if kind == "union":
            return any(self._has_type(default, branch) for branch in definition)
        if kind in ("float", "double") and isinstance(default, str):
            try:
                default = float(default)
            except ValueError:
                return False
        return isinstance(default, _DEFAULT_TYPES[kind])


def find_problems(reader: AvroSchema, writer: AvroSchema) -> list[str]:
    """Returns the reasons why the reader cannot read the writer's records."""
    return _Resolution(reader, writer).compare(reader.root, writer.root, "the top level")


class _Resolution:
    """Compares two schemas. A pair of named types counts as compatible while its own comparison is in progress."""

    def __init__(self, reader: AvroSchema, writer: AvroSchema) -> None:
        self._reader, self._writer = reader, writer
        self._results: dict[tuple[str, str], list[str]] = {}

    def compare(self, read: Any, written: Any, place: str) -> list[str]:
        read_kind, read = self._reader.resolve(read)
        written_kind, written = self._writer.resolve(written)
        if written_kind == "union":
            return [problem for branch in written for problem in self.compare(read, branch, place)]
        if read_kind == "union":
            return self._compare_branches(read, written, place)
        if not _matches(read_kind, read, written_kind, written):
            names = _describe(read_kind, read), _describe(written_kind, written)
            return [f"At {place}, the reader's {names[0]} cannot read the writer's {names[1]}."]
        if (key := avro_names.ELEMENT_KEYS.get(read_kind)) is not None:
            return self.compare(read[key], written[key], place)
        if read_kind not in avro_names.NAMED_TYPES:
            return []
        pair = read["name"], written["name"]
        if pair not in self._results:
            self._results[pair] = []
            self._results[pair] = list(islice(self._compare_named(read_kind, read, written), _MAX_PROBLEMS))
        return self._results[pair]

    def _compare_branches(self, branches: list[Any], written: Any, place: str) -> list[str]:
        written_kind, written = self._writer.resolve(written)
        problems = [f"At {place}, the reader's union lacks the writer's {_describe(written_kind, written)}."]
        for branch in branches:
            if _matches(*self._reader.resolve(branch), written_kind, written):
                problems = self.compare(branch, written, place)
                if not problems:
                    break
        return problems

    def _compare_named(self, kind: str, read: dict[str, Any], written: dict[str, Any]) -> Iterator[str]:
        name = read["name"]
        if kind == "fixed" and read["size"] != written["size"]:
            yield f"The reader's {name} has {read['size']} bytes, but the writer's has {written['size']}."
        elif kind == "enum" and read.get("default") not in read["symbols"]:
            if missing := sorted(set(written["symbols"]) - set(read["symbols"])):
                yield f"The reader's enum {name} has no default, and lacks the symbols {', '.join(missing)}."
        elif kind == "record":
            written_types = {field["name"]: field["type"] for field in written["fields"]}
            for field in read["fields"]:
                place = f"{name}.{field['name']}"
                sources = [source for source in (field["name"], *avro_names.aliases(field)) if source in written_types]
                if sources:
                    yield from self.compare(field["type"], written_types[sources[0]], place)
                elif "default" not in field:
                    yield f"The reader's field {place} has no default, and the writer lacks it."


def _matches(read_kind: str, read: Any, written_kind: str, written: Any) -> bool:
    """Returns whether two types correspond, whatever they contain. Only the reader's aliases count."""
    if read_kind != written_kind:
        return read_kind in _PROMOTIONS.get(written_kind, ())
    if read_kind not in avro_names.NAMED_TYPES:
        return True
    namespace, _, short_name = read["name"].rpartition(".")
    if short_name == avro_names.short_name(written["name"]):
        return True
    return any(avro_names.qualify(alias, namespace) == written["name"] for alias in avro_names.aliases(read))


def _describe(kind: str, definition: Any) -> str:
    return f"{kind} {definition['name']}" if kind in avro_names.NAMED_TYPES else kind
