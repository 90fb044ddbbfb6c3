"""The rule by which a name in a file stands for a column."""

from __future__ import annotations

import unicodedata
from collections import Counter
from functools import lru_cache

from rayqueue.common.format.schema.log_schema import LogSchema


def fold(name: str) -> str:
    """Returns a name without its letter case and its surrounding spaces. macOS separates accents from letters."""
    return unicodedata.normalize("NFC", name.strip().casefold())


@lru_cache(maxsize=64)
def match_names(names: tuple[str, ...], known: frozenset[str]) -> tuple[str, ...]:
    """Replaces each unknown name with the known one that has its `fold`, if no other name on either side has it.

    For example, with the known names `km` and `e`::

        ("KM ", "tip")  ->  ("km", "tip")
        ("e", "E")      ->  ("e", "E")
    """
    if known.issuperset(names):
        return names
    uses = Counter(map(fold, names))
    meanings = Counter(map(fold, known))
    unique = {folded: name for name in known if uses[folded := fold(name)] == 1 and meanings[folded] == 1}
    return tuple(unique.get(fold(name), name) for name in names)


def known_names(schema: LogSchema) -> frozenset[str]:
    """Returns the present and the former names of a topic's columns. Call it through `LogSchema.conversion`."""
    return frozenset([*schema.declared, *schema.root.former_names])


def current_name(name: str, schema: LogSchema) -> str | None:
    """Returns the name that a column has now, or None if it was dropped."""
    former_names = schema.former_names
    return name if former_names is None else former_names.current.get(name, name)
