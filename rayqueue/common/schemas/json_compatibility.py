"""Decides whether every document that one JSON Schema accepts is also valid under another one.

The *reader* is a conjunction of keywords, and the *writer* must imply each of them. The check is conservative. A
keyword that has no rule here must be the same in both schemas, and any other change of it is reported as one that
cannot be checked.

The check shares two assumptions with Confluent's registry. A writer may omit a required property that has a default.
No document matches more than one of the objects in a `oneOf`. The lenient policy also assumes that a writer sends only
the properties that it describes, and that a reader ignores the others.
"""

# Decision: `LENIENT` uses the same check as `STRICT`, but skips each property that the writer does not describe or that
#   the reader excludes without naming it. The policy is a separate metadata record.
# Reason: Confluent's registry lists the differences between two documents, so its verdict depends on how a schema is
#   written. One comparison of the accepted values gives the same verdicts for ordinary changes, also through `$ref` and
#   `allOf`.
# Cost: The verdicts differ in rare cases, such as requiring a property that neither schema describes. The objects of a
#   tiered topic do not contain the policy, because that would need a new format for a setting that one request
#   restores.

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from fractions import Fraction
from itertools import combinations
from typing import Any, NamedTuple

from rayqueue.common.schemas.json_keywords import NEWER_KEYWORDS
from rayqueue.common.schemas.json_references import JsonSchema

_NUMBERS = frozenset({"integer", "fraction"})
_STRINGS = frozenset({"string"})
_ARRAYS = frozenset({"array"})
_OBJECTS = frozenset({"object"})
_ALL_TYPES = _NUMBERS | _STRINGS | _ARRAYS | _OBJECTS | {"null", "boolean"}
_PROPERTIES = ("properties", "additionalProperties", "patternProperties", "unevaluatedProperties")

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
    ("items", "prefixItems", "additionalItems", "unevaluatedItems"): _ARRAYS,
    ("contains", "minContains", "maxContains"): _ARRAYS,
    **{(keyword,): _OBJECTS for keyword in ("required", "minProperties", "maxProperties", "propertyNames")},
    **{(keyword,): _OBJECTS for keyword in ("dependencies", "dependentRequired", "dependentSchemas")},
    _PROPERTIES: _OBJECTS,
}
# The meaning of these keywords depends on the schemas around them.
_DYNAMIC_REFERENCES = ("$dynamicRef", "$recursiveRef")
# Next to one of these keywords, `unevaluatedProperties` and `unevaluatedItems` also depend on other schemas.
_IN_PLACE = frozenset({"allOf", "anyOf", "oneOf", "$ref", "if", "dependentSchemas", "contains", *_DYNAMIC_REFERENCES})


def find_problems(reader: JsonSchema, writer: JsonSchema, is_lenient: bool = False) -> list[str]:
    """Returns the reasons why the reader may reject a document that the writer accepts."""
    return _Comparison(is_lenient).compare(reader, writer, "$")


class _Constraint(NamedTuple):
    """A group of the reader's keywords. For `_PROPERTIES`, it concerns one name, or with None all other names."""

    reader: JsonSchema
    group: tuple[str, ...]
    name: str | None = None


