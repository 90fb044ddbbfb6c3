"""Finds out whether a bucket's lifecycle rule has archived objects. Those stay in listings, but cannot be read."""

from __future__ import annotations

from collections.abc import Mapping

from rayqueue.common.format.tiered.store import ObjectStore

# By default, the rules of S3 leave smaller objects in their storage class.
MIN_ARCHIVED_BYTES = 128 << 10


def read_oldest(store: ObjectStore, sizes: Mapping[str, int]) -> None:
    """Reads one byte of the objects that a rule would archive first, which are the oldest and the oldest large one.

    Args:
        store: The store.
        sizes: The size of each object in bytes, by its key, with the oldest object first.

    Raises:
        StorageError: A read has failed. `is_archived` is true of the error if the object is archived.
    """
    large = [key for key, size in sizes.items() if size >= MIN_ARCHIVED_BYTES]
    for key in dict.fromkeys([*list(sizes)[:1], *large[:1]]):
        store.read(key, 0, 1)
