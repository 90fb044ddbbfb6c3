"""The mark of a newer field. Stored structs that are also a part of an RPC need it too. See `protocol.versions`."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Since:
    """Marks a field that older versions of its message do not have.

    Attributes:
        version: The first version with the field.
        ignorable: Whether a peer works correctly without the field's value, as it does without a hint or a metric.
    """

    version: int
    ignorable: bool = False
