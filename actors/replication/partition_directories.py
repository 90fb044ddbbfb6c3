"""Where the logs of a broker's partitions lie, and removing those that do not belong there any more.

`<broker's directory>/partitions/<topic>-<topic id>-<partition>`

Beside `partitions`, `begun` has an empty file of the same name for each that has had records (`BegunMark`).
"""

from __future__ import annotations

import logging
import re
from pathlib import Path

from rayqueue.actors.replication.partition_locks import Key, PartitionInUse, PartitionLocks
from rayqueue.actors.replication.removal import Removal
from rayqueue.coordination.metadata import ClusterState, Topic
from rayqueue.storage.durability import discarded
from rayqueue.storage.files import OsFiles

log = logging.getLogger(__name__)

# A directory's name is there for people; it has room for 255 bytes, and a topic's name may have 249.
NAME_MAX = 150

_NAME = re.compile(r".+-(?P<topic_id>[0-9a-f]{32})-(?P<number>\d+)(?P<deleted>(\.\d+)?\.deleted)?")


class PartitionDirectories:
    """Those of one broker, as one of its replica actors sees them. Made before this process registers, see `sweep`.

    Args:
        files: the file system. root: the broker's directory.
        locks: this process's; what another one has open is not removed.

    Attributes:
        removal: of what has been given a name to be removed under.
    """

    def __init__(self, files: OsFiles, root: Path, broker_id: int, locks: PartitionLocks) -> None:
        self._files = files
        self._parent, self._marks = root / "partitions", root / "begun"
        self._broker_id = broker_id
        self._locks = locks
        self.removal = Removal(files)
        there = [path for parent in (self._parent, self._marks) if parent.is_dir() for path in parent.iterdir()]
        self._found = sorted({self._parent / path.name for path in there})

    def of(self, topic: Topic, number: int) -> Path:
        """Where a replica lies: the topic's id keeps a topic created again apart from the one deleted."""
        return self._parent / f"{topic.name[:NAME_MAX]}-{topic.topic_id.hex()}-{number}"

    def begun_mark(self, path: Path) -> Path:
        """Where it is noted that the log in `path` has begun."""
        return self._marks / path.name

    def removed(self, path: Path, name: str) -> None:
        """The log in `path` is given up, and has the other name `name` by now; "": it had no files."""
        self.begun_mark(path).unlink(missing_ok=True)
        if name:
            self.removal.submit(name)

    def remove(self, path: Path, key: Key) -> None:
        """Removes a log that is open nowhere on this broker, and belongs to no replica here any more.

        Raises:
            PartitionInUse: another process has it open: it is about to remove it, or has read already that it is to be
                here again.
            OSError: it cannot be renamed.
        """
        self._locks.take(key)
        try:
            name = discarded(self._files, str(path))
            self.removed(path, name)
        finally:
            self._locks.release(key)
        if name:
            log.info("%s is removed: its topic was deleted, or other brokers hold it now", path)

    def sweep(self, state: ClusterState, unfinished: bool) -> None:
        """Removes the logs of topics that were deleted, and of partitions that were given to other brokers, while no
        process was there to remove them. unfinished: also directories that a process had begun to remove.

        Looks only at directories that were there before this process registered: `state` has the registration, so it
        knows their topics. Other replica actors may be ahead of `state`, and have logs here of newer topics.
        """
        found_before, self._found = self._found, []
        for path in found_before:
            found = _NAME.fullmatch(path.name)
            if found is None:
                continue
            key = bytes.fromhex(found["topic_id"]), int(found["number"])
            topic = state.topics_by_id.get(key[0])
            if found["deleted"]:
                if unfinished:
                    self.removal.submit(str(path))
                continue
            if topic is None and key[0] not in state.deleted:
                log.warning("%s is left there: no topic is known that it belongs to, nor that one was deleted", path)
                continue
            if topic is not None and not self._given_away(topic, key[1]):
                continue
            try:
                self.remove(path, key)
            except PartitionInUse as error:
                log.debug("%s is left to who has it open: %s", path, error)
            except OSError as error:
                log.warning("%s cannot be removed: %s", path, error)

    def _given_away(self, topic: Topic, number: int) -> bool:
        return number < len(topic.partitions) and self._broker_id not in topic.partitions[number].replicas
