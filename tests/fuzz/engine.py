"""The process in which libFuzzer calls the targets. `tests.fuzz` starts it with AddressSanitizer preloaded.

The arguments are the path of the instrumented extension, the directory for the seeds, the names of the targets or
"all", and libFuzzer's arguments.
"""

from __future__ import annotations

import importlib
import importlib.machinery
import importlib.util
import inspect
import sys
from pathlib import Path
from types import ModuleType

import atheris


class InstrumentedExtensionFinder:
    """Makes the import system load the instrumented extension instead of the installed one."""

    def __init__(self, path: str) -> None:
        self._path = path

    def find_spec(self, name: str, *_: object) -> importlib.machinery.ModuleSpec | None:
        is_extension = name == "rayqueue.common.format.codec._compiled"
        return importlib.util.spec_from_file_location(name, self._path) if is_extension else None


def instrument(module: ModuleType) -> None:
    """Makes the functions and the methods that a Python module defines report their coverage to libFuzzer.

    `atheris.instrument_imports` would instrument the whole package, which would slow down all targets.
    """
    classes = [value for _, value in inspect.getmembers(module, inspect.isclass)]
    for owner in (module, *classes):
        for _, function in inspect.getmembers(owner, inspect.isfunction):
            if function.__module__ == module.__name__:
                atheris.instrument_func(function)


def main() -> None:
    program, extension, seed_directory, wanted, *arguments = sys.argv
    sys.meta_path.insert(0, InstrumentedExtensionFinder(extension))
    targets = importlib.import_module("tests.fuzz.targets")
    # libFuzzer keeps only inputs that reach instrumented code, and `fuzz_compressed_file` never calls the extension.
    instrument(importlib.import_module("rayqueue.common.format.log.seekable"))
    if wanted != "all":
        targets.select(wanted.split(","))
    if wanted == "all" or "fuzz_produce_requests" in wanted:
        targets.twin_servers()  # libFuzzer would avoid the input during which they start, because it seems slow.
    for number, seed in enumerate(targets.seeds()):
        Path(seed_directory, f"seed-{number}").write_bytes(seed)
    atheris.Setup([program, *arguments], targets.run_input)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
