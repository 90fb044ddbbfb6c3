"""What a stream of `stream_topic` stores in the metadata of its group's offsets after an error."""

from __future__ import annotations

import msgspec

from rayqueue.common.protocol.client_json import decode_client_json
from rayqueue.common.protocol.groups import STREAM_MARK, pipeline_mark


class StreamFailure(msgspec.Struct, tag_field="type", tag="rayqueue.stream"):
    """The reason why a stream has not finished the dataset that starts at the committed offset.

    Attributes:
        error: The error of `stream.write`, or of the creation of the dataset.
        started: The metadata that the offset had before, which describes the dataset.
    """

    error: str
    started: str

    def encode(self) -> str:
        """Returns the metadata string."""
        return msgspec.json.encode(self).decode()

    @staticmethod
    def decode(metadata: str) -> StreamFailure | None:
        """Returns the failure in the metadata of an offset, or None if it contains none."""
        if pipeline_mark(metadata) != STREAM_MARK:
            return None
        return decode_client_json(metadata, StreamFailure)
