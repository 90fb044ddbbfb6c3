"""Detects that a process was forked from one that was connected to Ray.

Ray still reports such a child as connected, but every call to Ray hangs in it. The handler must be registered before
the fork, so `import rayqueue` imports this module, although it imports the clients lazily.
"""

from __future__ import annotations

import os
import sys

_inherited_connection = False


def has_inherited_ray_connection() -> bool:
    """Returns whether this process has a Ray connection that belongs to an ancestor."""
    return _inherited_connection


def _after_fork_in_child() -> None:
    global _inherited_connection
    # Another thread may have been in the middle of importing Ray.
    is_initialized = getattr(sys.modules.get("ray"), "is_initialized", None)
    _inherited_connection = is_initialized is not None and is_initialized()


os.register_at_fork(after_in_child=_after_fork_in_child)
