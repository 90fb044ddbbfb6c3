"""Declares the optional extension. Everything else about the package is in pyproject.toml."""

import os
import sys
from pathlib import Path

from setuptools import Extension, setup

CODEC = Path("rayqueue/format/codec")

extension = Extension(
    "rayqueue.format.codec._compiled",
    sources=[str(CODEC / "_compiled.pyx")],
    depends=sorted(str(path) for pattern in ("*.pxi", "*.h") for path in CODEC.glob(pattern)),
    include_dirs=[str(CODEC)],
    language="c++",
    # The C++ library of macOS formats floats from version 13.3 on.
    extra_compile_args=[
        "-std=c++17",
        "-O2",
        "-g0",
        *(["-mmacosx-version-min=13.3"] if sys.platform == "darwin" else []),
    ],
    # Without a compiler, the installation succeeds and rayqueue uses the plain codec.
    optional=os.environ.get("RAYQUEUE_CODEC") != "compiled",
)

setup(ext_modules=[] if os.environ.get("RAYQUEUE_CODEC") == "plain" else [extension])
