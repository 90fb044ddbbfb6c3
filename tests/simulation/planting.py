"""Planted bugs: what a simulation must catch."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TypeAlias
from unittest.mock import patch

# Name -> what is replaced, where, by what.
Mutants: TypeAlias = Mapping[str, tuple[Any, str, Any]]


@contextmanager
def planted(mutants: Mutants, name: str) -> Iterator[None]:
    """Within the block the code has this bug."""
    owner, attribute, bug = mutants[name]
    with patch.object(owner, attribute, bug):
        yield
