"""Reads the imports and the meaning of compiled code. A function of a notebook has no source file to parse."""

from __future__ import annotations

import dis
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import resolve_name
from types import CodeType
from typing import Any

_IMPORT_FUNCTIONS = frozenset({"import_module", "__import__"})


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yields the code, and that of all functions and classes inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


def imported_names(code: CodeType, package: str | None) -> set[str]:
    """Returns the names that can be modules which the code imports. A final dot stands for all modules of a package.

    In the package `app`, `from .text import clean` gives `app.text` and `app.text.clean`. A function that calls
    `import_module` gives all of its strings, such as `models.` for `import_module(f"models.{name}")`.
    """
    names: list[str] = []
    for part in nested_code(code):
        if dis.opmap["IMPORT_NAME"] in part.co_code[::2]:  # Disassembling is slow, and few functions import.
            names += _import_statements(part)
        if not _IMPORT_FUNCTIONS.isdisjoint(part.co_names + part.co_varnames):
            names += [constant for constant in part.co_consts if isinstance(constant, str)]
    absolute = set()
    for name in names:
        with suppress(ImportError):  # The import would also fail in a worker.
            absolute.add(resolve_name(name, package) + ("." if name == "." else ""))
    return absolute


def _import_statements(code: CodeType) -> Iterator[str]:
    instructions = [one for one in dis.get_instructions(code) if one.opname != "EXTENDED_ARG"]
    for level, members, statement in zip(instructions, instructions[1:], instructions[2:], strict=False):
        if statement.opname == "IMPORT_NAME":
            module = "." * level.argval + statement.argval
            prefix = f"{module}." if statement.argval else module
            if statement.argval:
                yield module
            for member in members.argval or ():
                yield prefix if member == "*" else prefix + member  # `__all__` can list submodules.


def without_positions(code: CodeType) -> tuple[Any, ...]:
    """Returns the parts of the code that do not depend on its file or its lines. They can contain further code."""
    if "__firstlineno__" in code.co_names:  # The body of a class stores the number of its line.
        steps = [(one.opname, one.argval) for one in dis.get_instructions(code) if one.opname != "EXTENDED_ARG"]
        with suppress(ValueError):  # The code only reads that attribute.
            del steps[steps.index(("STORE_NAME", "__firstlineno__")) - 1]
        body: tuple[Any, ...] = tuple(steps)
    else:
        body = (code.co_code, code.co_consts)
    signature = (code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount, code.co_flags)
    names = (code.co_qualname, code.co_names, code.co_varnames, code.co_freevars, code.co_cellvars)
    return body, signature, names, code.co_exceptiontable
