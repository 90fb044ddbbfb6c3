"""Interprets the options that `protobuf_parser` has read.

An option that is unknown, or whose value does not fit, stays uninterpreted. It is then still a part of the schema's
source and of its normal form.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from google.protobuf import message_factory, text_format
from google.protobuf.descriptor_pb2 import FieldOptions, FileDescriptorProto, UninterpretedOption
from google.protobuf.message import Message

from rayqueue.common.schemas.protobuf_source import uninterpreted_value

# The attributes under which a declaration contains other declarations.
_MEMBERS = {
    "FileDescriptorProto": ("message_type", "enum_type", "extension", "service"),
    "DescriptorProto": ("field", "nested_type", "enum_type", "extension", "oneof_decl", "extension_range"),
    "EnumDescriptorProto": ("value",),
    "ServiceDescriptorProto": ("method",),
}


def declarations(file: FileDescriptorProto) -> Iterator[tuple[str, Any]]:
    """Yields the file and all declarations in it, each with the full name of the scope that contains it."""
    pending: list[tuple[str, Any]] = [(file.package, file)]
    while pending:
        scope, declaration = pending.pop()
        yield scope, declaration
        if members := _MEMBERS.get(declaration.DESCRIPTOR.name):
            inner = scope if declaration is file else qualify(scope, declaration.name)
            for attribute in members:
                pending += [(inner, member) for member in getattr(declaration, attribute)]


def qualify(scope: str, name: str) -> str:
    """Returns the full name of a declaration."""
    return f"{scope}.{name}" if scope else name


def candidates(scope: str, name: str) -> Iterator[str]:
    """Yields the full names that a name can stand for, from the innermost scope to the outermost."""
    while scope and not name.startswith("."):
        yield f"{scope}.{name}"
        scope = scope.rpartition(".")[0]
    yield name.removeprefix(".")


def interpret_options(file: FileDescriptorProto, pool: Any = None) -> None:
    """Interprets the standard options, or the custom ones if there is a pool with their definitions."""
    for scope, declaration in declarations(file):
        if not declaration.HasField("options") or not declaration.options.uninterpreted_option:
            continue
        options = declaration.options
        options_class = type(options)
        if pool is not None:
            options_class = message_factory.GetMessageClass(pool.FindMessageTypeByName(options.DESCRIPTOR.full_name))
        remaining = []
        for option in options.uninterpreted_option:
            is_custom = any(part.is_extension for part in option.name)
            value = _interpret(option, options_class(), scope) if is_custom == (pool is not None) else None
            if value is None:
                remaining.append(option.SerializePartialToString())
            else:
                options.MergeFromString(value.SerializePartialToString())
        del options.uninterpreted_option[:]
        for data in remaining:
            options.uninterpreted_option.add().MergeFromString(data)
        if not options.ByteSize():
            declaration.ClearField("options")


def _interpret(option: UninterpretedOption, options: Message, scope: str) -> Message | None:
    """Sets one option in an empty message and returns that, or None if it cannot."""
    names = []
    for part in option.name:
        name = _find_extension(options.DESCRIPTOR.file.pool, scope, part.name_part) if part.is_extension else None
        if (part.is_extension and name is None) or part.name_part == "uninterpreted_option":
            return None
        names.append(f"[{name}]" if part.is_extension else part.name_part)
    text = f"{' { '.join(names)}: {uninterpreted_value(option)}{' }' * (len(names) - 1)}"
    try:
        text_format.Merge(text, options, descriptor_pool=options.DESCRIPTOR.file.pool)
    except text_format.ParseError, RecursionError, TypeError, ValueError:
        return None
    _clear_source_options(options)
    return options


def _find_extension(pool: Any, scope: str, name: str) -> str | None:
    for candidate in candidates(scope, name):
        try:
            return str(pool.FindExtensionByName(candidate).full_name)
        except KeyError:
            continue
    return None


def _clear_source_options(options: Message) -> None:
    """Removes the options that `protoc` leaves out of descriptors, so that a descriptor equals its source."""
    for field, value in options.ListFields():
        if field.GetOptions().retention != FieldOptions.RETENTION_SOURCE:
            if isinstance(value, Message):
                _clear_source_options(value)
        elif field.is_extension:
            options.ClearExtension(field)
        else:
            options.ClearField(field.name)
