"""The format `pickle`. It differs from cloudpickle in four ways.

* A class of the main script is stored by value, but a reader that has a class of that name uses its own.
* An `ObjectRef` is stored as the value of its object.
* A slice of an Arrow array or of a tensor is stored without the rest of its buffer.
* A function from another version of Python raises an error when it is called.

Ray contains a copy of cloudpickle. An item that was pickled by value names the copy that has pickled it, so `unpickle`
translates these names to the copy that this process uses.
"""

# Decision: If a reader fails to load a well-formed pickle, the item has failed one delivery. Only other bytes are
#   rejected.
# Reason: A worker with old code can lack a module, a class, a member of an enum or a field of a named tuple. Each of
#   these raises another exception, so the type of the exception does not show whether another worker would succeed.
# Cost: A pickle that no worker can load takes `max_deliveries` calls to become a dead letter.

from __future__ import annotations

import io
import operator
import pickle
import pickletools
import sys
import types
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial, reduce
from typing import Any

import pyarrow as pa

from rayqueue.client.queue.bytecode import make_code
from rayqueue.client.queue.item_size import ItemOutput
from rayqueue.client.queue.optional_ray import (
    Pickler,
    ReferencedObjects,
    cloudpickle,
    is_object_ref,
    is_ray_worker,
    new_object_ref,
    require_package_of,
)
from rayqueue.client.stored_paths import StoredUnpickler
from rayqueue.common.protocol.dead_letters import error_text
from rayqueue.common.util.private_pickling import BUILTIN_TYPE, MAKE_CLASS, MAKE_ENUM, SET_CLASS_STATE, ClassesByValue
from rayqueue.errors import MissingDependency, RecordTooLarge, SerializationError

_CLOUDPICKLE_COPIES = ("ray.cloudpickle", "cloudpickle")
# A child of `multiprocessing` can import the main script under the second name.
_MAIN_MODULES = ("__main__", "__mp_main__")
# A copy of an array with one of the first types still has all buffers of the original.
_TYPES_WITHOUT_VIEWS = {pa.string_view().id: pa.large_string(), pa.binary_view().id: pa.large_binary()}

_classes = ClassesByValue(cloudpickle)
# The classes that this process has built from items. Reading an item changes no other class.
_received_classes: weakref.WeakSet[type] = weakref.WeakSet()


class IncompatibleItem(Exception):
    """This process cannot load a well-formed pickle, but a process with other code may. The text names the cause."""


# Writing


def pickle_item(item: Any, objects: ReferencedObjects) -> bytes:
    """Returns the pickle of an item. It is invalid if the call adds a reference to `objects.missing`."""
    output = ItemOutput()
    try:
        _Pickler(output, objects).dump(item)
    except RecordTooLarge:
        raise
    except Exception as error:
        raise SerializationError(f"Failed to pickle an item of type {type(item).__name__}: {error}") from error
    return output.getvalue()


class _Pickler(Pickler):  # type: ignore[misc]
    def __init__(self, output: io.BytesIO, objects: ReferencedObjects) -> None:
        super().__init__(output, protocol=pickle.HIGHEST_PROTOCOL)
        self._objects = objects
        self._references: dict[Any, Any] = {}

    def reducer_override(self, item: Any) -> Any:
        if is_object_ref(item):
            # Pickle finds a repeated object by its identity, but two instances can be the same reference.
            if (first := self._references.setdefault(item, item)) is not item:
                return operator.getitem, ((first,), 0)
            return new_object_ref, (self._objects.value_of(item),)
        if isinstance(item, pa.Table):  # `ray.init` registers a reducer that keeps the whole buffers of some types.
            return item.__reduce__()
        if isinstance(item, pa.Array):  # Tables, record batches and chunked arrays are pickled as their arrays.
            return _copy_array(item).__reduce__()
        if _is_slice_of_tensor(item):
            copy = item.detach().clone().requires_grad_(item.requires_grad)
            vars(copy).update(vars(item))
            return copy.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
        if cloudpickle is None:  # Only cloudpickle has this method. `NotImplemented` selects the usual pickling.
            return NotImplemented
        reduced = super().reducer_override(item)
        if (namespace := _classes.namespace_in(reduced)) is not None:
            namespace["__qualname__"] = item.__qualname__  # cloudpickle stores `Job.Options` as `Options`.
        return reduced