class _Comparison:
    """Compares two schemas. A pair of their parts counts as compatible while its own comparison is in progress."""

    def __init__(self, is_lenient: bool, applies_defaults: bool = True) -> None:
        self._is_lenient = is_lenient
        self._applies_defaults = applies_defaults
        self._assumed: dict[tuple[int, int], None] = {}

    def compare(self, reader: JsonSchema, writer: JsonSchema, path: str) -> list[str]:
        pair = (id(reader.content), id(writer.content))
        known = len(self._assumed)
        if writer.content is False or pair in self._assumed:
            return []
        if reader.content is False:
            return [f"At {path}, the writer allows a value, but the reader does not."]
        if _is_same(reader, reader.content, writer, writer.content) or _are_connect_bytes(reader, writer):
            return []
        self._assumed[pair] = None
        problems = [_unchecked(keyword, path) for keyword in self._unchecked_keywords(reader, writer)]
        for conjunct in reader.conjuncts():
            problems += self.compare(conjunct, writer, path)
        for group in _GROUPS:
            if not reader.keywords.keys().isdisjoint(group):
                names = _property_names(reader, writer) if group is _PROPERTIES else []
                for name in (*names, None):
                    problems += self._imply(_Constraint(reader, group, name), writer, path)
        while problems and len(self._assumed) > known:  # The results since then may depend on the wrong assumption.
            self._assumed.popitem()
        return problems

    def _unchecked_keywords(self, reader: JsonSchema, writer: JsonSchema) -> list[str]:
        read = reader.keywords
        keywords = list(_DYNAMIC_REFERENCES)
        if not _IN_PLACE.isdisjoint(read):
            keywords += ["unevaluatedItems"] if self._is_lenient else ["unevaluatedItems", "unevaluatedProperties"]
        if reader.find_target(read.get("$ref")) is None and read.get("$ref") != writer.keywords.get("$ref"):
            keywords.append("$ref")
        return [keyword for keyword in keywords if keyword in read]

    def _imply(self, constraint: _Constraint, writer: JsonSchema, path: str) -> list[str]:
        """Checks one constraint of the reader. It can follow from the writer's keywords or from its subschemas."""
        reader, group, name = constraint
        if _types(writer).isdisjoint(_GROUPS[group]):
            return []
        written = _select(writer, group)
        is_self_contained = group is not _PROPERTIES and "unevaluatedItems" not in written
        if is_self_contained and _is_same(reader, _select(reader, group), writer, written):
            return []
        alternatives = [[conjunct] for conjunct in writer.conjuncts()]
        alternatives += filter(None, map(writer.branches, ("anyOf", "oneOf")))
        skips_silent = self._is_lenient and group is _PROPERTIES
        if skips_silent:  # A part that does not describe the property must not hide a part that does.
            alternatives = [parts for parts in alternatives if any(_describes(part, name) for part in parts)]
        failures = []
        for parts in alternatives:
            failures.append([problem for part in parts for problem in self._imply(constraint, part, path)])
            if not failures[-1]:
                return []
        if skips_silent and _property_schemas(writer, name) == [True]:
            return failures[0] if failures else []
        problems = list(self._apply_rule(constraint, writer, path))
        return failures[0] if problems and failures and not written else problems

    def _apply_rule(self, constraint: _Constraint, writer: JsonSchema, path: str) -> Iterator[str]:
        reader, group, name = constraint
        keyword = group[0]
        read = reader.keywords
        written = writer.keywords
        is_implied = True
        match keyword:
            case "properties":
                yield from self._compare_property(reader, writer, name, path)
            case "items":
                yield from self._compare_items(reader, writer, path)
            case "anyOf" | "oneOf" if keyword == "anyOf" or self._is_lenient or _are_distinct(reader.branches(keyword)):
                yield from self._compare_branches(reader.branches(keyword), writer, path)
            case "required":
                for name in sorted(set(read[keyword]) - set(written.get(keyword, ()))):
                    declared = reader.child(read.get("properties", {}).get(name, True))
                    if not (self._applies_defaults and _has_default(declared)):
                        yield (
                            f"At {path}, the reader requires the property {name!r}, which has no default, and which "
                            "the writer can omit."
                        )
            case "dependencies" | "dependentRequired" | "dependentSchemas":
                yield from self._compare_dependencies(reader, writer, keyword, path)
            case "not" if keyword in written and _excludes_less(reader, writer):
                pass
            case "format" if self._is_lenient:
                pass
            case "contains" if keyword in read and _is_same(reader, read[keyword], writer, written.get(keyword)):
                is_implied = written.get("minContains", 1) >= read.get("minContains", 1)
                is_implied &= _bound(written, ("maxContains",), -1) >= _bound(read, ("maxContains",), -1)
            case "multipleOf":
                is_implied = keyword in written and Fraction(str(written[keyword])) % Fraction(str(read[keyword])) == 0
            case "type":
                is_implied = _types(writer) <= _named_types(read[keyword])
            case "enum":
                values = _values(writer)
                allowed = _values(reader) or set()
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

    def _compare_property(self, reader: JsonSchema, writer: JsonSchema, name: str | None, path: str) -> Iterator[str]:
        if name is None:
            yield from self._compare_patterns(reader, writer, path)
        written = _property_schemas(writer, name)
        for content in _property_schemas(reader, name):
            if self._is_lenient and content is False and name not in reader.keywords.get("properties", {}):
                continue
            parts = [
                self.compare(reader.child(content), writer.child(part), f"{path}.{name or '*'}") for part in written
            ]
            if (
                all(parts)
                and name is not None
                and written == [True]
                and name not in writer.keywords.get("properties", {})
            ):
                yield (
                    f"At {path}, only the reader describes the property {name!r}, and the writer allows any value for "
                    'it. To add properties to a schema without "additionalProperties": false, set the '
                    "compatibilityPolicy LENIENT."
                )
            elif all(parts):
                yield from parts[0]

    def _compare_patterns(self, reader: JsonSchema, writer: JsonSchema, path: str) -> Iterator[str]:
        """Checks the properties that neither schema names, and that match a pattern."""
        read, written = (schema.keywords.get("patternProperties", {}) for schema in (reader, writer))
        (read_other,) = _property_schemas(reader, None)
        (written_other,) = _property_schemas(writer, None)
        for pattern in {**read, **written}:
            if pattern in read and pattern in written:
                sources = [written[pattern]]
            elif self._is_lenient:
                sources = []
            else:  # A name that matches a new pattern can also match any pattern of the writer.
                sources = [written[pattern]] if pattern in written else [written_other, *written.values()]
            for source in sources:
                target = reader.child(read.get(pattern, read_other))
                yield from self.compare(target, writer.child(source), f"{path}./{pattern}/")

    def _compare_items(self, reader: JsonSchema, writer: JsonSchema, path: str) -> Iterator[str]:
        read = _item_schemas(reader)
        written = _item_schemas(writer)
        count = max(len(read), len(written))
        for index in range(count):
            parts = reader.child(read[min(index, len(read) - 1)]), writer.child(written[min(index, len(written) - 1)])
            yield from self.compare(*parts, f"{path}[{index if index < count - 1 else '*'}]")

    def _compare_dependencies(self, reader: JsonSchema, writer: JsonSchema, keyword: str, path: str) -> Iterator[str]:
        for name, read in reader.keywords[keyword].items():
            written = writer.keywords.get(keyword, {}).get(name, [] if isinstance(read, list) else True)
            if isinstance(read, list) != isinstance(written, list):
                yield _unchecked(keyword, path)
            elif not isinstance(read, list):
                yield from self.compare(reader.child(read), writer.child(written), path)
            elif missing := sorted(set(read) - set(written)):
                yield f"At {path}, only the reader requires {', '.join(map(repr, missing))} together with {name!r}."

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
    pending = [(first, first_part, second, second_part)]
    visited = set()
    while pending:
        first, first_part, second, second_part = pending.pop()
        if type(first_part) is not type(second_part) or first_part != second_part:
            return False
        if isinstance(first_part, dict):
            if first.is_modern != second.is_modern and _depends_on_draft(first_part):
                return False
            first_target, second_target = (side.find_target(first_part.get("$ref")) for side in (first, second))
            if first_target is None or second_target is None:
                if first_target is not second_target:
                    return False
            elif (pair := (id(first_target.content), id(second_target.content))) not in visited:
                visited.add(pair)
                pending.append((first_target, first_target.content, second_target, second_target.content))
            nested: Iterable[tuple[Any, Any]] = ((value, second_part[key]) for key, value in first_part.items())
        else:
            nested = zip(first_part, second_part, strict=True) if isinstance(first_part, list) else ()
        pending += [(_enter(first, one), one, _enter(second, other), other) for one, other in nested]
    return True


