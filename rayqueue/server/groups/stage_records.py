"""The versions of the value that a group stores for its stage. Only `ReleasedStage` is written.

The earlier versions have their own structs, because a published layout never changes. Each struct has the first fields
of its namesake in `rayqueue.common.protocol.stages`, and the later ones get their defaults.
"""

from __future__ import annotations

import msgspec

from rayqueue.common.protocol.stages import LetterRange, StageControl, StageEntry, StageReport
from rayqueue.server.coordinator_runtime.records import StoredStruct


class _Deployment(StoredStruct, frozen=True):
    deployment_id: str
    name: str
    source: str
    target: str
    dead_letter_topic: str
    min_workers: int
    max_workers: int


class _StageEntry(StoredStruct, frozen=True):
    deployment: _Deployment
    deployed_ms: int
    report: StageReport
    stop_timeout_ms: int | None
    letters: list[LetterRange]


class _RetiredLetters(StoredStruct, frozen=True):
    topic_id: bytes
    partition: int
    end: int
    offsets: list[int]


class _LetterAccount(StoredStruct, frozen=True):
    revision: int = 0
    is_stale: bool = False
    count: int = 0
    retired: list[_RetiredLetters] = []  # noqa: RUF012


class _RecordedDeployment(StoredStruct, frozen=True):
    number: int
    deployment_id: str
    deployed_ms: int
    function: str
    offsets: list[int]


class _StageControl(StoredStruct, frozen=True):
    is_followed: bool = False
    is_paused: bool = False
    account: _LetterAccount = _LetterAccount()
    deployments: list[_RecordedDeployment] = []  # noqa: RUF012
    working_version: str = ""


class PlainStage(StoredStruct, tag=0, frozen=True):
    """A stage without a `StageControl`."""

    entry: _StageEntry


class ControlledStage(StoredStruct, tag=1, frozen=True):
    """A stage without labels of versions, without a `Release`, and without replays that have an end."""

    entry: _StageEntry
    control: _StageControl


class ReleasedStage(StoredStruct, tag=2, frozen=True):
    """The stage whose progress a group stores."""

    entry: StageEntry
    control: StageControl = StageControl()


StoredStage = PlainStage | ControlledStage | ReleasedStage


def upgraded(stored: StoredStage) -> ReleasedStage:
    """Returns a stored stage in the newest version."""
    if isinstance(stored, ReleasedStage):
        return stored
    _tag, *fields = msgspec.to_builtins(stored, builtin_types=(bytes,))
    return msgspec.convert([ReleasedStage.__struct_config__.tag, *fields], ReleasedStage)
