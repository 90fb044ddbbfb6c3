"""Decodes the JSON that pipelines store in the metadata of offsets and in ledgers.

Any client with a permission for the group or the topic can store any text there. The cluster returns it unchanged, as
Kafka does. Our own views ignore what no pipeline would have written, so one bad item costs only its own row.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

# JSON allows numbers of any length, which could not be converted to the floats of a rate or a metric.
Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


def decode_client_json[T](text: str | bytes, kind: type[T]) -> T | None:
    """Returns the decoded value, or None if the text is not a valid `kind`."""
    try:
        return msgspec.json.decode(text, type=kind)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None
