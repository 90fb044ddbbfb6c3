"""An object store in memory, whose operations a simulation can delay or fail."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from rayqueue.common.format import ipc
from rayqueue.common.format.tiered.store import ObjectExists, ObjectMissing


class MemoryStore:
    """Implements `ObjectStore`. It calls `interfere` before and after each operation."""

    uri = "s3://simulated"

    def __init__(self, objects: dict[str, bytes], interfere: Callable[[], None] = lambda: None) -> None:
        self._objects = objects
        self._interfere = interfere

    @contextlib.contextmanager
    def _operation(self) -> Iterator[None]:
        self._interfere()
        yield
        self._interfere()

    def create(self, key: str, data: ipc.Bytes) -> None:
        with self._operation():
            if key in self._objects:
                raise ObjectExists(key)
            self._objects[key] = bytes(data)

    def read(self, key: str, start: int = 0, end: int | None = None) -> ipc.Bytes:
        with self._operation():
            if key not in self._objects:
                raise ObjectMissing(key)
            return self._objects[key][start:end]

    def list_objects(self, directory: str) -> list[str]:
        return [path for path in self._paths(directory) if "/" not in path]

    def list_directories(self, directory: str) -> list[str]:
        return sorted({path.partition("/")[0] for path in self._paths(directory) if "/" in path})

    def _paths(self, directory: str) -> list[str]:
        prefix = f"{directory}/".lstrip("/")
        with self._operation():
            return sorted(key.removeprefix(prefix) for key in self._objects if key.startswith(prefix))

    def delete(self, key: str) -> None:
        with self._operation():
            self._objects.pop(key, None)

    def delete_directory(self, directory: str) -> None:
        """Does nothing, as in a cloud store."""
