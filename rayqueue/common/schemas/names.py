"""The limit for the names in a schema of any type."""

from __future__ import annotations

from rayqueue.errors import InvalidSchema

# Each full name repeats its namespace, so without a limit the names could take quadratic memory.
MAX_NAME_CHARACTERS = 1_000


def check_name_length(name: str) -> str:
    """Returns a full name or the URI of a JSON Schema. Raises `InvalidSchema` if it is too long."""
    if len(name) > MAX_NAME_CHARACTERS:
        raise InvalidSchema(f"The name {name[:50]!r}... has more than {MAX_NAME_CHARACTERS} characters. Shorten it.")
    return name
