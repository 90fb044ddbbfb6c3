"""Hostile pickles, and an extension type that unpickles its metadata."""

from __future__ import annotations

import pickle
from pathlib import Path

import pyarrow as pa


def malicious_pickle(marker: Path, protocol: int = pickle.HIGHEST_PROTOCOL) -> bytes:
    """Returns a pickle that creates the file `marker` in any process that loads it."""

    class Payload:
        def __reduce__(self):
            return Path.touch, (marker,)

    return pickle.dumps(Payload(), protocol)


class PickledParameters(pa.ExtensionType):
    """Stores its parameters as a pickle, as the tensor types of Ray 2.49 to 2.54 did."""

    NAME = "tests.pickled_parameters"

    def __init__(self) -> None:
        super().__init__(pa.int8(), self.NAME)

    def __arrow_ext_serialize__(self) -> bytes:
        return pickle.dumps(None)

    @classmethod
    def __arrow_ext_deserialize__(cls, storage_type: pa.DataType, serialized: bytes) -> PickledParameters:
        pickle.loads(serialized)
        return cls()


pa.register_extension_type(PickledParameters())