def _copy_array(array: pa.Array) -> pa.Array:
    if (plain_type := _TYPES_WITHOUT_VIEWS.get(array.type.id)) is not None:
        return array.cast(plain_type).cast(array.type)
    return pa.concat_arrays([array])


def _is_slice_of_tensor(item: Any) -> bool:
    torch: Any = sys.modules.get("torch")
    if type(item) is not getattr(torch, "Tensor", None):  # A `Parameter` is pickled as a plain tensor.
        return False
    is_dense = item.layout == torch.strided and not item.is_nested
    return is_dense and item.untyped_storage().nbytes() > item.nbytes


# Reading


def unpickle(data: bytes | None) -> Any:
    """Returns the item in a pickle.

    Raises:
        MissingDependency: The item needs a package of a full installation, or a connection to Ray.
        IncompatibleItem: The item needs other code than this process has.
        ValueError: The data is not a pickle.
    """
    try:
        return _Unpickler(io.BytesIO(data or b"")).load()
    except MissingDependency:
        raise
    except Exception as error:
        require_package_of(error)
        deque(pickletools.genops(data or b""), maxlen=0)  # This checks the syntax, and runs no code of the item.
        raise IncompatibleItem(error_text(error)) from error


class _Unpickler(StoredUnpickler):
    """Replaces the two steps in which cloudpickle creates an empty class and then sets its attributes."""

    def find_class(self, module: str, name: str) -> Any:
        copy = next((copy for copy in _CLOUDPICKLE_COPIES if f"{module}.".startswith(f"{copy}.")), None)
        if copy is None:
            return super().find_class(module, name)
        if cloudpickle is None:
            raise ModuleNotFoundError("No module named 'cloudpickle'", name="cloudpickle")
        if name == BUILTIN_TYPE:
            return _builtin_type
        if name in _CLASS_STEPS:
            return _CLASS_STEPS[name]
        return super().find_class(cloudpickle.__package__ + module.removeprefix(copy), name)


def _builtin_type(name: str) -> Any:
    return make_code if name == "CodeType" else getattr(types, name)


def _make_class(metaclass: type, name: str, bases: Any, namespace: dict[str, Any], class_id: str, extra: Any) -> type:
    create = partial(_classes.create_class, metaclass, name, bases, namespace, extra)
    # An item that plain cloudpickle has written has no qualified name.
    return _resolve_class(namespace.get("__module__"), namespace.get("__qualname__", name), class_id, create)


def _make_enum(bases: Any, name: str, qualname: str, members: Any, module: str, class_id: str, extra: Any) -> type:
    create = partial(_classes.create_enum, bases, name, qualname, members, module, extra)
    return _resolve_class(module, qualname, class_id, create)


def _resolve_class(module: str | None, qualname: str, class_id: str, create: Callable[[], type]) -> type:
    """Returns the main script's class of that name, or else the class with cloudpickle's id, or else a new one."""
    known = _classes.find(class_id)
    # A nested class loses its qualified name on the way to a Ray worker, which can be the writer.
    if known is not None:
        qualname = known.__qualname__
    if module in _MAIN_MODULES and (own := _class_of_main_script(qualname)) is not None:
        return own
    if known is not None:
        return known
    created = create()
    _received_classes.add(created)  # This precedes the next line, after which another thread can find the class.
    return _classes.add(class_id, created)


def _class_of_main_script(qualname: str) -> type | None:
    candidates: list[Any]
    if is_ray_worker():  # The classes of its driver's script have arrived with tasks, and belong to no module.
        candidates = [one for one in _classes.all() if one not in _received_classes]
    else:
        script: Any = sys.modules["__main__"]
        candidates = [reduce(lambda scope, name: getattr(scope, name, None), qualname.split("."), script)]
    classes = [one for one in candidates if isinstance(one, type) and one.__module__ in _MAIN_MODULES]
    matches = [one for one in classes if one.__qualname__ == qualname and "<locals>" not in qualname]
    return matches[0] if len(matches) == 1 else None


def _set_class_state(kind: type, state: Any) -> None:
    if kind in _received_classes:
        _classes.set_state(kind, state)


_CLASS_STEPS: dict[str, Callable[..., Any]] = {
    MAKE_CLASS: _make_class,
    MAKE_ENUM: _make_enum,
    SET_CLASS_STATE: _set_class_state,
}
