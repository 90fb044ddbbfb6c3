"""Decodes the Avro, Protobuf and JSON values of untyped topics into columns, for the setting `value.format`.

The log keeps the original bytes. A reader passes the stored rows through `decoder.TopicDecoder`, which returns them as
the rows of a typed topic. Everything after that point treats both kinds of topic alike.

The clients import the modules of this package only if they have a `value.format`.
"""

from __future__ import annotations

from collections.abc import Sequence


class SchemasNeeded(Exception):
    """The next record can be decoded only after `SchemaCatalog.look_up`. Users never see this exception.

    Attributes:
        ids: The schema ids that the catalog lacks.
        subject: The subject whose versions the reader needs, or None if its columns are fixed.
    """

    def __init__(self, ids: Sequence[int], subject: str | None) -> None:
        self.ids = ids
        self.subject = subject
