"""Writes an index of the public functions and classes in plain Markdown, for readers of the repository.

Each name gets the first paragraph of its docstring and a link to its source file. A class lists the names of its
members. A method has its own section only if a page links to it, because a link needs a heading. The site has the
signatures and the full docstrings instead, as `site_hooks.py` describes.
"""

from __future__ import annotations

import ast
import dataclasses
import enum
import inspect
import pkgutil
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator
from functools import cache, cached_property
from pathlib import Path
from types import ModuleType
from typing import Any

import msgspec

ROOT = Path(__file__).resolve().parent.parent
TEXT_WIDTH = 120
SHOWN_SPECIAL_METHODS = {"__iter__", "__aiter__", "__len__", "__sub__"}


def api_reference(name: str) -> str:
    """Returns the section for the dotted name of a function, a class or the module of the errors."""
    documented = pkgutil.resolve_name(name)
    if inspect.ismodule(documented):
        blocks = _errors(documented)
    elif inspect.isclass(documented):
        blocks = _class(documented, name)
    else:
        blocks = _function(documented, f"## {documented.__name__}", name)
    return "\n\n".join(block for block in blocks if block)


def _errors(module: ModuleType) -> Iterator[str]:
    yield _fill(f"{_source_link(module, module.__name__)}: {inspect.getdoc(module)}".replace("\n\n", " "))
    items = []
    for name, error in vars(module).items():
        if inspect.isclass(error) and error.__module__ == module.__name__ and not name.startswith("_"):
            bases = ", ".join(f"`{base.__name__}`" for base in error.__bases__ if not base.__name__.startswith("_"))
            summary = _summary(error)
            retry_note = " Retriable." if error.retriable and "Retriable" not in summary else ""
            items.append(_item(f"**`{name}`** ({bases}): {summary}{retry_note}"))
    yield "\n".join(items)


def _function(function: Callable[..., Any], heading: str, name: str) -> Iterator[str]:
    yield heading
    yield _fill(f"{_source_link(function, name)}: {_summary(function)}")


def _class(cls: type, name: str) -> Iterator[str]:
    # Without the word "class", `Stage.status` and `StageStatus` would have the same anchor.
    yield f"## class {cls.__name__}"
    is_in_public_module = name.count(".") <= 2
    yield _fill(f"{_source_link(cls, name if is_in_public_module else cls.__name__)}: {_summary(cls)}")

    members = _members(cls)
    methods = [key for key, member in members.items() if not isinstance(member, (property, cached_property))]
    if issubclass(cls, enum.Enum):
        yield _names("Values", cls.__members__)
    stored = _fields(cls) if _is_record(cls) else _documented_attributes(cls)
    yield _names("Attributes", [key for key in dict.fromkeys([*stored, *members]) if key not in methods])
    yield _names("Methods", methods)

    for key in methods:
        is_linked = f"{cls.__name__}{key}".lower() in _linked_anchors()
        if is_linked and not name.startswith("rayqueue.aio."):
            yield from _function(_function_of(members[key]), f"### {cls.__name__}.{key}", key)


@cache
def _linked_anchors() -> set[str]:
    """Returns the anchors in the links of all pages, such as `queueput` for `queue.md#queueput`."""
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    return {anchor for page in pages for anchor in re.findall(r"\.md#(\w+)\)", page.read_text())}


def _is_record(cls: type) -> bool:
    """Returns whether the constructor of a class is generated from its fields."""
    return dataclasses.is_dataclass(cls) or issubclass(cls, (msgspec.Struct, tuple))


def _own_classes(cls: type) -> list[type]:
    return [base for base in cls.__mro__ if base.__module__.startswith("rayqueue")]


def _fields(cls: type) -> list[str]:
    nodes = [node for base in reversed(_own_classes(cls)) for node in _parse(base).body]
    names = [ast.unparse(node.target) for node in nodes if isinstance(node, ast.AnnAssign)]
    return [name for name in names if not name.startswith("_")]


def _documented_attributes(cls: type) -> list[str]:
    section = re.search(r"^Attributes:\n((?: .*\n?)+)", inspect.getdoc(cls), re.MULTILINE)
    return re.findall(r"^    (\w+):", section[1], re.MULTILINE) if section else []


def _members(cls: type) -> dict[str, Any]:
    """Returns the public methods and properties in the order of the source, with the inherited ones first."""
    members = {}
    for base in reversed(_own_classes(cls)):
        for name in vars(base):
            if name.startswith("_") and name not in SHOWN_SPECIAL_METHODS:
                continue
            member = getattr(cls, name, None)
            if inspect.isfunction(_function_of(member)) and member.__doc__:
                members.setdefault(name, member)
    return members


def _function_of(member: Any) -> Any:
    if isinstance(member, property):
        return member.fget
    if isinstance(member, cached_property):
        return member.func
    return member.__func__ if inspect.ismethod(member) else member


def _parse(definition: Any) -> Any:
    return ast.parse(textwrap.dedent(inspect.getsource(definition))).body[0]


# Markdown


def _summary(documented: Any) -> str:
    return " ".join(inspect.cleandoc(documented.__doc__ or "").split("\n\n")[0].split())


def _source_link(documented: Any, name: str) -> str:
    path = Path(inspect.getfile(inspect.unwrap(documented))).resolve().relative_to(ROOT)
    return f"[`{name}`](../../{path.as_posix()})"


def _names(label: str, names: Iterable[str]) -> str:
    listed = ", ".join(f"`{name}`" for name in names)
    return _fill(f"{label}: {listed}.") if listed else ""


def _item(text: str) -> str:
    return _fill(text, initial_indent="* ", subsequent_indent="  ")


def _fill(text: str, **indents: str) -> str:
    return textwrap.fill(text, TEXT_WIDTH, break_long_words=False, break_on_hyphens=False, **indents)
