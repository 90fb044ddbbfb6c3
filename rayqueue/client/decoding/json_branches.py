"""Finds the event type of a JSON value whose schema is a choice between several.

A subject with several event types has a schema such as `{"oneOf": [{"$ref": "deposit"}, ...]}`. Unlike an Avro or a
Protobuf value, a JSON value does not name its branch. Validating each value would be slow, and a hostile `pattern`
could take any time. `BranchSelector` therefore looks only at the top level of a value.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from referencing.exceptions import Unresolvable

from rayqueue.common.schemas.json_references import JsonSchema

# Each value is compared with every branch, so a schema with more branches counts as one event type.
_MAX_BRANCHES = 100
_JSON_TYPES = {
    type(None): {"null"},
    bool: {"boolean"},
    int: {"integer", "number"},
    float: {"number"},
    str: {"string"},
    list: {"array"},
    dict: {"object"},
}
_SCALARS = (type(None), bool, int, float, str)

# The name of a property, the Python class of its value, and the value if a branch restricts it to some constants.
_Feature = tuple[str, type, Any]


def title_of(schema: JsonSchema) -> str:
    """Returns the title of a schema or of the target of its `$ref`, or "". It names the type in Confluent's clients."""
    for part in _references(schema):
        if isinstance(title := part.content.get("title"), str):
            return title
    return ""


def named_branches(schema: JsonSchema) -> dict[str, JsonSchema]:
    """Returns the branches of a schema that is only a choice, by their titles or references. It is empty otherwise."""
    keywords = schema.keywords
    choices = [keyword for keyword in ("oneOf", "anyOf") if keyword in keywords]
    if len(choices) != 1 or keywords.keys() & {"properties", "allOf", "$ref"}:
        return {}
    branches = [branch for branch in schema.branches(choices[0]) if branch.keywords.get("type") != "null"]
    if len(branches) > _MAX_BRANCHES:
        return {}
    named = {title_of(branch) or str(branch.keywords.get("$ref", "")).rpartition("/")[2]: branch for branch in branches}
    return named if len(named) == len(branches) and "" not in named else {}


def _references(schema: JsonSchema) -> Iterator[JsonSchema]:
    """Yields a schema and the chain of schemas to which its `$ref` leads."""
    seen = set()
    with suppress(Unresolvable):  # An external registry may accept a URL, which a reader does not open.
        while isinstance(schema.content, dict) and id(schema.content) not in seen:
            seen.add(id(schema.content))
            yield schema
            if not isinstance(reference := schema.content.get("$ref"), str):
                return
            schema = schema.target(reference)


def _conjuncts(schema: JsonSchema) -> Iterator[JsonSchema]:
    """Yields a schema, and each schema that its `$ref` and its `allOf` add, once."""
    seen = set()
    pending = [schema]
    while pending:
        for part in _references(pending.pop()):
            if id(part.content) in seen:
                break
            seen.add(id(part.content))
            yield part
            pending += part.branches("allOf")


class _Branch:
    """What one branch requires of the top level of an object.

    Attributes:
        constants: The allowed values of each property that has `const` or `enum`.
    """

    def __init__(self, schema: JsonSchema) -> None:
        self.constants: dict[str, set[Any]] = {}
        self._required: set[str] = set()
        self._types: dict[str, set[str] | None] = {}
        self._is_closed = False
        for part in _conjuncts(schema):
            keywords = part.keywords
            if isinstance(required := keywords.get("required"), list):
                self._required.update(required)
            self._is_closed |= keywords.get("additionalProperties") is False and "patternProperties" not in keywords
            for name, content in keywords.get("properties", {}).items():
                self._types.setdefault(name, None)
                for described in _references(part.child(content)):
                    self._add_property(name, described.keywords)

    def _add_property(self, name: str, keywords: dict[str, Any]) -> None:
        if (types := keywords.get("type")) is not None:
            self._types[name] = {types} if isinstance(types, str) else set(types)
        allowed = [keywords["const"]] if "const" in keywords else keywords.get("enum")
        if allowed is not None and all(isinstance(value, _SCALARS) for value in allowed):
            self.constants[name] = set(allowed)

    def count_undeclared(self, features: Sequence[_Feature], names: set[str]) -> int | None:
        """Returns how many properties of an object the branch does not declare, or None if it rejects the object."""
        if not self._required <= names:
            return None
        undeclared = 0
        for name, kind, value in features:
            if name not in self._types:
                undeclared += 1
                continue
            types = self._types[name]
            if types is not None and types.isdisjoint(_JSON_TYPES[kind]):
                return None
            if name in self.constants and value not in self.constants[name]:
                return None
        return None if undeclared and self._is_closed else undeclared


class BranchSelector:
    """Selects the branch that accepts the top level of a value, and that declares the most of its properties."""

    def __init__(self, branches: Sequence[JsonSchema]) -> None:
        self._branches = list(map(_Branch, branches))
        self._discriminators = {name for branch in self._branches for name in branch.constants}

    def select(self, texts: list[bytes]) -> list[int | None]:
        """Returns the position of each value's branch, or None if no branch or more than one fits best."""
        decided: dict[tuple[_Feature, ...], int | None] = {}
        result = []
        for text in texts:
            features = self._features(text)
            if features is not None and features not in decided:
                decided[features] = self._best_branch(features)
            result.append(None if features is None else decided[features])
        return result

    def _features(self, text: bytes) -> tuple[_Feature, ...] | None:
        try:
            properties = msgspec.json.decode(text, type=dict)
        except ValueError, RecursionError:
            return None  # `JsonReader` reports the reason.
        features = []
        for name, value in properties.items():
            is_constant = name in self._discriminators and isinstance(value, _SCALARS)
            features.append((name, type(value), value if is_constant else None))
        return tuple(features)

    def _best_branch(self, features: tuple[_Feature, ...]) -> int | None:
        names = {name for name, _, _ in features}
        by_count: dict[int, list[int]] = {}
        for position, branch in enumerate(self._branches):
            if (undeclared := branch.count_undeclared(features, names)) is not None:
                by_count.setdefault(undeclared, []).append(position)
        best = by_count[min(by_count)] if by_count else []
        return best[0] if len(best) == 1 else None
