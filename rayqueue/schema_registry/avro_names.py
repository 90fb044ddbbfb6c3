"""The names in an Avro schema. The functions take and return plain JSON data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

PRIMITIVES = frozenset({"null", "boolean", "int", "long", "float", "double", "bytes", "string"})
_NAMED_TYPES = ("record", "error", "enum", "fixed")
# The key under which each type of container has the type of its elements.
_ELEMENT_KEYS = {"array": "items", "map": "values"}


def inline_references(schema: Any, references: list[Any]) -> Any:
    """Returns a schema that needs no other. For malformed input, it raises a built-in error such as `KeyError`."""
    return _Inliner(references).inline(schema, "")


def normalize(schema: Any) -> Any:
    """Returns an inlined Avro schema with full names, and with each primitive type as a string where it can be one."""
    return _normalize(schema, "", set())


def _normalize(node: Any, namespace: str, defined: set[str]) -> Any:
    if isinstance(node, list):
        return [_normalize(branch, namespace, defined) for branch in node]
    if isinstance(node, str):
        # A short name can also refer to a type without a namespace.
        full_name = qualify(node, namespace)
        return full_name if node not in PRIMITIVES and full_name in defined else node
    if node.keys() == {"type"}:
        return node["type"]
    node = dict(node)
    if node["type"] in _NAMED_TYPES:
        node["name"] = _full_name(node, namespace)
        node.pop("namespace", None)
        defined.add(node["name"])
        namespace = node["name"].rpartition(".")[0]
    if node["type"] in ("record", "error"):
        node["fields"] = [{**one, "type": _normalize(one["type"], namespace, defined)} for one in node["fields"]]
    elif (key := _ELEMENT_KEYS.get(node["type"])) is not None:
        node[key] = _normalize(node[key], namespace, defined)
    return node


class _Inliner:
    """Copies an Avro schema, and replaces the first use of each type from its references with the definition."""

    def __init__(self, references: list[Any]) -> None:
        self._available = dict(found for reference in references for found in _definitions(reference, ""))
        self._defined: set[str] = set()

    def inline(self, node: Any, namespace: str) -> Any:
        if isinstance(node, list):
            return [self.inline(branch, namespace) for branch in node]
        if isinstance(node, str):
            return self._inline_name(node, namespace)
        if not isinstance(node, dict):
            raise ValueError(f"{node!r} is not a type.")
        kind = node["type"]
        if kind in _NAMED_TYPES:
            return self._inline_definition(node, namespace)
        if isinstance(kind, str) and kind in _ELEMENT_KEYS:
            key = _ELEMENT_KEYS[kind]
            return {**node, key: self.inline(node[key], namespace)}
        if isinstance(kind, str) and kind in PRIMITIVES:
            return node
        return self.inline(kind, namespace)

    def _inline_name(self, name: str, namespace: str) -> Any:
        if name in PRIMITIVES:
            return name
        for candidate in (qualify(name, namespace), name):
            if candidate in self._defined:
                return name
            if candidate in self._available:
                return self.inline(self._available[candidate], namespace)
        raise ValueError(f"The type {name!r} is not defined. Define it, or add a reference to it.")

    def _inline_definition(self, node: dict[str, Any], namespace: str) -> Any:
        name = _full_name(node, namespace)
        if name in self._defined and name in self._available:
            return name  # Two references contain the type.
        self._defined.add(name)
        if node["type"] in ("enum", "fixed"):
            return node
        inner = name.rpartition(".")[0]
        return {**node, "fields": [{**field, "type": self.inline(field["type"], inner)} for field in node["fields"]]}


def _definitions(node: Any, namespace: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the full name and the definition of each named type. The definitions state their namespace."""
    if isinstance(node, list):
        for branch in node:
            yield from _definitions(branch, namespace)
    elif isinstance(node, dict):
        if node["type"] in _NAMED_TYPES:
            name = _full_name(node, namespace)
            namespace, _, short_name = name.rpartition(".")
            yield name, {**node, "name": short_name, "namespace": namespace}
            yield from _definitions([field["type"] for field in node.get("fields", ())], namespace)
        else:
            yield from _definitions([node["type"], *map(node.get, _ELEMENT_KEYS.values())], namespace)


def _full_name(definition: dict[str, Any], namespace: str) -> str:
    own_namespace = definition.get("namespace")
    return qualify(definition["name"], namespace if own_namespace is None else own_namespace)


def qualify(name: str, namespace: str) -> str:
    """Returns the full name for a name that is used inside a namespace."""
    return name if "." in name or not namespace else f"{namespace}.{name}"
