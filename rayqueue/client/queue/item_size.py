"""The limit for the size of one serialized item."""

from __future__ import annotations

import io
from collections.abc import Buffer

from rayqueue.common.protocol.controller import MAX_QUEUE_ITEM_BYTES
from rayqueue.errors import RecordTooLarge

# The margin is for the serialized form of a 64 MiB object.
_MAX_SERIALIZED_BYTES = MAX_QUEUE_ITEM_BYTES + (64 << 10)


def check_item_size(size: int) -> None:
    """Raises `RecordTooLarge` if a serialized item, or a part of one, exceeds the limit."""
    if size > _MAX_SERIALIZED_BYTES:
        raise RecordTooLarge(
            f"An item has at least {size} bytes, but the limit is 64 MiB, including the object of each ObjectRef. "
            "Divide the item, or write the data to shared storage and put its path. For large objects that need no "
            "durability, use ray.util.queue."
        )


class ItemOutput(io.BytesIO):
    """Receives a serialized item, and raises `RecordTooLarge` before it copies more than the limit."""

    def write(self, data: Buffer, /) -> int:
        check_item_size(self.tell() + memoryview(data).nbytes)
        return super().write(data)
