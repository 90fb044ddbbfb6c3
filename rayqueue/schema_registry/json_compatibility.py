"""Decides whether every document that one JSON Schema accepts is also valid under another one.

The *reader* is a conjunction of keywords, and the *writer* must imply each of them. The check is conservative. A
keyword that has no rule here must be the same in both schemas, and any other change of it is reported as one that
cannot be checked.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from itertools import combinations
from typing import Any

from rayqueue.schema_registry.json_references import JsonSchema

_NUMBERS = frozenset({"integer", "fraction"})
_STRINGS, _ARRAYS, _OBJECTS = frozenset({"string"}), frozenset({"array"}), frozenset({"object"})
_ALL_TYPES = _NUMBERS | _STRINGS | _ARRAYS | _OBJECTS | {"null", "boolean"}

# The keywords of each group form one constraint, on the values of the given types. All other keywords are annotations.
_GROUPS: dict[tuple[str, ...], frozenset[str]] = {
    **{(keyword,): _ALL_TYPES for keyword in ("type", "anyOf", "oneOf", "not", "format")},
    ("enum", "const"): _ALL_TYPES,
    ("if", "then", "else"): _ALL_TYPES,
    ("minimum", "exclusiveMinimum"): _NUMBERS,
    ("maximum", "exclusiveMaximum"): _NUMBERS,
    ("multipleOf",): _NUMBERS,
    **{(keyword,): _STRINGS for keyword in ("minLength", "maxLength", "pattern")},
    **{(keyword,): _ARRAYS for keyword in ("minItems", "maxItems", "uniqueItems")},
    ("items", "prefixItems", "additionalItems"): _ARRAYS,
    ("contains", "minContains", "maxContains"): _ARRAYS,
    **{(keyword,): _OBJECTS for keyword in ("required", "minProperties", "maxProperties", "propertyNames")},
    **{(keyword,): _OBJECTS for keyword in ("dependencies", "dependentRequired", "dependentSchemas")},
    ("properties", "additionalProperties", "patternProperties"): _OBJECTS,
}
# The meaning of these keywords depends on the schemas around them.
_CONTEXTUAL = ("unevaluatedProperties", "unevaluatedItems", "$dynamicRef", "$recursiveRef")


def find_problems(reader: JsonSchema, writer: JsonSchema) -> list[str]:
    """Returns the reasons why the reader may reject a document that the writer accepts."""
    return _Comparison().compare(reader, writer, "$")


class _Comparison:
    """Compares two schemas. A pair of their parts counts as compatible while its own comparison is in progress."""

    def __init__(self) -> None:
        self._assumed: dict[tuple[int, int], None] = {}

    def compare(self, reader: JsonSchema, writer: JsonSchema, path: str) -> list[str]:
        pair, known = (id(reader.content), id(writer.content)), len(self._assumed)
        if writer.content is False or pair in self._assumed:
            return []
        if reader.content is False:
            return [f"At {path}, the writer allows a value, but the reader does not."]
        if _is_same(reader, reader.content, writer, writer.content):
            return []
        self._assumed[pair] = None
        problems = [_unchecked(keyword, path) for keyword in _CONTEXTUAL if keyword in reader.keywords]
        for conjunct in reader.conjuncts():
            problems += self.compare(conjunct, writer, path)
        for group in _GROUPS:
            if not reader.keywords.keys().isdisjoint(group):
                problems += self._imply(reader, group, writer, path)
        while problems and len(self._assumed) > known:  # The results since then may depend on the wrong assumption.
            self._assumed.popitem()
        return problems

    def _imply(self, reader: JsonSchema, group: tuple[str, ...], writer: JsonSchema, path: str) -> list[str]:
        """Checks one constraint of the reader. It can follow from the writer's keywords or from its subschemas."""
        if _types(writer).isdisjoint(_GROUPS[group]):
            return []
        if _is_same(reader, _select(reader, group), writer, _select(writer, group)):
            return []
        alternatives = [[conjunct] for conjunct in writer.conjuncts()]
        alternatives += filter(None, map(writer.branches, ("anyOf", "oneOf")))
        failures = []
        for parts in alternatives:
            failures.append([problem for part in parts for problem in self._imply(reader, group, part, path)])
            if not failures[-1]:
                return []
        problems = list(self._apply_rule(reader, group, writer, path))
        return failures[0] if problems and failures and not _select(writer, group) else problems

    def _apply_rule(self, reader: JsonSchema, group: tuple[str, ...], writer: JsonSchema, path: str) -> Iterator[str]:
        keyword, read, written = group[0], reader.keywords, writer.keywords
        is_implied = True
        match keyword:
            case "properties":
                yield from self._compare_properties(reader, writer, path)
            case "items" if not _is_tuple(reader) and not _is_tuple(writer):
                items = reader.child(read.get("items", True)), writer.child(written.get("items", True))
                yield from self.compare(*items, f"{path}[*]")
            case "anyOf" | "oneOf" if keyword == "anyOf" or _are_exclusive(reader.branches(keyword)):
                yield from self._compare_branches(reader.branches(keyword), writer, path)
            case "required":
                for name in sorted(set(read[keyword]) - set(written.get(keyword, ()))):
                    yield f"At {path}, the reader requires the property {name!r}, which the writer can omit."
            case "type":
                is_implied = _types(writer) <= _named_types(read[keyword])
            case "enum":
                values, allowed = _values(writer), _values(reader) or set()
                is_implied = values is not None and values <= allowed
            case "minimum" | "minLength" | "minItems" | "minProperties":
                is_implied = _bound(written, group, 1) >= _bound(read, group, 1)
            case "maximum" | "maxLength" | "maxItems" | "maxProperties":
                is_implied = _bound(written, group, -1) >= _bound(read, group, -1)
            case "uniqueItems":
                is_implied = not read[keyword]
            case _:
                yield _unchecked(next(name for name in group if name in read), path)
        if not is_implied:
            yield f"At {path}, the reader's {json.dumps(_select(reader, group))} excludes values of the writer."

    def _compare_properties(self, reader: JsonSchema, writer: JsonSchema, path: str) -> Iterator[str]:
        read, written = reader.keywords.get("properties", {}), writer.keywords.get("properties", {})
        patterns = reader.keywords.get("patternProperties", {}), writer.keywords.get("patternProperties", {})
        if any(patterns) and not (_is_same(reader, patterns[0], writer, patterns[1]) and read.keys() == written.keys()):
            yield _unchecked("patternProperties", path)
            return
        read_other = reader.keywords.get("additionalProperties", True)
        written_other = writer.keywords.get("additionalProperties", True)
        for name in {**read, **written}:
            parts = reader.child(read.get(name, read_other)), writer.child(written.get(name, written_other))
            problems = self.compare(*parts, f"{path}.{name}")
            if problems and name not in written and written_other is True:
                yield (
                    f"At {path}, only the reader describes the property {name!r}, and the writer allows any value for "
                    'it. Properties can be added only to a schema with "additionalProperties": false.'
                )
            else:
                yield from problems
        yield from self.compare(reader.child(read_other), writer.child(written_other), f"{path}.*")

    def _compare_branches(self, branches: list[JsonSchema], writer: JsonSchema, path: str) -> list[str]:
        """Checks that one branch accepts all values of the writer."""
        problems = [f"At {path}, no branch of the reader accepts all values of the writer."]
        for branch in branches:
            if not (found := self.compare(branch, writer, path)):
                return []
            if _types(writer) <= _types(branch):
                problems = found
        return problems


