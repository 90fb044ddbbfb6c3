"""Declares the optional extension. Everything else about the package is in pyproject.toml.

`RAYQUEUE_CODEC=plain` builds a pure wheel, and `RAYQUEUE_CODEC=compiled` makes a failed compilation an error.
"""

import os
import platform
import sys
import tempfile
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.editable_wheel import editable_wheel

CODEC = Path("rayqueue/common/format/codec")
SOURCE = CODEC / "_compiled.pyx"
INCLUDED = sorted(path for pattern in ("*.pxi", "*.h") for path in CODEC.glob(pattern))
CHOICE = os.environ.get("RAYQUEUE_CODEC")
# The C++ library of macOS formats floats from version 13.3 on. On Arm, Linux compilers must be told to use CRC32C.
PLATFORM_FLAGS = {
    ("darwin", "arm64"): ["-mmacosx-version-min=13.3"],
    ("darwin", "x86_64"): ["-mmacosx-version-min=13.3"],
    ("linux", "aarch64"): ["-march=armv8-a+crc"],
}


class EditableWheel(editable_wheel):
    """Deletes an outdated extension from the checkout. It would stay in use if the build failed or was skipped."""

    def run(self) -> None:
        changed = max(path.stat().st_mtime for path in (SOURCE, *INCLUDED))
        for built in CODEC.glob("_compiled.*.so"):
            if built.stat().st_mtime < changed:
                built.unlink()
        super().run()


extension = Extension(
    "rayqueue.common.format.codec._compiled",
    sources=[str(SOURCE)],
    depends=list(map(str, INCLUDED)),
    include_dirs=[str(CODEC)],
    language="c++",
    extra_compile_args=["-std=c++23", "-O2", "-g0", *PLATFORM_FLAGS.get((sys.platform, platform.machine()), [])],
    # Without a compiler, the installation succeeds and rayqueue uses the plain codec.
    optional=CHOICE != "compiled",
)

# A wheel gets every file that is in the build directory, so each build starts with an empty one.
with tempfile.TemporaryDirectory() as build_directory:
    setup(
        ext_modules=[] if CHOICE == "plain" else [extension],
        cmdclass={"editable_wheel": EditableWheel},
        options={"build": {"build_base": build_directory}},
    )
