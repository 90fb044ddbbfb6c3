"""Passes a stage's `StageSpec` to its supervisor in a form that outlives the process that deploys it.

Ray restarts an actor with its original arguments. It moves a large argument, such as a model, to its object store,
where the argument ends with its owner. A large spec therefore goes to Ray's key-value store, where Ray Serve also keeps
its deployments. The supervisor's argument then has a small object that any release unpickles as the spec's fields.
"""

from __future__ import annotations

import io
import pickle
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

from ray import cloudpickle

from rayqueue.common.ray import environments, private
from rayqueue.common.util.error_text import summary
from rayqueue.errors import ConfigError
from rayqueue.pipelines.stages.code.digest import digest_of
from rayqueue.pipelines.stages.messages import fields_of
from rayqueue.pipelines.stages.pickled_code import ReferencePickler, load_modules, pack
from rayqueue.pipelines.stages.spec import StageSpec

MAX_INLINE_BYTES = 64 << 10  # Ray's limit for an argument is 100 KiB.
_ARGUMENT_FIELDS = ("fn_args", "fn_kwargs", "fn_constructor_args", "fn_constructor_kwargs")


@dataclass(frozen=True)
class Digests:
    """What a supervisor needs to recognize the repetition of its deployment.

    Attributes:
        label: The argument `version`.
        function: The digest of the function with its closure, but without the ids of Ray's references.
        modules: The digest of each of the user's modules, by its name.
        whole: The digest of the code, the arguments, the settings and the input schema.
    """

    label: str
    function: str
    modules: dict[str, str]
    whole: str

    def has_same_code(self, other: Digests) -> bool:
        """Returns whether the code is equal. Other arguments can need other modules, which does not count."""
        shared = self.modules.keys() & other.modules.keys()
        return self.function == other.function and all(self.modules[name] == other.modules[name] for name in shared)


class _Call:
    """Is unpickled as the result of a function."""

    def __init__(self, function: Callable[[Any], Any], argument: Any) -> None:
        self._function = function
        self._argument = argument

    def __reduce__(self) -> tuple[Any, ...]:
        return self._function, (self._argument,)


def freeze(spec: StageSpec) -> StageSpec:
    """Packs the code of a spec, and adds its digests if it has a name or a label. It starts no task.

    Raises:
        ConfigError: The spec cannot be pickled, or the user's modules cannot be sent.
    """
    if spec.pickled_code:
        return spec
    with _explaining_pickle_errors():
        packed = pack(spec)
        if not spec.name and not spec.version:
            return packed
        modules = {name: digest_of(one.source) for name, one in load_modules(packed.pickled_modules).items()}
        references: list[object] = []
        function = digest_of(spec.fn, references)
        version = digest_of([function, references, modules, [getattr(spec, name) for name in _ARGUMENT_FIELDS]])
        digests = Digests(spec.version, function, modules, digest_of([version, _settings_of(spec)]))
    return replace(packed, code_version=version, digests=fields_of(digests))


def _settings_of(spec: StageSpec) -> dict[str, Any]:
    """Returns all other fields that the caller or the input topic determines, whatever the order of the settings."""
    ignored = ("fn", *_ARGUMENT_FIELDS, "deployment_id", "group_id")
    fields = {name: value for name, value in fields_of(spec).items() if name not in ignored}
    return {name: sorted(value.items()) if isinstance(value, Mapping) else value for name, value in fields.items()}


@contextmanager
def _explaining_pickle_errors() -> Iterator[None]:
    try:
        yield
    except ConfigError:
        raise
    except Exception as error:
        raise ConfigError(
            "The function or its arguments cannot be pickled, so Ray cannot send them to the workers: "
            f"{summary(error)}. Pass a class, and create connections, locks and models in its constructor."
        ) from error


def make_portable(spec: StageSpec) -> tuple[StageSpec, int]:
    """Freezes a spec, and checks that a process of Ray can load it. Returns it with its size in bytes.

    Raises:
        ConfigError: The spec cannot be pickled or loaded, or its runtime environment cannot be installed.
    """
    spec = freeze(spec)
    file = io.BytesIO()
    with _explaining_pickle_errors():
        ReferencePickler(file).dump(fields_of(spec))  # type: ignore[no-untyped-call]
    options = spec.actor_options
    _load_in_task(file.getvalue(), options.get("runtime_env"), has_gpus=bool(options.get("num_gpus")))
    return spec, file.tell()


def _load_in_task(pickled_fields: bytes, runtime_env: Any, has_gpus: bool) -> None:
    """Unpickles a packed spec as a worker does.

    The task has no GPU. If the workers have one, the task therefore loads PyTorch's tensors into main memory.
    """

    # It is pickled by value, so it can report that the node lacks rayqueue.
    def load(data: bytes) -> str:
        class Unpickler(pickle.Unpickler):
            def persistent_load(self, _: object) -> str:
                return "<a reference of Ray>"

            def find_class(self, module: str, name: str) -> Any:
                if has_gpus and (module, name) == ("torch.storage", "_load_from_bytes"):
                    import torch

                    return lambda saved: torch.load(io.BytesIO(saved), map_location="cpu", weights_only=False)
                return super().find_class(module, name)

        try:
            from rayqueue.pipelines.stages import pickled_code
            from rayqueue.pipelines.stages.code import import_hook

            fields = Unpickler(io.BytesIO(data)).load()
            modules = import_hook.DeployedModules(pickled_code.load_modules(fields["pickled_modules"]))
            modules.install()
            try:
                Unpickler(io.BytesIO(fields["pickled_code"])).load()
            finally:
                modules.uninstall()  # Ray uses the process for further tasks.
        except (ImportError, AttributeError) as error:
            return (
                f"{traceback.format_exception_only(error)[-1].strip()}. Install the missing code on all nodes with "
                "'pip install' or 'uv add', or send it with runtime_env, for example in its py_modules."
            )
        except Exception as error:  # For example, the topic of a view does not exist.
            return traceback.format_exception_only(error)[-1].strip()
        return ""

    if problem := environments.run_task(load, pickled_fields, runtime_env=runtime_env):
        raise ConfigError(f"Ray's workers cannot load the function or its arguments: {problem}")


def as_argument(spec: StageSpec, size: int) -> object:
    """Returns what the supervisor receives as the fields of its spec. `make_portable` returns both arguments."""
    fields = fields_of(spec)
    if size <= MAX_INLINE_BYTES:
        return fields
    key = _key(spec.deployment_id)
    read_value = private.store_value(key, cloudpickle.dumps(fields))
    return fields if read_value is None else _Call(pickle.loads, _Call(read_value, key))


def forget(deployment_id: str) -> None:
    """Deletes the spec of a deployment whose supervisor will not start again."""
    private.delete_value(_key(deployment_id))


def _key(deployment_id: str) -> bytes:
    return f"rayqueue-stage:{deployment_id}".encode()
