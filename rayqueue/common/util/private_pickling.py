"""The private API of cloudpickle, through which a queue decides which class a pickled class becomes.

This is the part of `common.ray.private` that a light client needs. It has no Ray, and uses the package cloudpickle
instead of Ray's copy. That module checks these names together with its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

# A pickle calls these functions by name, so their names and arguments are a part of each stored item.
MAKE_CLASS = "_make_skeleton_class"
MAKE_ENUM = "_make_skeleton_enum"
SET_CLASS_STATE = "_class_setstate"
IMPORT_MODULE = "subimport"
BUILTIN_TYPE = "_builtin_type"

PRIVATE_NAMES = (
    *(MAKE_CLASS, MAKE_ENUM, SET_CLASS_STATE, "_lookup_class_or_track"),
    *("_DYNAMIC_CLASS_TRACKER_BY_CLASS", "_DYNAMIC_CLASS_TRACKER_BY_ID", "_DYNAMIC_CLASS_TRACKER_LOCK"),
)


class ClassesByValue:
    """The classes that one copy of cloudpickle has pickled or unpickled with their code. Each of them has an id."""

    def __init__(self, cloudpickle: Any) -> None:
        self._cloudpickle = cloudpickle

    def namespace_in(self, reduced: Any) -> dict[str, Any] | None:
        """Returns the first attributes of a class in a result of `reducer_override`, or None for another result."""
        is_class = reduced is not NotImplemented and reduced[0] is self._cloudpickle._make_skeleton_class
        return reduced[1][3] if is_class else None

    def create_class(self, metaclass: type, name: str, bases: Any, namespace: dict[str, Any], extra: Any) -> type:
        """Returns an empty class without an id."""
        created: type = self._cloudpickle._make_skeleton_class(metaclass, name, bases, namespace, None, extra)
        return created

    def create_enum(self, bases: Any, name: str, qualname: str, members: Any, module: str, extra: Any) -> type:
        """Returns an enum without methods and without an id."""
        created: type = self._cloudpickle._make_skeleton_enum(bases, name, qualname, members, module, None, extra)
        return created

    def set_state(self, kind: type, state: Any) -> None:
        """Gives an empty class its attributes."""
        self._cloudpickle._class_setstate(kind, state)

    def find(self, class_id: str) -> type | None:
        """Returns the class with an id, if this process has it."""
        known: type | None = self._cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(class_id)
        return known

    def add(self, class_id: str, kind: type) -> type:
        """Gives a class an id, and returns it. If another thread was faster, it returns the class of that thread."""
        known: type = self._cloudpickle._lookup_class_or_track(class_id, kind)
        return known

    def all(self) -> Sequence[type]:
        """Returns every class that has an id."""
        with self._cloudpickle._DYNAMIC_CLASS_TRACKER_LOCK:
            return list(self._cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS)
