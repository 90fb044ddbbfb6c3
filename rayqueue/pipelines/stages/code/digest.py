"""Computes a digest of Python objects that is the same in each run of a script. The pickle itself is not."""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from types import CellType, CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, TypeVar

import ray
from ray import cloudpickle

from rayqueue.pipelines.stages.code.bytecode import without_positions

# These attributes of a class, or globals of a function or a module, give its position or are filled by its first use.
# Pydantic derives its three from the fields and the validators, and puts memory addresses into them.
_INCIDENTAL_NAMES = frozenset(
    {
        *("__file__", "__cached__", "__path__", "__spec__", "__loader__", "__firstlineno__"),
        *("__slotnames__", "__annotations_cache__", "__warningregistry__", "__pydantic_setattr_handlers__"),
        *("__pydantic_core_schema__", "__pydantic_validator__", "__pydantic_serializer__"),
    }
)


def digest_of(value: object, references: list[object] | None = None) -> str:
    """Returns the SHA-256 of everything that cloudpickle would send. It raises the errors of pickling.

    Args:
        value: Any object.
        references: Receives the references to Ray's objects and actors, whose ids the digest then leaves out.
    """
    return _digest(value, references, reads_sets=True)


def _digest(value: object, references: list[object] | None, reads_sets: bool) -> str:
    digest = hashlib.sha256()
    _CanonicalPickler(digest.update, references, reads_sets).dump(value)  # type: ignore[no-untyped-call]
    return digest.hexdigest()


def _sort_key(member: object) -> str:
    """Orders the members of a set. It skips the objects in further sets, which can lead back to the first one."""
    return repr(member) if _is_scalar(member) else _digest(member, None, reads_sets=False)


def _is_scalar(value: object) -> bool:
    return type(value) in (str, bytes, int, float)


def _essential(attributes: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in attributes.items() if name not in _INCIDENTAL_NAMES}


def _class_namespace_in(cell: CellType) -> dict[str, Any] | None:
    """The function that evaluates the annotations of a class has the class's attributes in its closure."""
    with suppress(ValueError):  # The cell is empty.
        if type(content := cell.cell_contents) is dict and "__firstlineno__" in content:
            return content
    return None


def _reduce_tensor_storage(storage: Any, dtype: Any) -> tuple[Any, ...]:
    """PyTorch's pickle contains the address of the memory."""
    torch = sys.modules["torch"]
    content = torch.empty(0, dtype=torch.uint8).set_(storage.cpu()).numpy()
    return type(storage), (str(dtype), str(storage.device), hashlib.sha256(content).digest())


class _CanonicalPickler(cloudpickle.CloudPickler):
    """Writes a pickle that serves only as the input of a hash, and cannot be loaded."""

    def __init__(self, write: Callable[[bytes], None], references: list[object] | None, reads_sets: bool) -> None:
        super().__init__(SimpleNamespace(write=write))  # type: ignore[no-untyped-call]
        self._references = references
        self._reads_sets = reads_sets
        # It keeps each set alive, so that no other object gets its id.
        self._sorted_sets: dict[int, tuple[object, list[Any]]] = {}
        # Pydantic refers to a class by its name and its address, as in "__main__.Options:94762125968832".
        self._class_names: dict[str, str] = {}

    def persistent_id(self, value: Any) -> object:
        # Pickle abbreviates an object that it has already written, but equal constants are one object only by chance.
        if type(value) is str:
            return b"str:" + self._class_names.get(value, value).encode(errors="surrogatepass")
        if type(value) is bytes:
            return b"bytes:" + hashlib.sha256(value).digest()
        if type(value) is tuple:
            return ["tuple", *value]
        if type(value) is CodeType:
            return ["code", *without_positions(value)]
        if isinstance(value, set | frozenset):
            return self._sorted(value)
        if isinstance(value, ray.ObjectRef | ray.actor.ActorHandle):
            if self._references is None:
                return ["reference", repr(value)]
            self._references.append(value)
            return ["reference"]
        return None

    def _sorted(self, members: set[Any] | frozenset[Any]) -> list[Any]:
        """Each process orders a set differently."""
        if type(members) is frozenset or id(members) not in self._sorted_sets:
            read = members if self._reads_sets else filter(_is_scalar, members)
            form = ["set", type(members), getattr(members, "__dict__", None), *sorted(read, key=_sort_key)]
            self._sorted_sets[id(members)] = members, form
        return self._sorted_sets[id(members)][1]

    def reducer_override(self, value: Any) -> Any:
        """Describes what cloudpickle sends by value, without the random ids that it gives to classes."""
        if isinstance(value, TypeVar):
            return TypeVar, (value.__name__,), (value.__bound__, value.__constraints__)
        if isinstance(value, ModuleType):
            name_and_attributes: Any = self.dispatch_table[ModuleType](value)[1]
            attributes = name_and_attributes[1:]  # Only a module that is sent by value has them.
            return ModuleType, (value.__name__,), [_essential(one) for one in attributes]
        if isinstance(value, CellType) and (namespace := _class_namespace_in(value)):
            return CellType, (), _essential(namespace)
        if (type(value).__module__, type(value).__name__) == ("torch.storage", "TypedStorage"):
            return _reduce_tensor_storage(value._untyped_storage, value.dtype)  # `untyped()` prints a warning.
        reduced = super().reducer_override(value)  # type: ignore[no-untyped-call]
        if reduced is NotImplemented or len(reduced) == 2:  # It is sent by its name.
            return reduced
        _, arguments, (attributes, slots), *_ = reduced
        if isinstance(value, FunctionType):
            # The list of submodules depends on what else the process has imported.
            slots = {**slots, "__globals__": _essential(slots["__globals__"]), "_cloudpickle_submodules": None}
            return FunctionType, (value.__code__,), (attributes, slots)
        name = f"{value.__module__}.{value.__qualname__}"
        self._class_names[f"{name}:{id(value)}"] = name
        *definition, _random_id, _ = arguments
        if (value.__doc__ or "").startswith(f"{value.__name__}(") and is_dataclass(value):
            attributes = {**attributes, "__doc__": None}  # The generated text has the addresses of the defaults.
        return type, tuple(definition), _essential(attributes)
