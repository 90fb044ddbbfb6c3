"""A model of what the names in a topic mean after each schema change. It shares no logic with the product."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.common.format.schema.schema_changes import (
    ROOT_ID,
    AddField,
    DropField,
    FieldChange,
    RenameField,
    SchemaUpdate,
)
from rayqueue.common.format.schema.schemas import serialize_schema
from tests.support.schemas import typed_definition

TYPES = [pa.int64(), pa.float64(), pa.float64(), pa.float32()]
# The field ids are 1 for `id`, 2 for `a`, 3 for `b`, 4 for `place`, 5 for `place.x` and 6 for `place.y`.
COLUMNS = {"id": pa.int64(), "a": pa.float64(), "b": pa.float64(), "place": pa.struct({"x": "f8", "y": "f4"})}
PLACE_ID = 4
# A producer ignores the column `offset` and the index `city` until the topic has columns with these names.
NAMES = {ROOT_ID: ["a", "b", "c", "offset", "city"], PLACE_ID: ["x", "y", "z"]}


@dataclass
class Version:
    """The numeric fields of one version.

    Attributes:
        owners: For each struct, the field that each name has meant last.
        names: The name of each field that has not been dropped.
        types: The type of each field.
    """

    owners: dict[int, dict[str, int]] = field(
        default_factory=lambda: {ROOT_ID: {"a": 2, "b": 3}, PLACE_ID: {"x": 5, "y": 6}}
    )
    names: dict[int, str] = field(default_factory=lambda: {2: "a", 3: "b", 5: "x", 6: "y"})
    types: dict[int, pa.DataType] = field(
        default_factory=lambda: {2: pa.float64(), 3: pa.float64(), 5: pa.float64(), 6: pa.float32()}
    )

    def live_fields(self, struct: int) -> dict[str, int]:
        return {name: owner for name, owner in self.owners[struct].items() if self.names.get(owner) == name}

    def name(self, struct: int, field_id: int, name: str) -> None:
        self.owners[struct][name] = field_id
        self.names[field_id] = name

    def store(self, row: dict[str, Any]) -> dict[int, float]:
        """Returns the value of each field for a row that is written with this version."""
        stored = {}
        for struct, values in ((ROOT_ID, row), (PLACE_ID, row.get("place", {}))):
            for name, value in values.items():
                owner = self.owners[struct].get(name)
                if owner in self.names:
                    stored[owner] = float(np.float32(value)) if self.types[owner] == pa.float32() else value
        return stored


class Model:
    """The history of the schema, both as the cluster stores it and as the model describes it.

    Attributes:
        versions: The versions by their numbers.
    """

    def __init__(self, random: Random) -> None:
        self.definition = typed_definition(COLUMNS)
        self.versions = {1: Version()}
        self._random = random
        self._last_id = 6

    def change(self, is_accepted: Callable[[tuple[FieldChange, ...]], bool]) -> None:
        """Adds a version with a random change, if the coordinator accepts it."""
        last_id = self._last_id
        version = copy.deepcopy(self.versions[self.definition.version])
        changes: list[FieldChange] = []
        while not changes:
            changes = self._try_change(version)
        if not is_accepted(tuple(changes)):
            self._last_id = last_id
            return
        self.definition = self.definition.with_update(SchemaUpdate(tuple(changes), "", 0))
        self.versions[self.definition.version] = version

    def reassigns_names(self, version: int) -> bool:
        """Returns whether a name means another field in a version than in the one before it."""
        old, new = self.versions[version - 1].owners, self.versions[version].owners
        return any(new[struct][name] != owner for struct in old for name, owner in old[struct].items())

    def _try_change(self, version: Version) -> list[FieldChange]:
        random = self._random
        struct = random.choice([ROOT_ID, ROOT_ID, PLACE_ID])
        live = version.live_fields(struct)
        name, other = random.choice(list(live)), random.choice(NAMES[struct])
        action = random.choice(["add", "add", "rename", "drop", "swap"])
        if action == "add" and other not in live:
            self._last_id += 1
            kind = version.types[self._last_id] = random.choice(TYPES)
            version.name(struct, self._last_id, other)
            return [AddField(struct, serialize_schema(pa.schema({other: kind})))]
        if action == "rename" and other not in live:
            version.name(struct, live[name], other)
            return [RenameField(live[name], other)]
        if action == "drop" and len(live) > 1:
            del version.names[live[name]]
            return [DropField(live[name])]
        if action == "swap" and other in live and other != name:
            version.name(struct, live[name], other)
            version.name(struct, live[other], name)
            return [RenameField(live[name], other), RenameField(live[other], name)]
        return []

    def random_values(self, struct: int, version: int, has_fractions: bool) -> dict[str, float]:
        """Returns values for some of the names that a struct has had. Most of those names are the current ones."""
        random = self._random
        known = self.versions[version]
        names = known.owners[struct] if random.random() < 0.1 else known.live_fields(struct)
        fraction = 0.1 if has_fractions else 0
        return {name: random.randrange(1000) + fraction for name in names if random.random() < 0.7}
