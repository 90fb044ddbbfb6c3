"""Describes types, classes and Arrow schemas as text, with the details on which another release depends.

A *layout* is a name and such a text. What belongs in it depends on the encoding:

* MessagePack and strict JSON: one layout has all fields, so any change needs a new version.
* Lenient JSON, plain data and pickles: each field has its own layout, so a field with a default can be added.
"""

from __future__ import annotations

import dataclasses
import enum
import inspect
import types
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec
import pyarrow as pa

from rayqueue.common.metadata.records import ClusterRecord
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.protocol.versions import versioned_fields

Layouts = Iterator[tuple[str, str]]

# The layout of a single field has the name "<layout of its class>, field <name>", and starts with one of these words.
FIELD = ", field "
OPTIONAL = "optional"
REQUIRED = "required"


def _describe_type(annotation: Any, describe_class: Callable[[type], str]) -> str:
    origin = get_origin(annotation)
    if origin is None:
        return describe_class(annotation) if isinstance(annotation, type) else repr(annotation)
    if origin is Annotated:
        return _describe_type(get_args(annotation)[0], describe_class)
    arguments = [_describe_type(argument, describe_class) for argument in get_args(annotation)]
    if origin in (Union, types.UnionType):
        return "|".join(sorted(arguments))
    return f"{origin.__name__}[{', '.join(arguments)}]"


def _describe_enum(kind: type[enum.Enum]) -> str:
    return f"enum[{', '.join(f'{member.name}={member.value!r}' for member in kind)}]"


def _field_layout(owner: str, name: str, is_optional: bool, text: str) -> tuple[str, str]:
    return f"{owner}{FIELD}{name}", f"{OPTIONAL if is_optional else REQUIRED} {text}"


# MessagePack and JSON


def encoding(annotation: Any, rpc_version: int | None = None) -> str:
    """Returns how msgspec encodes a type.

    Args:
        annotation: The type.
        rpc_version: For a message, the version whose fields to describe. The text then has the defaults only of the
            fields that an older version lacks, because a message contains all others. A stored type has all defaults.
    """

    def describe_class(kind: type) -> str:
        if issubclass(kind, enum.Enum):
            return _describe_enum(kind)
        if issubclass(kind, msgspec.Struct):
            return _describe_struct(kind, rpc_version)
        if hasattr(kind, "_fields") or dataclasses.is_dataclass(kind):  # A named tuple has `_fields`.
            fields = [f"{name}: {encoding(hint, rpc_version)}" for name, hint in get_type_hints(kind).items()]
            return _enclose(fields, is_array=hasattr(kind, "_fields"))
        return kind.__name__

    return _describe_type(annotation, describe_class)


def _describe_struct(kind: type[msgspec.Struct], rpc_version: int | None) -> str:
    config, fields = kind.__struct_config__, versioned_fields(kind)
    versions = [since.version for _, since in fields]
    assert versions == sorted(versions), f"The newer fields of {kind.__name__} must be the last ones."
    parts = _options(kind)
    for field, since in fields:
        assert not (field.required and since.version), f"The newer field {kind.__name__}.{field.name} needs a default."
        if rpc_version is not None and since.version > rpc_version:
            continue
        is_recursive = kind in get_args(field.type)
        name = _describe_type(field.type, attrgetter("__name__")) if is_recursive else encoding(field.type, rpc_version)
        part = f"{field.encode_name}: {name}"
        if rpc_version is None or since.version or config.omit_defaults:
            part += _default(kind, field)
        parts.append(part)
    return _enclose(parts, config.array_like)


def _options(kind: type[msgspec.Struct]) -> list[str]:
    config, options = kind.__struct_config__, []
    if config.tag is not None:
        options.append(f"{config.tag_field} {config.tag!r}")
    if config.omit_defaults:
        options.append("omits defaults")
    if not config.forbid_unknown_fields:
        options.append("ignores unknown fields")
    return options


def _default(kind: type, field: msgspec.structs.FieldInfo) -> str:
    if field.required:
        return ""
    value = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    if value is msgspec.UNSET:
        return " = absent"
    # These defaults describe the writer's release. The writer always stores the field, so no reader uses them.
    if value is THIS_RELEASE or (kind is ClusterRecord and field.name == "feature_level"):
        return " = this release"
    return f" = {msgspec.json.encode(value, order='deterministic').decode()}"


def _enclose(parts: list[str], is_array: bool) -> str:
    text = ", ".join(parts)
    return f"({text})" if is_array else f"{{{text}}}"


def lenient_json(name: str, kind: type[msgspec.Struct]) -> Layouts:
    """Yields the layouts of a JSON object whose readers ignore the fields that they do not know."""
    yield name, _enclose(_options(kind), kind.__struct_config__.array_like)
    for field in msgspec.structs.fields(kind):
        yield _field_layout(name, field.encode_name, not field.required, encoding(field.type) + _default(kind, field))


# Pickles, and the plain data that crosses Ray


def path_of(value: Any) -> str:
    """Returns the name that a plain pickle has for a class or a function."""
    return f"{value.__module__}:{value.__qualname__}"


def _is_own(kind: type) -> bool:
    return kind.__module__.partition(".")[0] in ("rayqueue", "tests")


