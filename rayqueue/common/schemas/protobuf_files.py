"""Loads Protobuf schemas into a descriptor pool, from `.proto` source or from descriptors.

As in Confluent's registry, a schema can use the types of all its references and of the built-in files without importing
them, and an import matters only if one of its types is missing.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import importlib
import re
from collections.abc import Iterator
from typing import NamedTuple

from google.protobuf import descriptor_pool, text_format
from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    MethodDescriptorProto,
)
from google.protobuf.message import DecodeError

from rayqueue.common.schemas.names import check_name_length
from rayqueue.common.schemas.protobuf_options import candidates, declarations, interpret_options, qualify
from rayqueue.common.schemas.protobuf_parser import parse_source
from rayqueue.common.schemas.protobuf_repairs import declared_name, map_entries_of_single_fields, repair, simplify
from rayqueue.common.schemas.protobuf_source import to_source
from rayqueue.errors import InvalidSchema

# The name of the file in the pool. The name is fixed, because each reference to a schema can name it differently.
SCHEMA_FILE_NAME = "registry-schema.proto"
# A name is looked up in each scope around its use. The parts of a package count as scopes.
_MAX_SCOPES = 64
# The pool compares each extension with all ranges of its message.
_MAX_EXTENSION_RANGES = 1_000
_BASE64 = re.compile(r"[A-Za-z0-9+/]+={0,2}")
_OPTION_FILES = ("google/protobuf/descriptor.proto", "confluent/meta.proto")

_GOOGLE_FILES = {
    "protobuf": "any api descriptor duration empty field_mask source_context struct timestamp type wrappers",
    "type": (
        "calendar_period color date datetime dayofweek decimal expr fraction interval latlng localized_text money "
        "month phone_number postal_address quaternion timeofday"
    ),
}
# Confluent's serializers do not register these files. They are declared here as far as their wire format goes.
_CONFLUENT_FILES = (
    """
    name: "confluent/type/decimal.proto" package: "confluent.type" syntax: "proto3"
    message_type {
      name: "Decimal"
      field { name: "value" number: 1 label: LABEL_OPTIONAL type: TYPE_BYTES }
      field { name: "precision" number: 2 label: LABEL_OPTIONAL type: TYPE_UINT32 }
      field { name: "scale" number: 3 label: LABEL_OPTIONAL type: TYPE_INT32 }
    }
    """,
    """
    name: "confluent/type/variant.proto" package: "confluent.type" syntax: "proto3"
    message_type {
      name: "Variant"
      field { name: "metadata" number: 1 label: LABEL_OPTIONAL type: TYPE_BYTES }
      field { name: "value" number: 2 label: LABEL_OPTIONAL type: TYPE_BYTES }
    }
    """,
    """
    name: "confluent/types/decimal.proto" syntax: "proto3"
    dependency: "confluent/type/decimal.proto" public_dependency: 0
    """,
    """
    name: "confluent/meta.proto" package: "confluent" syntax: "proto3" dependency: "google/protobuf/descriptor.proto"
    message_type {
      name: "Meta"
      field { name: "doc" number: 1 label: LABEL_OPTIONAL type: TYPE_STRING }
      field { name: "params" number: 2 label: LABEL_REPEATED type: TYPE_MESSAGE type_name: "ParamsEntry" }
      field { name: "tags" number: 3 label: LABEL_REPEATED type: TYPE_STRING }
      nested_type {
        name: "ParamsEntry" options { map_entry: true }
        field { name: "key" number: 1 label: LABEL_OPTIONAL type: TYPE_STRING }
        field { name: "value" number: 2 label: LABEL_OPTIONAL type: TYPE_STRING }
      }
    }
    """
    + "".join(
        f"""
        extension {{
          name: "{name}_meta" extendee: ".google.protobuf.{options}Options" number: 1088
          label: LABEL_OPTIONAL type: TYPE_MESSAGE type_name: ".confluent.Meta"
        }}
        """
        for name, options in (
            ("file", "File"),
            ("message", "Message"),
            ("field", "Field"),
            ("enum", "Enum"),
            ("enum_value", "EnumValue"),
        )
    ),
)


class _Type(NamedTuple):
    """A message or an enum, with the full name that it has in the pool."""

    file_name: str
    full_name: str
    is_enum: bool


class ProtobufSchema(NamedTuple):
    """A schema in a pool.

    Attributes:
        file: The schema after its repairs. Its custom options are uninterpreted if it was source.
        declared: The schema as it was written, with the full names of types.
        has_explicit_entries: Whether its source declares the entry of a map as a message.
    """

    file: FileDescriptor
    declared: FileDescriptorProto
    has_explicit_entries: bool

    @property
    def is_plain(self) -> bool:
        """Whether the schema has needed no repair, and has no uninterpreted option."""
        if self.declared != FileDescriptorProto.FromString(self.file.serialized_pb):
            return False
        return not any(found.options.uninterpreted_option for _, found in declarations(self.declared))


class ProtobufFiles:
    """The files of one schema. Add each reference after its own references, and the schema last."""

    def __init__(self) -> None:
        self._pool = descriptor_pool.DescriptorPool()
        self._file_names: set[str] = set()
        self._full_names: set[str] = set()
        self._types = dict(_built_in_types())

    def add_reference(self, name: str, text: str) -> None:
        """Adds a file that the schema imports. A built-in file takes precedence over a reference with its name."""
        if name not in _built_in_files():
            self._add(name, text)

    def add_schema(self, text: str) -> ProtobufSchema:
        """Adds the schema itself."""
        return self._add(SCHEMA_FILE_NAME, text)

    def print_forms(self, schema: ProtobufSchema) -> tuple[str, bytes]:
        """Returns the normalized source of the schema, and the descriptor for its readers."""
        for name in _OPTION_FILES:
            with contextlib.suppress(InvalidSchema):  # The schema defines the same names or extension numbers.
                self._add_built_in(name)
        loadable = FileDescriptorProto.FromString(schema.file.serialized_pb)
        if _OPTION_FILES[0] in self._file_names:
            interpret_options(schema.declared, self._pool)
            interpret_options(loadable, self._pool)
        return to_source(schema.file, schema.declared), loadable.SerializeToString()

    def _add(self, name: str, text: str) -> ProtobufSchema:
        try:
            declared = parse_source(text) if is_source(text) else _parse_descriptor(text)
            declared.name = name
            _check_sizes(declared)
            entry_count = _count_map_entries(declared)
            interpret_options(declared)
            file = FileDescriptorProto.FromString(declared.SerializeToString())
            repair(file, self._full_names)
            self._types.update(_types_of(file))
            self._resolve_types(declared, keeps_names=True)
            self._set_imports(file, self._resolve_types(file, keeps_names=False))
        except InvalidSchema:
            raise
        except (DecodeError, RecursionError) as error:
            raise InvalidSchema("The Protobuf schema is invalid: It is nested too deeply.") from error
        except (TypeError, ValueError) as error:  # A descriptor contains a name that is not UTF-8.
            raise InvalidSchema(f"The Protobuf schema is invalid: {error}") from error
        if map_entries_of_single_fields(file):  # protobuf 6 loads such a file, but then drops the field's values.
            simplify(file)
        try:
            self._load(file)
        except InvalidSchema:
            simplify(file)
            self._load(file)
        return ProtobufSchema(self._pool.FindFileByName(name), declared, _count_map_entries(declared) > entry_count)

    def _resolve_types(self, file: FileDescriptorProto, keeps_names: bool) -> set[str]:
        """Replaces each use of a type with its full name, and returns the files that define the types."""
        used_files = set()
        for scope, declaration in declarations(file):
            for attribute in _type_attributes(declaration):
                found = self._find_type(file, declared_name(scope), getattr(declaration, attribute))
                used_files.add(found.file_name)
                full_name = declared_name(found.full_name) if keeps_names else found.full_name
                setattr(declaration, attribute, f".{full_name}")
                if attribute == "type_name" and not declaration.HasField("type"):
                    declaration.type = declaration.TYPE_ENUM if found.is_enum else declaration.TYPE_MESSAGE
        return used_files - {file.name}

    def _find_type(self, file: FileDescriptorProto, scope: str, name: str) -> _Type:
        for candidate in candidates(scope, declared_name(name)):
            if candidate in self._types:
                return self._types[candidate]
        missing = [path for path in file.dependency if not self._can_import(path)]
        advice = f"Add a reference for the import {missing[0]!r}." if missing else "Define it, or import its file."
        raise InvalidSchema(f'The Protobuf schema is invalid: "{name}" is not defined. {advice}')

    def _can_import(self, path: str) -> bool:
        return path in self._file_names or path in _built_in_files()

    def _set_imports(self, file: FileDescriptorProto, used_files: set[str]) -> None:
        """Removes the imports that are missing or repeated, and adds those that the types need."""
        public_indexes = set(file.public_dependency)
        public = {path for index, path in enumerate(file.dependency) if index in public_indexes}
        paths = list(dict.fromkeys([*filter(self._can_import, file.dependency), *sorted(used_files)]))
        if paths != list(file.dependency):
            file.dependency[:] = paths
            file.public_dependency[:] = [index for index, path in enumerate(paths) if path in public]
            file.ClearField("weak_dependency")
        for path in paths:
            self._add_built_in(path)

    def _add_built_in(self, name: str) -> None:
        if name not in self._file_names:
            file = _built_in_files()[name]
            for imported in file.dependency:
                self._add_built_in(imported)
            self._load(file)

    def _load(self, file: FileDescriptorProto) -> None:
        try:
            self._pool.AddSerializedFile(file.SerializeToString())
        except (TypeError, ValueError) as error:
            raise InvalidSchema(f"The Protobuf schema is invalid: {error}") from error
        self._file_names.add(file.name)


def _parse_descriptor(text: str) -> FileDescriptorProto:
    try:
        return FileDescriptorProto.FromString(base64.b64decode(text))
    except (DecodeError, ValueError) as error:
        raise InvalidSchema(
            f"The Protobuf schema is neither .proto source nor a FileDescriptorProto in base64: {error}"
        ) from error


def _check_sizes(file: FileDescriptorProto) -> None:
    for scope, declaration in declarations(file):
        if check_name_length(scope).count(".") >= _MAX_SCOPES:
            raise InvalidSchema(f"The Protobuf schema has more than {_MAX_SCOPES} levels of packages and messages.")
        if isinstance(declaration, DescriptorProto) and len(declaration.extension_range) > _MAX_EXTENSION_RANGES:
            raise InvalidSchema(f"A Protobuf message has more than {_MAX_EXTENSION_RANGES} ranges of extensions.")


def _count_map_entries(file: FileDescriptorProto) -> int:
    return sum(isinstance(found, DescriptorProto) and found.options.map_entry for _, found in declarations(file))


def _type_attributes(declaration: object) -> list[str]:
    """Returns the attributes of a declaration that name a type."""
    if isinstance(declaration, FieldDescriptorProto):
        return [attribute for attribute in ("type_name", "extendee") if getattr(declaration, attribute)]
    return ["input_type", "output_type"] if isinstance(declaration, MethodDescriptorProto) else []


def _types_of(file: FileDescriptorProto) -> Iterator[tuple[str, _Type]]:
    """Yields the messages and enums of a repaired file, each with the full name that the schema has declared."""
    for scope, declaration in declarations(file):
        if isinstance(declaration, DescriptorProto | EnumDescriptorProto):
            full_name = qualify(scope, declaration.name)
            yield declared_name(full_name), _Type(file.name, full_name, isinstance(declaration, EnumDescriptorProto))


def is_source(text: str) -> bool:
    """Returns whether the text of a Protobuf schema is `.proto` source, and not a descriptor in base64."""
    return _BASE64.fullmatch(text.strip()) is None


# They are imported with this module, so that a fault of the installation cannot make a schema look invalid.
_GOOGLE_MODULES = [
    importlib.import_module(f"google.{package}.{name}_pb2")
    for package, names in _GOOGLE_FILES.items()
    for name in names.split()
]


@functools.cache
def _built_in_files() -> dict[str, FileDescriptorProto]:
    files = [FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb) for module in _GOOGLE_MODULES]
    files += [text_format.Parse(text, FileDescriptorProto()) for text in _CONFLUENT_FILES]
    return {file.name: file for file in files}


@functools.cache
def _built_in_types() -> dict[str, _Type]:
    return {name: found for file in _built_in_files().values() for name, found in _types_of(file)}
