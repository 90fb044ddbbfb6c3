"""Loads Protobuf schemas into a descriptor pool, and compiles those that are `.proto` source.

`protoc` runs in a child process, because it writes its errors to the standard error stream and aborts on some
inputs. Its import path is a temporary directory that contains only the schema. It receives the files that the schema
may import as descriptors.
"""

from __future__ import annotations

import base64
import functools
import importlib
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from google.protobuf import descriptor_pb2, descriptor_pool, text_format
from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message import DecodeError

from rayqueue.errors import InvalidSchema

# The name of the file in the pool. The name is fixed, because each reference to a schema can name it differently.
SCHEMA_FILE_NAME = "registry-schema.proto"
COMPILE_TIMEOUT_S = 30.0
_MAX_ERROR_LENGTH = 1000
_RUN_PROTOC = "import sys; from grpc_tools import protoc; sys.exit(protoc.main(sys.argv))"
_BASE64 = re.compile(r"[A-Za-z0-9+/]+={0,2}")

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


class ProtobufFiles:
    """The files of one schema. Add each reference after its own references, and the schema last."""

    def __init__(self) -> None:
        self._pool = descriptor_pool.DescriptorPool()
        self._files: dict[str, FileDescriptorProto] = {}

    def add_reference(self, name: str, text: str) -> None:
        """Adds a file that the schema imports. A built-in file takes precedence over a reference with its name."""
        if name not in _built_in_files():
            self._add(name, self._load(text))

    def add_schema(self, text: str) -> FileDescriptor:
        """Adds the schema itself, and returns its descriptor."""
        self._add(SCHEMA_FILE_NAME, self._load(text))
        return self._pool.FindFileByName(SCHEMA_FILE_NAME)

    def _load(self, text: str) -> FileDescriptorProto:
        if is_source(text):
            return _compile(text, {**_built_in_files(), **self._files})
        try:
            return FileDescriptorProto.FromString(base64.b64decode(text))
        except (DecodeError, ValueError) as error:
            raise InvalidSchema(
                f"The Protobuf schema is neither .proto source nor a FileDescriptorProto in base64: {error}"
            ) from error

    def _add(self, name: str, file: FileDescriptorProto) -> None:
        for imported in file.dependency:
            if imported in self._files:
                continue
            if imported not in _built_in_files():
                raise InvalidSchema(f"The Protobuf schema imports {imported!r}. Add a reference with that name.")
            self._add(imported, _built_in_files()[imported])
        if file.name != name:
            file.name = name
        try:
            self._pool.AddSerializedFile(file.SerializeToString())
        except (TypeError, ValueError) as error:
            raise InvalidSchema(f"The Protobuf schema is invalid: {error}") from error
        self._files[name] = file


def is_source(text: str) -> bool:
    """Returns whether the text of a Protobuf schema is `.proto` source, and not a descriptor in base64."""
    return _BASE64.fullmatch(text.strip()) is None


@functools.cache
def _built_in_files() -> dict[str, FileDescriptorProto]:
    modules = [f"google.{package}.{name}_pb2" for package, names in _GOOGLE_FILES.items() for name in names.split()]
    files = [FileDescriptorProto.FromString(importlib.import_module(name).DESCRIPTOR.serialized_pb) for name in modules]
    files += [text_format.Parse(text, FileDescriptorProto()) for text in _CONFLUENT_FILES]
    return {file.name: file for file in files}


def _compile(source: str, importable: dict[str, FileDescriptorProto]) -> FileDescriptorProto:
    with tempfile.TemporaryDirectory(prefix="rayqueue-protoc-") as name:
        directory = Path(name)
        (directory / "source").mkdir()
        (directory / "source" / SCHEMA_FILE_NAME).write_bytes(source.encode(errors="replace"))
        imports = descriptor_pb2.FileDescriptorSet(file=importable.values())
        (directory / "imports").write_bytes(imports.SerializeToString())
        arguments = [
            f"--proto_path={directory / 'source'}",
            f"--descriptor_set_in={directory / 'imports'}",
            f"--descriptor_set_out={directory / 'compiled'}",
            SCHEMA_FILE_NAME,
        ]
        try:
            command = [sys.executable, "-P", "-c", _RUN_PROTOC, *arguments]
            result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=COMPILE_TIMEOUT_S)
        except subprocess.TimeoutExpired as error:
            raise InvalidSchema(f"The Protobuf schema did not compile within {COMPILE_TIMEOUT_S:g} s.") from error
        if result.returncode:
            output = result.stderr.decode(errors="replace").replace(f"{directory / 'source'}/", "")
            reason = " ".join(output.replace(f"{SCHEMA_FILE_NAME}:", "line ").split())[:_MAX_ERROR_LENGTH]
            raise InvalidSchema(f"The Protobuf schema is invalid: {reason or 'The compiler has crashed.'}")
        return descriptor_pb2.FileDescriptorSet.FromString((directory / "compiled").read_bytes()).file[0]