def _pickled_type(annotation: Any) -> str:
    """Returns a type with the names of its classes. A literal has only its type, because no pickle checks the value."""
    if get_origin(annotation) is Literal:
        annotation = type(get_args(annotation)[0])
    return _describe_type(annotation, lambda kind: path_of(kind) if _is_own(kind) else kind.__name__)


def _plain_type(annotation: Any) -> str:
    """Returns a type with the names of its classes, but without their modules."""
    return _describe_type(annotation, attrgetter("__name__"))


def signature(function: Callable[..., Any], describe_type: Callable[[Any], str] = _pickled_type) -> str:
    """Returns the parameters and the result of a function that a pickle names."""
    hints, parameters = get_type_hints(function), []
    for name in inspect.signature(function).parameters:
        if name != "self":
            parameters.append(f"{name}: {describe_type(hints[name])}")
    return f"({', '.join(parameters)}) -> {describe_type(hints['return'])}"


def plain_signature(function: Callable[..., Any]) -> str:
    """Returns the parameters and the result of a function that is called with plain data."""
    return signature(function, _plain_type)


def _classes_in(annotation: Any) -> Iterator[type]:
    if isinstance(annotation, type) and _is_own(annotation):
        yield annotation
    for argument in get_args(annotation):
        yield from _classes_in(argument)


def _has_defaults(kind: type) -> dict[str, bool]:
    """Returns whether each field of a struct or a dataclass has a default."""
    if issubclass(kind, msgspec.Struct):
        return {field.name: not field.required for field in msgspec.structs.fields(kind)}
    return {
        field.name: field.default is not dataclasses.MISSING or field.default_factory is not dataclasses.MISSING
        for field in dataclasses.fields(kind)
    }


def plain_classes(annotations: Iterable[Any]) -> Layouts:
    """Yields the layouts of all classes that `to_plain` can find in the values of some types."""
    pending = [kind for annotation in annotations for kind in _classes_in(annotation)]
    described = set()
    while pending:
        kind = pending.pop()
        if kind in described:
            continue
        described.add(kind)
        name = f"plain data {kind.__name__}"
        if issubclass(kind, BaseException):
            yield name, "code and message"
        elif issubclass(kind, enum.Enum | tuple):
            yield name, encoding(kind)
        else:
            is_struct = issubclass(kind, msgspec.Struct)
            is_array = is_struct and kind.__struct_config__.array_like
            yield name, _enclose(_options(kind) if is_struct else ["ignores unknown fields"], is_array)
            hints = get_type_hints(kind)
            for position, (field, has_default) in enumerate(_has_defaults(kind).items()):
                place = f" at position {position}" if is_array else ""
                yield _field_layout(name, field, has_default, _plain_type(hints[field]) + place)
                pending += _classes_in(hints[field])


def _describe_named_tuple(kind: type) -> str:
    return _enclose([f"{name}: {_pickled_type(hint)}" for name, hint in get_type_hints(kind).items()], True)


def plain_pickle(kind: type) -> Layouts:
    """Yields the layouts of a dataclass or a named tuple that is pickled.

    A named tuple cannot get a field. Loading a dataclass calls no constructor, so only a class attribute can replace a
    missing field. A `default_factory` cannot.
    """
    name = f"pickle {path_of(kind)}"
    if issubclass(kind, tuple):
        yield name, _describe_named_tuple(kind)
        return
    yield name, "slots" if hasattr(kind, "__slots__") else "attributes by name"
    hints = get_type_hints(kind)
    for field in dataclasses.fields(kind):
        yield _field_layout(name, field.name, hasattr(kind, field.name), _pickled_type(hints[field.name]))


def dict_of_fields(name: str, kind: type) -> Layouts:
    """Yields the layouts of a dataclass that is sent as a dict, and whose constructor fills in the missing fields."""
    yield name, "fields by name"
    hints = get_type_hints(kind)
    for field, has_default in _has_defaults(kind).items():
        yield _field_layout(name, field, has_default, _pickled_type(hints[field]))


def pickled_attributes(instance: object) -> Layouts:
    """Yields the layouts of an object whose pickle has its class and a dict of attributes."""
    name = f"pickle {path_of(type(instance))}"
    yield name, "attributes by name"
    for attribute, value in instance.__reduce_ex__(4)[2].items():
        yield _field_layout(name, attribute, hasattr(type(instance), attribute), _pickled_type(type(value)))


def pickled_struct(kind: type[msgspec.Struct]) -> Layouts:
    """Yields the layouts of a struct, whose pickle has all its fields as positional arguments."""
    name = f"pickle {path_of(kind)}"
    yield name, "fields by position"
    for position, field in enumerate(msgspec.structs.fields(kind)):
        yield _field_layout(name, field.name, not field.required, f"at position {position}")


# Arrow


def columns(fields: Iterable[pa.Field]) -> str:
    """Returns the names, types, field ids and metadata keys of some fields, including the nested ones."""
    parts = []
    for field in fields:
        kind = field.type
        if kind.num_fields:
            part = f"{field.name}: {type(kind).__name__}{columns(map(kind.field, range(kind.num_fields)))}"
        else:
            part = f"{field.name}: {kind}"
        if not field.nullable:
            part += " not null"
        for key, value in sorted((field.metadata or {}).items()):
            part += f" #{value.decode()}" if key == b"PARQUET:field_id" else f" @{key.decode()}"
        parts.append(part)
    return _enclose(parts, is_array=True)
