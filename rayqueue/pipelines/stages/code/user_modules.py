"""Collects the source of the user's modules that a deployment needs, so that all of its workers run the same code.

A module is the user's if it is a `.py` file that belongs neither to the standard library, nor to an installed package,
nor to Ray or rayqueue. An editable installation leaves the files in the user's project, so they count.
"""

# Decision: The source of the user's modules travels with a deployment.
# Reason: A supervisor starts workers for months, also for a rollback. The files on their nodes change in that time.
# Cost: A deployment from a process that has imported an older form of a file is rejected, because it is ambiguous.

from __future__ import annotations

import inspect
import pkgutil
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from functools import cache, lru_cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from rayqueue.common.ray import private
from rayqueue.errors import ConfigError
from rayqueue.pipelines.stages.code.bytecode import imported_names, nested_code
from rayqueue.pipelines.stages.code.digest import digest_of

MAX_SOURCE_BYTES = 16 << 20
# cloudpickle sends the functions of the script by value.
_EXCLUDED_PACKAGES = ("__main__", "ray", "rayqueue")
_SITE_DIRECTORIES = frozenset({"site-packages", "dist-packages"})


class UserModule(NamedTuple):
    """A module as it is at the time of the deployment.

    Attributes:
        source: The content of its file.
        file: The path of that file, or None for a namespace package.
        directories: The `__path__` of a package, or None.
    """

    source: bytes
    file: str | None
    directories: list[str] | None


def collect(names: Iterable[str]) -> dict[str, UserModule]:
    """Returns the user's modules among some names, with their packages and all that they import. It imports nothing.

    Raises:
        ConfigError: The source exceeds `MAX_SOURCE_BYTES`, or this process runs an older form of a module.
    """
    find = cache(lambda name: _find(name, find(name.rpartition(".")[0]) if "." in name else None))
    modules: dict[str, UserModule] = {}
    size = 0
    pending = list(names)
    while pending:
        name = pending.pop()
        if name.endswith("."):
            if package := find(name[:-1]):
                members = pkgutil.iter_modules(package.directories or [], name)
                pending += [name[:-1], *(member.name + "." * member.ispkg for member in members)]
        elif name not in modules:
            if "." in name:
                pending.append(name.rpartition(".")[0])
            if module := find(name):
                modules[name] = module
                size += len(module.source)
                _check_size(size, modules)
                _check_not_edited(name, module)
                pending += _imports(module.source, name if module.directories else name.rpartition(".")[0])
    # A namespace package can also consist of installed packages only.
    with_files = [name for name, module in modules.items() if module.file]
    is_needed = {name: any(f"{other}.".startswith(f"{name}.") for other in with_files) for name in modules}
    return {name: modules[name] for name in sorted(modules) if is_needed[name]}


def was_written_since_start(file: str) -> bool:
    """Returns whether a file can have changed since this process imported it."""
    # Linux gives the start of a process relative to a boot time in whole seconds.
    return Path(file).stat().st_ctime >= private.process_start_s() - 1


def _find(name: str, package: UserModule | None) -> UserModule | None:
    spec = _find_spec(name, package)
    if spec is None:
        return None
    directories = None if spec.submodule_search_locations is None else list(spec.submodule_search_locations)
    if spec.origin is None:
        return UserModule(b"", None, directories) if directories else None
    file = Path(spec.origin)
    if file.suffix != ".py" or not file.is_file() or _is_installed(file, name.count(".") + (directories is not None)):
        return None
    return UserModule(file.read_bytes(), str(file.absolute()), directories)


def _find_spec(name: str, package: UserModule | None) -> ModuleSpec | None:
    package_name, _, last_part = name.rpartition(".")
    if name in _EXCLUDED_PACKAGES or not last_part.isidentifier():
        return None
    if package_name and (package is None or package.directories is None):
        return None
    if name in sys.modules:
        spec = getattr(sys.modules[name], "__spec__", None)
        return spec if spec is not None and spec.name == name else None  # Otherwise the name is an alias.
    # With the full name, `find_spec` would import the package.
    return find_spec(name) if package is None else PathFinder.find_spec(last_part, package.directories)


def _is_installed(file: Path, depth: int) -> bool:
    """`depth` is the number of packages around the file."""
    if not _SITE_DIRECTORIES.isdisjoint(file.parts) or file.is_relative_to(sysconfig.get_path("stdlib")):
        return True
    # `pip install --target` can use any directory. Ray installs the wheels in `py_modules` in that way.
    entry = "/".join(file.parts[-depth - 1 :])
    records = Path(*file.parts[: -depth - 1]).glob("*.dist-info/RECORD")
    return any(f"\n{entry},".encode() in b"\n" + record.read_bytes() for record in records)


def _compile(source: bytes) -> CodeType | None:
    try:
        return compile(source, "<module>", "exec", dont_inherit=True)
    except SyntaxError:  # A worker reports it if it imports the module.
        return None


@lru_cache(maxsize=1024)
def _imports(source: bytes, package: str) -> frozenset[str]:
    code = _compile(source)
    return frozenset(imported_names(code, package) if code else ())


def _check_size(size: int, modules: dict[str, UserModule]) -> None:
    if size > MAX_SOURCE_BYTES:
        largest = max(modules, key=lambda name: len(modules[name].source))
        raise ConfigError(
            f"The modules that the function imports have more than {MAX_SOURCE_BYTES >> 20} MiB of source, so they "
            f"cannot be sent to the workers. The largest is {largest!r}. Install the large packages here and on all "
            "nodes with 'pip install', without --editable."
        )


def _check_not_edited(name: str, module: UserModule) -> None:
    """Compares the functions of an imported module with its file. Any code can have assigned its variables."""
    imported = sys.modules.get(name)
    # Another loader, such as that of pytest, can rewrite the code.
    if imported is None or type(getattr(imported, "__loader__", None)) is not SourceFileLoader:
        return
    if module.file is None or not was_written_since_start(module.file):
        return
    code = _compile(module.source)
    if code is None or _has_other_functions(imported, code):
        raise ConfigError(
            f"The module {name!r} in this process differs from its file {module.file}, which the workers would run. "
            f"Run the script again, or call importlib.reload(sys.modules[{name!r}]) and import from it again."
        )


def _has_other_functions(imported: ModuleType, code: CodeType) -> bool:
    in_file: dict[str, set[str]] = {}
    for part in nested_code(code):
        in_file.setdefault(part.co_qualname, set()).add(digest_of(part))
    loaded = [one for one in _functions(vars(imported), "") if one.co_filename == imported.__file__]
    # A reload keeps the functions that the file has lost.
    return any(one.co_qualname in in_file and digest_of(one) not in in_file[one.co_qualname] for one in loaded)


def _functions(attributes: Any, prefix: str) -> Iterator[CodeType]:
    """Yields the code of the functions and the methods that a module or a class defines."""
    for name, value in list(attributes.items()):
        if issubclass(type(value), type):
            if value.__qualname__ == f"{prefix}{name}":
                yield from _functions(vars(value), f"{value.__qualname__}.")
        elif type(value) in (FunctionType, staticmethod, classmethod):
            function = inspect.unwrap(value)
            if isinstance(function, FunctionType) and function.__code__.co_qualname == f"{prefix}{name}":
                yield function.__code__
