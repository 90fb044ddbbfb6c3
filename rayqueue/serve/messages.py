"""The ids of tasks, and the items that represent tasks in a queue.

An item is always a JSON object. A replica can therefore report the failure of a task whose arguments it cannot read.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import msgspec

from rayqueue.client.queue.item_formats import item_format

# Names the task queue in an item of a queue for failures, which several task queues can share.
TASK_QUEUE_HEADER = "serve.queue"

_TASK_ID = re.compile(r"([0-9]{1,18})-([0-7][0-9a-f]{15})")


class TaskId(NamedTuple):
    """Identifies a task.

    Attributes:
        first_offset: The offset of the task's first record in the status topic. A lookup starts there.
        token: 63 random bits, so that a client cannot guess the ids of other clients.
    """

    first_offset: int
    token: int

    def __str__(self) -> str:
        return f"{self.first_offset}-{self.token:016x}"

    @classmethod
    def parse(cls, text: str) -> TaskId | None:
        """Returns the id that a text represents, or None if the text is not an id."""
        match = _TASK_ID.fullmatch(text)
        return None if match is None else cls(int(match[1]), int(match[2], 16))


class TaskMessage(msgspec.Struct):
    """A task in a queue. `args` and `kwargs` are the results of `ArgumentFormat.encode`.

    Attributes:
        resent: Whether the task was sent again after a failure, so that the status `FAILURE` does not end it.
    """

    id: str
    name: str
    args: msgspec.Raw
    kwargs: msgspec.Raw
    resent: bool = False

    @property
    def task_id(self) -> TaskId:
        task_id = TaskId.parse(self.id)
        assert task_id is not None
        return task_id

    def __post_init__(self) -> None:
        if TaskId.parse(self.id) is None:
            raise ValueError(f"{self.id[:60]!r} is not a task id")


def decode_message(item: bytes | None) -> TaskMessage:
    """Returns the task in an item, or raises `ValueError` if the item is not a task."""
    try:
        return msgspec.json.decode(item or b"", type=TaskMessage)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise ValueError(f"The item is not a task: {error}") from error


class ArgumentFormat:
    """Converts the arguments of a task to JSON values and back. A pickle becomes a base64 string."""

    def __init__(self, name: str) -> None:
        self._format = item_format(name)
        self._is_json = name == "json"

    def encode(self, args: Iterable[Any], kwargs: Mapping[str, Any]) -> tuple[msgspec.Raw, msgspec.Raw]:
        """Returns the values for `TaskMessage`, or raises `SerializationError`."""
        return self._encode(list(args)), self._encode(dict(kwargs))

    def decode(self, message: TaskMessage) -> tuple[list[Any], dict[str, Any]]:
        """Returns the arguments of a task. It can raise any exception, because unpickling runs code."""
        args, kwargs = self._decode(message.args), self._decode(message.kwargs)
        if not isinstance(args, list) or not isinstance(kwargs, dict):
            raise ValueError("The arguments have another format. Use the same format in the clients and the replicas.")
        return args, kwargs

    def _encode(self, value: object) -> msgspec.Raw:
        data = self._format.encode(value)
        assert data is not None
        return msgspec.Raw(data if self._is_json else msgspec.json.encode(data))

    def _decode(self, value: msgspec.Raw) -> Any:
        return self._format.decode(value if self._is_json else msgspec.json.decode(value, type=bytes))


def failure_item(task: TaskMessage | bytes | None, error: str, traceback: str | None = None) -> bytes:
    """Returns the item for the failed or the unprocessable task queue. `task` is the item if that was not a task."""
    if not isinstance(task, TaskMessage):
        return msgspec.json.encode({"item": task, "error": error})
    fields = {"id": task.id, "name": task.name, "args": task.args, "kwargs": task.kwargs}
    if traceback is None:
        return msgspec.json.encode({**fields, "error": error})
    return msgspec.json.encode({**fields, "error": error, "traceback": traceback})
