"""Makes a process import the user's modules as they were at the deployment, whatever its node has on the disk."""

from __future__ import annotations

import linecache
import sys
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType

from rayqueue.pipelines.stages.code.user_modules import UserModule, was_written_since_start


class _DeployedLoader(SourceFileLoader):
    """Runs the deployed source. The base class still reads the data files of a package from the disk."""

    def __init__(self, name: str, file: str, source: bytes) -> None:
        super().__init__(name, file)
        self.source = source

    def get_data(self, path: str) -> bytes:
        return self.source if path == self.path else super().get_data(path)

    def get_code(self, fullname: str) -> CodeType:
        # Tracebacks take their lines from this cache. It never compares an entry without a time with the disk.
        lines = [f"{line}\n" for line in decode_source(self.source).split("\n")]
        linecache.cache[self.path] = (len(self.source), None, lines, self.path)
        return self.source_to_code(self.source, self.path)


class DeployedModules:
    """A finder for `sys.meta_path`."""

    def __init__(self, modules: Mapping[str, UserModule]) -> None:
        self._modules = modules

    def install(self) -> None:
        """Serves all later imports. Ray reuses processes, so an earlier task can have imported another version."""
        imported = [name for name in self._modules if name in sys.modules]
        # Importing a module twice can fail, for example if it registers a metric.
        if not all(_has_source(sys.modules[name], self._modules[name]) for name in imported):
            for name in imported:
                del sys.modules[name]
        sys.meta_path.insert(0, self)

    def uninstall(self) -> None:
        sys.meta_path.remove(self)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if (module := self._modules.get(name)) is None:
            return None
        _, file, directories = self._at_local_path(module, name, path)
        if file is None:
            namespace = ModuleSpec(name, None, is_package=True)
            namespace.submodule_search_locations = directories
            return namespace
        loader = _DeployedLoader(name, file, module.source)
        return spec_from_file_location(name, file, loader=loader, submodule_search_locations=directories)

    def _at_local_path(self, module: UserModule, name: str, path: Sequence[str] | None) -> UserModule:
        """Prefers the path of the node's copy, as in a `working_dir`, which has the data files and the extensions."""
        specs = (finder.find_spec(name, path) for finder in sys.meta_path if finder is not self)
        local = next(filter(None, specs), None)
        if local is None or Path(local.origin or "").name != Path(module.file or "").name:
            return module
        directories = local.submodule_search_locations
        return UserModule(module.source, local.origin, None if directories is None else list(directories))


def _has_source(imported: ModuleType, module: UserModule) -> bool:
    loader, file = getattr(imported, "__loader__", None), getattr(imported, "__file__", None)
    if isinstance(loader, _DeployedLoader):
        return loader.source == module.source
    if file is None or module.file is None:
        return file == module.file
    return Path(file).is_file() and not was_written_since_start(file) and Path(file).read_bytes() == module.source
