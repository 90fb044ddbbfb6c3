"""Fuzzes the extension under AddressSanitizer and UndefinedBehaviorSanitizer, and compares it with its plain twins.

The exit status is not 0 if there is a finding. Its input is then saved in the working directory of the fuzzer.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CODEC = ROOT / "rayqueue/common/format/codec"
# The two checks that are disabled need type information which the interpreter lacks.
SANITIZERS = ["-fsanitize=address,undefined,fuzzer-no-link", "-fno-sanitize=function,vptr", "-fno-sanitize-recover=all"]


def build_extension(directory: Path) -> Path:
    """Compiles the instrumented extension unless it is newer than its sources, and returns its path."""
    source, extension = directory / "_compiled.cpp", directory / "_compiled.so"
    sources = [Path(__file__), *(path for suffix in ("pyx", "pxi", "h") for path in CODEC.glob(f"*.{suffix}"))]
    if extension.exists() and all(path.stat().st_mtime < extension.stat().st_mtime for path in sources):
        return extension
    print("Compiling the extension with sanitizers. This takes about a minute.", flush=True)
    subprocess.run([sys.executable, "-m", "cython", "--cplus", CODEC / "_compiled.pyx", "-o", source], check=True)
    options = ["-std=c++23", "-O1", "-gline-tables-only", "-shared", "-fPIC", *SANITIZERS]
    includes = [f"-I{CODEC}", f"-I{sysconfig.get_path('include')}"]
    subprocess.run(["clang++", *options, *includes, source, "-o", extension], check=True)
    return extension


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    add = parser.add_argument
    add("inputs", nargs="*", type=Path, help="Run only these saved inputs, to reproduce a finding.")
    add("--minutes", type=float, default=10, help="Time for which the fuzzer runs. Default: 10.")
    add("--target", default="all", help="The targets to run, separated by commas, such as fuzz_produce_requests.")
    add("--directory", type=Path, default=ROOT / "build/fuzz", help="The working directory. Default: build/fuzz.")
    args = parser.parse_args()
    if shutil.which("clang++") is None:
        sys.exit("The fuzzer needs a clang++ that supports C++23. See docs/development/testing.md.")
    atheris = importlib.util.find_spec("atheris")
    if atheris is None:
        sys.exit("The fuzzer needs atheris, which 'make fuzz' installs on Linux.")

    directory = args.directory.resolve()
    corpus = directory / "corpus"  # A run continues with the inputs that earlier runs have found.
    corpus.mkdir(parents=True, exist_ok=True)
    temporary = directory / "tmp"  # The fuzzer exits without deleting the directories of its clusters.
    shutil.rmtree(temporary, ignore_errors=True)
    temporary.mkdir()
    command = [sys.executable, "-m", "tests.fuzz.engine", build_extension(directory), corpus, args.target]
    command += [f"-artifact_prefix={directory}/", "-max_len=4096", "-timeout=60", "-print_final_stats=1"]
    # An input that reaches the plain JSON converter takes a hundred times as long as one that is rejected.
    search = [f"-max_total_time={max(1, round(60 * args.minutes))}", "-entropic_scale_per_exec_time=1", corpus]
    command += [path.resolve() for path in args.inputs] or search
    environment = {
        "LD_PRELOAD": str(Path(atheris.origin).parents[1] / "asan_with_fuzzer.so"),
        # The interpreter does not free everything at its exit. The other options make its many allocations faster.
        "ASAN_OPTIONS": "detect_leaks=0:malloc_context_size=0:quarantine_size_mb=8",
        # The sanitizer knows the bounds only of memory that comes directly from malloc.
        "PYTHONMALLOC": "malloc",
        "ARROW_DEFAULT_MEMORY_POOL": "system",
        "RAYQUEUE_CODEC": "compiled",
        "TMPDIR": str(temporary),
    }
    os.chdir(ROOT)
    os.execve(sys.executable, command, os.environ | environment)


if __name__ == "__main__":
    main()
