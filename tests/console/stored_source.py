"""Puts a source into any state without Ray, with the ledger entries and the offsets that its worker would write."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

import rayqueue
from rayqueue.common.protocol.ledger import FILE_PREFIX, LEDGER_SUFFIX, POLL_KEY, FileEntry, path_key
from rayqueue.common.protocol.stage_progress import StageProgress
from tests.support.env import take
from tests.support.stored_stage import StoredStage


class StoredSource:
    """A running source whose ledger has one shard. The caller must close it, which ends its only worker."""

    def __init__(
        self, settings: Mapping[str, Any], name: str, origin: str, target: str, dead_letter_topic: str = ""
    ) -> None:
        self.name = name
        self.origin = origin
        self.target = target
        self.ledger = name + LEDGER_SUFFIX
        self._settings = settings
        with rayqueue.AdminClient(**settings) as admin:
            admin.create_topic(self.ledger, 1, config={"cleanup.policy": "compact"})
        with rayqueue.Producer(**settings) as producer:
            producer.produce(self.ledger, b"", POLL_KEY)
        self._worker = rayqueue.Consumer(
            self.ledger, group_id=name, enable_auto_commit=False, auto_offset_reset="earliest", **settings
        )
        take(self._worker, 1)
        self.commit()
        self.stage = StoredStage(settings, name, self.ledger, target, name, dead_letter_topic)
        self.stage.report("running")

    def commit(self, **progress: Any) -> None:
        """Commits the fields of a `StageProgress`."""
        metadata = StageProgress(self.target, self.name, origin=self.origin, **progress).encode()
        self._worker.commit(offsets=[rayqueue.TopicPartition(self.ledger, 0, 1, metadata=metadata)])

    def store(self, files: Mapping[str, FileEntry]) -> None:
        with rayqueue.Producer(**self._settings) as producer:
            for path, entry in files.items():
                producer.produce(self.ledger, msgspec.json.encode(entry), path_key(FILE_PREFIX, path))

    def close(self) -> None:
        self._worker.close()