def _is_same(first: JsonSchema, first_part: Any, second: JsonSchema, second_part: Any) -> bool:
    """Returns whether parts of two schemas are equal, and so are the targets of all their references."""
    pending, visited = [(first, first_part, second, second_part)], set()
    while pending:
        first, first_part, second, second_part = pending.pop()
        if (
            type(first_part) is not type(second_part)
            or first_part != second_part
            or first.dialect is not second.dialect
        ):
            return False
        if isinstance(first_part, dict):
            if isinstance(reference := first_part.get("$ref"), str):
                first_target, second_target = first.target(reference), second.target(reference)
                if (pair := (id(first_target.content), id(second_target.content))) not in visited:
                    visited.add(pair)
                    pending.append((first_target, first_target.content, second_target, second_target.content))
            nested: Iterable[tuple[Any, Any]] = ((value, second_part[key]) for key, value in first_part.items())
        else:
            nested = zip(first_part, second_part, strict=True) if isinstance(first_part, list) else ()
        pending += [(_enter(first, one), one, _enter(second, other), other) for one, other in nested]
    return True


def _enter(schema: JsonSchema, part: Any) -> JsonSchema:
    """Returns the scope of any nested JSON value. It changes only at a schema with its own identifier."""
    identifiers = [part[key] for key in ("$id", "id") if key in part] if isinstance(part, dict) else []
    return schema.child(part) if identifiers and all(isinstance(one, str) for one in identifiers) else schema


