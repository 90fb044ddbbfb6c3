"""The state of the cluster's backup, as users see it."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from rayqueue.common.protocol.health import BackupReport


@dataclass(frozen=True)
class BackupStatus:
    """The state of the continuous backup.

    Attributes:
        uri: The value of `backup.uri`.
        number: The number of the newest backup, or `None` if there is none or the store has not responded yet.
        taken_ms: The time up to which the store has all committed writes, in milliseconds since the epoch, or `None`.
            It advances in an idle cluster too, although that writes no new backup.
        age_ms: The time since then, or `None`. A sudden loss of all disks would cost the writes of this time.
        size: The bytes of the newest backup, without the files of tiered topics.
        held_ms: The time for which the last backup has delayed commits, in milliseconds.
        is_overdue: Whether no backup has finished for three intervals plus 30 s, or none can without an operator.
        cause: Why the last attempt has failed, or what the running one is waiting for, or "".
        rejects_writes: The reason why the cluster rejects all writes, or "".
        cleanup_error: Why the store keeps objects that have expired, or "". The backups continue meanwhile.
    """

    uri: str
    number: int | None
    taken_ms: int | None
    age_ms: int | None
    size: int
    held_ms: float
    is_overdue: bool
    cause: str
    rejects_writes: str
    cleanup_error: str = ""

    @property
    def summary(self) -> str:
        """The location, the age and the present obstacle in one line."""
        age = "none yet" if self.age_ms is None else f"{self.age_ms / 1000:,.0f} s old"
        return f"{self.uri}, {age}. {self.cause}".removesuffix(". ")

    @property
    def problem(self) -> str:
        """The reason why the backup needs a person, or `""`."""
        if self.rejects_writes:
            return self.rejects_writes if self.cause in self.rejects_writes else f"{self.rejects_writes} {self.cause}"
        if self.cleanup_error and not self.is_overdue:
            return (
                f"The backups continue, but {self.uri} grows, because its cleanup fails. Let the coordinators read and "
                f"delete objects there. {self.cleanup_error}"
            )
        if not self.is_overdue:
            return ""
        if self.age_ms is None:
            return f"The first backup to {self.uri} has not finished. {self.cause}".rstrip()
        return f"The backup is overdue, and the last one is {self.age_ms / 1000:,.0f} s old. {self.cause}".rstrip()

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


def describe_backup(report: BackupReport) -> BackupStatus:
    """Converts the report of the active coordinator."""
    has_backup = report.taken_ms >= 0
    return BackupStatus(
        uri=report.uri,
        number=report.number or None,
        taken_ms=report.taken_ms if has_backup else None,
        age_ms=report.age_ms if has_backup else None,
        size=report.size,
        held_ms=report.held_ms,
        is_overdue=report.is_overdue,
        cause=report.cause,
        rejects_writes=report.rejects_writes,
        cleanup_error=report.cleanup_error,
    )