def _depends_on_draft(keywords: dict[str, Any]) -> bool:
    has_siblings = "$ref" in keywords and len(keywords) > 1
    return has_siblings or "dependencies" in keywords or not NEWER_KEYWORDS.isdisjoint(keywords)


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
    inclusive = keywords.get(group[0])
    exclusive = keywords.get(group[-1]) if len(group) > 1 else None
    bounds = [(0.0 if sign > 0 and len(group) == 1 else float("-inf"), False)]  # A length is never negative.
    if inclusive is not None:
        bounds.append((sign * inclusive, exclusive is True))  # In draft 4, the second keyword modifies the first.
    if exclusive is not None and not isinstance(exclusive, bool):
        bounds.append((sign * exclusive, True))
    return max(bounds)


def _remainder(schema: JsonSchema, keyword: str, unevaluated: str) -> Any:
    """Returns the schema for the properties or items that have no other one."""
    keywords = schema.keywords
    if keyword not in keywords and schema.is_modern and _IN_PLACE.isdisjoint(keywords):
        keyword = unevaluated
    content = keywords.get(keyword, True)
    return True if content == {} else content


def _item_schemas(schema: JsonSchema) -> list[Any]:
    """Returns the schema for each position of an array. The last one applies to all further positions."""
    keywords = schema.keywords
    if isinstance(keywords.get("items"), list):
        return [*keywords["items"], _remainder(schema, "additionalItems", "unevaluatedItems")]
    prefix = keywords.get("prefixItems", []) if schema.is_modern else []
    return [*prefix, _remainder(schema, "items", "unevaluatedItems")]


