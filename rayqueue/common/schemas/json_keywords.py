"""Checks the form of a JSON Schema's keywords, for drafts 4 to 2020-12, in time that is proportional to its length.

The metaschemas reject much that Confluent's registry accepts, because that reads a keyword only where it takes effect.
A malformed keyword is therefore removed, and it is an error only if it would constrain a value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import urljoin

from rayqueue.common.schemas.names import check_name_length

# The depth at which Python's JSON parser fails depends on the stack. All processes must accept the same schemas.
MAX_DEPTH = 1000

# Under this key, a definition records its first error. The error counts only if the definition is used.
ERROR = "rayqueue:error"
DEFINITIONS = ("definitions", "$defs")

_TYPES = ("null", "boolean", "integer", "number", "string", "array", "object")
_NUMBERS = ("integer", "number")
_STRINGS = ("string",)
_ARRAYS = ("array",)
_OBJECTS = ("object",)

Check = Callable[[Any], bool]


def _is(kind: Any) -> Check:
    return lambda value: isinstance(value, kind)


def _list_of(check: Check) -> Check:
    return lambda value: isinstance(value, list) and all(map(check, value))


def _object_of(check: Check) -> Check:
    return lambda value: isinstance(value, dict) and all(map(check, value.values()))


def _either(first: Check, second: Check) -> Check:
    return lambda value: first(value) or second(value)


def _is_number(value: Any) -> bool:
    return type(value) in (int, float)


_is_schema = _is(dict | bool)
_is_names = _list_of(_is(str))
_SCHEMA_OBJECTS = ("properties", "patternProperties", "dependencies", "dependentSchemas", *DEFINITIONS)

# The form of each keyword that contains schemas, and the types of the values that it constrains.
_APPLICATORS: dict[str, tuple[Check, tuple[str, ...]]] = {
    **dict.fromkeys(("allOf", "anyOf", "oneOf"), (_list_of(_is_schema), _TYPES)),
    **dict.fromkeys(("not", "if", "then", "else"), (_is_schema, _TYPES)),
    **dict.fromkeys(("additionalItems", "unevaluatedItems", "contains"), (_is_schema, _ARRAYS)),
    **dict.fromkeys(("additionalProperties", "unevaluatedProperties", "propertyNames"), (_is_schema, _OBJECTS)),
    **dict.fromkeys(("properties", "patternProperties", "dependentSchemas"), (_object_of(_is_schema), _OBJECTS)),
    **dict.fromkeys(DEFINITIONS, (_is(dict), ())),
    "items": (_either(_is_schema, _list_of(_is_schema)), _ARRAYS),
    "prefixItems": (_list_of(_is_schema), _ARRAYS),
    "dependencies": (_object_of(_either(_is_schema, _is_names)), _OBJECTS),
    "contentSchema": (_is_schema, ()),
}
_KEYWORDS: dict[str, tuple[Check, tuple[str, ...]]] = {
    **_APPLICATORS,
    **dict.fromkeys(("$ref", "$schema"), (_is(str), _TYPES)),
    **dict.fromkeys(("id", "$id", "$anchor", "$dynamicAnchor", "format"), (_is(str), ())),
    **dict.fromkeys(("minimum", "maximum", "multipleOf"), (_is_number, _NUMBERS)),
    **dict.fromkeys(("exclusiveMinimum", "exclusiveMaximum"), (_is(int | float), _NUMBERS)),
    **dict.fromkeys(("minLength", "maxLength"), (_is_number, _STRINGS)),
    **dict.fromkeys(("minItems", "maxItems", "minContains", "maxContains"), (_is_number, _ARRAYS)),
    **dict.fromkeys(("minProperties", "maxProperties"), (_is_number, _OBJECTS)),
    "type": (_either(_TYPES.__contains__, _list_of(_TYPES.__contains__)), _TYPES),
    "enum": (_is(list), _TYPES),
    "pattern": (_is(str), _STRINGS),
    "uniqueItems": (_is(bool), _ARRAYS),
    "required": (_is_names, _OBJECTS),
    "dependentRequired": (_object_of(_is_names), _OBJECTS),
}
# Drafts up to 7 do not define these keywords.
NEWER_KEYWORDS = frozenset(
    {"prefixItems", "unevaluatedItems", "minContains", "maxContains"}
    | {"unevaluatedProperties", "dependentSchemas", "dependentRequired"}
)


def remove_malformed(document: Any) -> None:
    """Removes the malformed keywords of a schema and its subschemas. Raises `ValueError` if one of them is an error."""
    # In draft 3, keywords such as `required` and `type` have other forms. They are removed without an error.
    is_draft_3 = isinstance(document, dict) and "/draft-03/" in str(document.get("$schema"))
    pending = [(document, {"id": "", "$id": ""}, False, 0)]
    while pending:
        schema, bases, is_definition, depth = pending.pop()
        if depth > MAX_DEPTH:
            raise ValueError(f"It has more than {MAX_DEPTH} levels of schemas.")
        if not isinstance(schema, dict):
            continue
        if schema is not document:
            schema.pop("$schema", None)  # Only a whole document can select a draft.
        for keyword in [key for key in schema if key in _KEYWORDS and not _KEYWORDS[key][0](schema[key])]:
            error = f"The keyword {keyword!r} cannot have the value {str(schema.pop(keyword))[:100]}."
            if not is_draft_3 and _takes_effect(keyword, schema):
                if not is_definition:
                    raise ValueError(error)
                schema.setdefault(ERROR, error)
        for keyword in bases.keys() & schema.keys():
            uri = check_name_length(urljoin(bases[keyword], schema[keyword]))
            # Some drafts ignore an identifier next to a `$ref`, so the longer base counts there.
            bases = bases | {keyword: max(uri, bases[keyword], key=len) if "$ref" in schema else uri}
        for keyword in DEFINITIONS:
            if keyword in schema:
                schema[keyword] = {name: part for name, part in schema[keyword].items() if _is_schema(part)}
        for key, part in subschemas(schema):
            pending.append((part, bases, is_definition or key in DEFINITIONS, depth + 1))


def subschemas(schema: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields each object that is a schema directly inside another one, with the keyword that contains it."""
    for keyword, value in schema.items():
        if keyword in _APPLICATORS and _APPLICATORS[keyword][0](value):
            if keyword in _SCHEMA_OBJECTS:
                value = list(value.values())
            for part in value if isinstance(value, list) else [value]:
                if isinstance(part, dict):
                    yield keyword, part


def _takes_effect(keyword: str, schema: dict[str, Any]) -> bool:
    if keyword in NEWER_KEYWORDS or "$ref" in schema:
        return False
    types = schema.get("type", list(_TYPES))
    return any(kind in (types if isinstance(types, list) else [types]) for kind in _KEYWORDS[keyword][1])
