"""Turns the function of a stage and its arguments into bytes, which the supervisor passes on without unpickling them.

Unpickling can take much time and memory, and it can fail. For example, a `TableView` loads its whole topic.
"""

from __future__ import annotations

import io
import pickle
import zlib
from dataclasses import replace
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

import ray
from ray import cloudpickle

from rayqueue.common.protocol.api import MAX_NAME_CHARACTERS
from rayqueue.pipelines.stages.code.bytecode import imported_names
from rayqueue.pipelines.stages.code.import_hook import DeployedModules
from rayqueue.pipelines.stages.code.user_modules import UserModule, collect
from rayqueue.pipelines.stages.spec import StageSpec

# The fields that only a worker needs, with the values that they have while they are in `pickled_code`.
_CODE_FIELDS: dict[str, Any] = {
    "fn": None,
    "fn_args": (),
    "fn_kwargs": {},
    "fn_constructor_args": (),
    "fn_constructor_kwargs": {},
    "retry_exceptions": (),
}
# These fields can contain functions and classes, such as a deserializer. The supervisor gets only their other values.
_SETTINGS_FIELDS = ("consumer_settings", "producer_settings")


class ReferencePickler(cloudpickle.CloudPickler):
    """Replaces each of Ray's references by its position in `references`.

    Ray cannot count a reference inside bytes, so it would keep the object for the life of the process.
    """

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)  # type: ignore[no-untyped-call]
        self.references: list[object] = []

    def persistent_id(self, value: object) -> int | str | None:
        if not isinstance(value, ray.ObjectRef | ray.actor.ActorHandle):
            return None
        self.references.append(value)
        return len(self.references) - 1


class _CodePickler(ReferencePickler):
    """Also notes the modules that a worker imports when it loads the pickle, or when it runs the functions in it."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.module_names: set[str] = set()

    def reducer_override(self, value: Any) -> Any:
        reduced = super().reducer_override(value)  # type: ignore[no-untyped-call]
        if isinstance(value, ModuleType):
            self.module_names.add(value.__name__)
        elif reduced is not NotImplemented:  # It is pickled by value.
            if isinstance(value, FunctionType):
                self.module_names |= imported_names(value.__code__, value.__globals__.get("__package__"))
        # Other objects than functions and classes can also be pickled by name, as with `functools.cache`.
        elif "<locals>" not in type(value).__qualname__ and isinstance(name := getattr(value, "__module__", None), str):
            self.module_names.add(name)
        return reduced


class _ReferenceUnpickler(pickle.Unpickler):
    def __init__(self, spec: StageSpec) -> None:
        super().__init__(io.BytesIO(spec.pickled_code))
        self._references = spec.code_references

    def persistent_load(self, position: int) -> object:
        return self._references[position]


def pack(spec: StageSpec) -> StageSpec:
    """Returns the spec with its code in `pickled_code`. It raises the errors of pickling and of `collect`."""
    code = {name: getattr(spec, name) for name in _CODE_FIELDS}
    emptied = dict(_CODE_FIELDS)
    for name in _SETTINGS_FIELDS:
        code[name] = getattr(spec, name)
        emptied[name] = {setting: value for setting, value in code[name].items() if not callable(value)}
    file = io.BytesIO()
    pickler = _CodePickler(file)
    pickler.dump(code)  # type: ignore[no-untyped-call]
    modules = {name: tuple(module) for name, module in collect(pickler.module_names).items()}
    return replace(
        spec,
        **emptied,
        pickled_code=file.getvalue(),
        pickled_modules=zlib.compress(pickle.dumps(modules)),
        code_references=tuple(pickler.references),
        function_name=function_name(spec),
    )


def unpack(spec: StageSpec) -> StageSpec:
    """Reverses `pack`. From then on, the process imports the user's modules from the spec."""
    if not spec.pickled_code:
        return spec
    DeployedModules(load_modules(spec.pickled_modules)).install()
    code = _ReferenceUnpickler(spec).load()
    return replace(spec, **code, pickled_code=b"", pickled_modules=b"", code_references=())


def load_modules(pickled_modules: bytes) -> dict[str, UserModule]:
    """Returns the modules of a packed spec by their names, without importing them."""
    return {name: UserModule(*fields) for name, fields in pickle.loads(zlib.decompress(pickled_modules)).items()}


def function_name(spec: StageSpec) -> str:
    """Returns the name of the function or the class, whether or not the spec is packed."""
    function = spec.fn.func if isinstance(spec.fn, partial) else spec.fn
    return spec.function_name or str(getattr(function, "__name__", type(function).__name__))[:MAX_NAME_CHARACTERS]