def _select(schema: JsonSchema, group: tuple[str, ...]) -> dict[str, Any]:
    return {keyword: schema.keywords[keyword] for keyword in group if keyword in schema.keywords}


def _types(schema: JsonSchema) -> frozenset[str]:
    """Returns the types that the schema's values can have. It may return too many."""
    types = frozenset() if schema.content is False else _named_types(schema.keywords.get("type", list(_ALL_TYPES)))
    if (values := _values(schema)) is not None:
        types &= {_type_of(json.loads(value)) for value in values}
    return types.intersection(*map(_types, schema.conjuncts()))


def _named_types(names: str | list[str]) -> frozenset[str]:
    types = frozenset([names] if isinstance(names, str) else names)
    return types - {"number"} | _NUMBERS if "number" in types else types


def _type_of(value: Any) -> str:
    if isinstance(value, float):
        return "integer" if value.is_integer() else "fraction"
    return {bool: "boolean", int: "integer", str: "string", list: "array", dict: "object"}.get(type(value), "null")


def _values(schema: JsonSchema) -> set[str] | None:
    """Returns the JSON of the values that `enum` and `const` allow, or None if the schema has neither."""
    keywords = schema.keywords
    lists = [keywords[key] if key == "enum" else [keywords[key]] for key in ("enum", "const") if key in keywords]
    sets = [{json.dumps(_without_zero_fraction(value), sort_keys=True) for value in values} for values in lists]
    return set.intersection(*sets) if sets else None


def _without_zero_fraction(value: Any) -> Any:
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _bound(keywords: dict[str, Any], group: tuple[str, ...], sign: int) -> tuple[float, bool]:
    """Returns a limit and whether it is exclusive. A larger result is stricter, and `sign` is -1 for a maximum."""
    inclusive, exclusive = keywords.get(group[0]), keywords.get(group[-1]) if len(group) > 1 else None
    bounds = [(0.0 if sign > 0 and len(group) == 1 else float("-inf"), False)]  # A length is never negative.
    if inclusive is not None:
        bounds.append((sign * inclusive, exclusive is True))  # In draft 4, the second keyword modifies the first.
    if exclusive is not None and not isinstance(exclusive, bool):
        bounds.append((sign * exclusive, True))
    return max(bounds)


def _is_tuple(schema: JsonSchema) -> bool:
    return "prefixItems" in schema.keywords or isinstance(schema.keywords.get("items"), list)


def _are_exclusive(branches: list[JsonSchema]) -> bool:
    return all(first.isdisjoint(second) for first, second in combinations(map(_types, branches), 2))


def _unchecked(keyword: str, path: str) -> str:
    return f"At {path}, the registry cannot check a change that involves {keyword!r}."