def _property_schemas(schema: JsonSchema, name: str | None) -> list[Any]:
    """Returns the schemas that a property must match. None stands for a name that nothing else matches."""
    found = []
    if name is not None:
        if name in (properties := schema.keywords.get("properties", {})):
            found.append(properties[name])
        for pattern, content in schema.keywords.get("patternProperties", {}).items():
            if re.search(_python_pattern(pattern), name):
                found.append(content)
    return found or [_remainder(schema, "additionalProperties", "unevaluatedProperties")]


def _python_pattern(pattern: str) -> str:
    """Translates named groups, and approximates the classes of letters and digits, which Python writes differently."""
    pattern = re.sub(r"\(\?<(?=[A-Za-z])", "(?P<", pattern)
    return re.sub(r"\\p\{(\w+)\}", lambda match: r"\d" if match[1].startswith(("N", "Digit")) else r"\w", pattern)


def _parts(schema: JsonSchema) -> list[JsonSchema]:
    """Returns a schema and all others that apply to the same value."""
    parts = [schema]
    visited = {id(schema.content)}
    for part in parts:
        for nested in (*part.conjuncts(), *part.branches("anyOf"), *part.branches("oneOf")):
            if id(nested.content) not in visited:
                visited.add(id(nested.content))
                parts.append(nested)
    return parts


def _property_names(reader: JsonSchema, writer: JsonSchema) -> list[str]:
    names = [name for part in (reader, *_parts(writer)) for name in part.keywords.get("properties", ())]
    return list(dict.fromkeys(names))


def _describes(schema: JsonSchema, name: str | None) -> bool:
    return any(_property_schemas(part, name) != [True] for part in _parts(schema))


def _has_default(schema: JsonSchema) -> bool:
    has_own = isinstance(schema.content, dict) and "default" in schema.content
    return has_own or any(map(_has_default, schema.conjuncts()))


def _are_connect_bytes(reader: JsonSchema, writer: JsonSchema) -> bool:
    """Returns whether both are the bytes of Kafka Connect, whose converter has changed the type of its decimals."""
    return reader.keywords.get("connect.type") == writer.keywords.get("connect.type") == "bytes"


def _excludes_less(reader: JsonSchema, writer: JsonSchema) -> bool:
    comparison = _Comparison(is_lenient=False, applies_defaults=False)  # An allowance would have the opposite effect.
    return not comparison.compare(writer.child(writer.keywords["not"]), reader.child(reader.keywords["not"]), "$")


def _are_distinct(branches: list[JsonSchema]) -> bool:
    """Returns whether a value is taken to match at most one branch."""
    described = []
    for branch in branches:
        is_record = any("properties" in part.keywords for part in _parts(branch))
        described.append((_types(branch), _values(branch), is_record))
    for (types, values, is_record), (other_types, other_values, is_other_record) in combinations(described, 2):
        has_other_values = values is not None and other_values is not None and values.isdisjoint(other_values)
        if not (types.isdisjoint(other_types) or has_other_values or (is_record and is_other_record)):
            return False
    return True


def _unchecked(keyword: str, path: str) -> str:
    return f"At {path}, the registry cannot check a change that involves {keyword!r}."
