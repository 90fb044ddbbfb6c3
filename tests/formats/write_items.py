"""Writes the pickles of a release's public names, such as `archives/0.8-items.zip`, which `test_items.py` loads.

Run this file once, at the release, in the root of that release's checkout. Any of these can be in an item of a queue:

    names/NAME.pickle    a class or a function of the reference, or a class that the fields of one contain
    values/NAME.pickle   an instance of such a class, if the class consists of fields
    values/NAME.json     the text of those fields of the instance that have a number or a string
"""

from __future__ import annotations

import dataclasses
import enum
import json
import pickle
import pkgutil
import re
import sys
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

import rayqueue

MAX_DEPTH = 4  # A class can contain instances of itself.
# The annotations of these classes do not show which arguments are valid.
EXAMPLES = {
    "Acl": lambda: rayqueue.Acl("ada", "read", "topic", "clicks"),
    "NewTopic": lambda: rayqueue.NewTopic("clicks", 2, 3, schema={"id": int}, key_column="id"),
    "QueueAdapterConfig": lambda: pkgutil.resolve_name("rayqueue.serve.QueueAdapterConfig")(),
    "TopicRange": lambda: rayqueue.TopicRange("clicks", {0: [(1, 2)]}),
}


def field_names(kind: Any) -> list[str]:
    """Returns the fields of a dataclass, a struct or a named tuple, unless some are private, as those of a future."""
    names: Sequence[str] = ()
    if isinstance(kind, type) and dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind) if field.init]
    elif isinstance(kind, msgspec.StructMeta):
        names = kind.__struct_fields__
    elif isinstance(kind, type) and issubclass(kind, tuple):
        names = kind._fields
    return [] if any(name.startswith("_") for name in names) else list(names)


def public_objects() -> Iterator[Any]:
    for page in sorted(Path("docs/reference").glob("*.md")):
        yield from map(pkgutil.resolve_name, re.findall(r"<!-- generated: api ([\w.]+) -->", page.read_text()))
    yield from (kind for kind in vars(rayqueue.errors).values() if isinstance(kind, type))


def with_contained_classes(annotation: Any, found: dict[str, Any]) -> None:
    """Adds each class and function of rayqueue in an annotation to `found`, and does the same for their fields."""
    for argument in get_args(annotation):
        with_contained_classes(argument, found)
    if get_origin(annotation) is None and getattr(annotation, "__module__", "").startswith("rayqueue"):
        name = f"{annotation.__module__}.{annotation.__name__}"
        if name not in found:
            found[name] = annotation
            for field in [] if annotation.__name__ in EXAMPLES else field_names(annotation):
                with_contained_classes(get_type_hints(annotation)[field], found)


def example(annotation: Any, text: str = "text", number: int = 1, depth: int = 0) -> Any:
    """Returns a value of a type. The fields of a class get different values, so a change of their order shows."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if getattr(annotation, "__name__", None) in EXAMPLES:
        return EXAMPLES[annotation.__name__]()
    if names := field_names(annotation):
        types = get_type_hints(annotation)
        return annotation(**{name: example(types[name], name, at, depth + 1) for at, name in enumerate(names, 1)})
    if isinstance(annotation, enum.EnumType):
        return next(iter(annotation))
    if isinstance(annotation, type) and issubclass(annotation, Exception):
        return annotation(text)
    if origin is Literal:
        return arguments[0]
    if type(None) in arguments:
        return example(next(one for one in arguments if one is not type(None)), text, number, depth)
    if origin in (list, tuple, dict) and depth > MAX_DEPTH:
        return origin()
    if origin in (list, tuple):
        return origin(example(one, text, number, depth) for one in arguments if one is not ...)
    if origin is dict:
        return {example(arguments[0], text, number, depth): example(arguments[1], text, number, depth)}
    return {str: text, int: number, float: number / 2, bool: True, bytes: text.encode()}.get(annotation)


def write(destination: Path) -> None:
    found: dict[str, Any] = {}
    for public in public_objects():
        with_contained_classes(public, found)
    with zipfile.ZipFile(destination, "x", zipfile.ZIP_DEFLATED) as archive:
        for name, kind in sorted(found.items()):
            archive.writestr(f"names/{name}.pickle", pickle.dumps(kind))
            if (value := example(kind)) is not None:
                fields = {field: getattr(value, field) for field in field_names(kind)}
                scalars = {field: str(one) for field, one in fields.items() if isinstance(one, (str, int, float))}
                archive.writestr(f"values/{name}.pickle", pickle.dumps(value))
                archive.writestr(f"values/{name}.json", json.dumps(scalars))


if __name__ == "__main__":
    if not re.fullmatch(r"\d+\.\d+\.0", rayqueue.__version__):
        sys.exit(f"Only a minor release writes a sample, and this is rayqueue {rayqueue.__version__}.")
    write(Path(__file__).with_name("archives") / f"{rayqueue.__version__.removesuffix('.0')}-items.zip")
