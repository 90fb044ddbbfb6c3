"""The structure and the names of an Avro schema. The functions take and return plain JSON data.

A schema is valid if it determines how its values are encoded. Any text can be a name, and the attributes that do not
affect the encoding can have any value.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from rayqueue.common.schemas.names import check_name_length

PRIMITIVES = frozenset({"null", "boolean", "int", "long", "float", "double", "bytes", "string"})
NAMED_TYPES = ("record", "error", "enum", "fixed")
# The key under which each type of container has the type of its elements.
ELEMENT_KEYS = {"array": "items", "map": "values"}
# Two definitions of a type may differ in these attributes.
_REMARKS = {"doc": None, "aliases": None}


def inline_references(schema: Any, references: list[Any]) -> Any:
    """Returns a schema that needs no other. For malformed input, it raises a built-in error such as `KeyError`."""
    return _Inliner(schema, references).inline(schema, "")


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
    if node["type"] in NAMED_TYPES:
        node["name"] = _full_name(node, namespace)
        node.pop("namespace", None)
        defined.add(node["name"])
        namespace = node["name"].rpartition(".")[0]
    if node["type"] in ("record", "error"):
        node["fields"] = [{**one, "type": _normalize(one["type"], namespace, defined)} for one in node["fields"]]
    elif (key := ELEMENT_KEYS.get(node["type"])) is not None:
        node[key] = _normalize(node[key], namespace, defined)
    return node


def definitions(schema: Any) -> dict[str, dict[str, Any]]:
    """Returns the named types in the result of `normalize` by their full names."""
    found = {}
    pending = [schema]
    while pending:
        node = pending.pop()
        if isinstance(node, dict) and node["type"] in NAMED_TYPES:
            found[node["name"]] = node
        pending += _nested_types(node)
    return found


class _Inliner:
    """Copies an Avro schema, and moves the definition of each named type to its first use."""

    def __init__(self, schema: Any, references: list[Any]) -> None:
        self._referenced: dict[str, dict[str, Any]] = {}
        for reference in references:
            _collect_definitions(reference, "", self._referenced)
        self._own: dict[str, dict[str, Any]] = {}
        _collect_definitions(schema, "", self._own)
        self._defined: dict[str, dict[str, Any]] = {}

    def inline(self, node: Any, namespace: str) -> Any:
        if isinstance(node, list):
            branches = [self.inline(branch, namespace) for branch in node]
            _check_unique("type in a union", [self._branch_name(branch, namespace) for branch in branches])
            return branches
        if isinstance(node, str):
            return self._inline_name(node, namespace)
        if not isinstance(node, dict):
            raise ValueError(f"{node!r} is not a type.")
        kind = node["type"]
        if kind in NAMED_TYPES:
            return self._inline_definition(node, namespace)
        if isinstance(kind, str) and kind in ELEMENT_KEYS:
            key = ELEMENT_KEYS[kind]
            return {**node, key: self.inline(node[key], namespace)}
        if isinstance(kind, str) and kind in PRIMITIVES:
            return node
        return self.inline(kind, namespace)

    def _branch_name(self, branch: Any, namespace: str) -> str:
        if isinstance(branch, list):
            raise ValueError("A union cannot contain another union.")
        if isinstance(branch, dict):
            return f".{_full_name(branch, namespace)}" if branch["type"] in NAMED_TYPES else branch["type"]
        if branch in PRIMITIVES:
            return str(branch)
        full_name = qualify(branch, namespace)
        return f".{full_name if full_name in self._defined else branch}"

    def _inline_name(self, name: str, namespace: str) -> Any:
        if name in PRIMITIVES:
            return name
        candidates = (qualify(name, namespace), name)
        for available in (self._referenced, self._own):
            for candidate in candidates:
                if candidate in self._defined:
                    return name
                if candidate in available:
                    return self.inline(available[candidate], namespace)
        raise ValueError(f"The type {name!r} is not defined. Define it, or add a reference to it.")

    def _inline_definition(self, node: dict[str, Any], namespace: str) -> Any:
        name, definition = _with_namespace(node, namespace)
        if name in self._defined:
            if name not in self._referenced and definition | _REMARKS != self._defined[name] | _REMARKS:
                raise ValueError(f"The type {name!r} has two different definitions.")
            return name if "." in name or not namespace else f".{name}"
        if name in PRIMITIVES:
            raise ValueError(f"The name {name!r} belongs to a primitive type.")
        self._defined[name] = definition
        if node["type"] == "fixed":
            if type(node["size"]) is not int or not 0 <= node["size"] < 2**31:
                raise ValueError(f"The size of {name!r} must be a number of bytes.")
            return node
        if node["type"] == "enum":
            _check_unique(f"symbol of {name!r}", _list(node, "symbols"))
            return node
        _check_unique(f"field of {name!r}", [field["name"] for field in _list(node, "fields")])
        inner = definition["namespace"]
        return {**node, "fields": [{**field, "type": self.inline(field["type"], inner)} for field in node["fields"]]}


def _list(node: dict[str, Any], key: str) -> list[Any]:
    if not isinstance(value := node[key], list):
        raise ValueError(f"The attribute {key!r} must be an array.")
    return value


def _check_unique(description: str, names: Iterable[Any]) -> None:
    for name, count in Counter(names).items():
        if not isinstance(name, str):
            raise ValueError(f"The name of a {description} must be a string, not {name!r}.")
        if count > 1:
            raise ValueError(f"The {description} {name.removeprefix('.')!r} occurs twice.")


def _nested_types(node: Any) -> list[Any]:
    if not isinstance(node, dict):
        return node if isinstance(node, list) else []
    kind = node["type"]
    if kind in ("record", "error"):
        return [field["type"] for field in _list(node, "fields")]
    if not isinstance(kind, str):
        return [kind]
    return [node[ELEMENT_KEYS[kind]]] if kind in ELEMENT_KEYS else []


def _collect_definitions(node: Any, namespace: str, found: dict[str, dict[str, Any]]) -> None:
    """Adds the definition of each named type under its full name. The definitions state their namespace."""
    if isinstance(node, dict) and node["type"] in NAMED_TYPES:
        name, definition = _with_namespace(node, namespace)
        found[name] = definition
        namespace = definition["namespace"]
    for nested in _nested_types(node):
        _collect_definitions(nested, namespace, found)


def _with_namespace(definition: dict[str, Any], namespace: str) -> tuple[str, dict[str, Any]]:
    name = _full_name(definition, namespace)
    namespace, _, own_name = name.rpartition(".")
    return name, {**definition, "name": own_name, "namespace": namespace}


def _full_name(definition: dict[str, Any], namespace: str) -> str:
    name = definition["name"]
    own_namespace = definition.get("namespace")
    if not isinstance(name, str) or not name:
        raise ValueError(f"{name!r} is not the name of a type.")
    return check_name_length(qualify(name, own_namespace if isinstance(own_namespace, str) else namespace))


def qualify(name: str, namespace: str) -> str:
    """Returns the full name for a name or an alias. One that starts with a dot has no namespace."""
    return name.removeprefix(".") if "." in name or not namespace else f"{namespace}.{name}"


def short_name(full_name: str) -> str:
    """Returns a name without its namespace."""
    return full_name.rpartition(".")[2]


def aliases(declaration: dict[str, Any]) -> list[str]:
    """Returns the aliases of a named type or of a field. A malformed one is ignored."""
    declared = declaration.get("aliases")
    return [alias for alias in declared if isinstance(alias, str)] if isinstance(declared, list) else []
