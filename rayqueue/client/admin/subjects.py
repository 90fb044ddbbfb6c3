"""The admin client's operations on the schema registry, and their results."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import Any

from rayqueue.client.admin.core import AdminCore
from rayqueue.client.arguments import as_int64, check_text
from rayqueue.common.protocol import registry
from rayqueue.common.protocol.api import Empty
from rayqueue.common.schemas.schemas import ResolvedSchema
from rayqueue.common.schemas.subjects import resolve
from rayqueue.common.text.excerpts import quoted
from rayqueue.common.util.dependencies import RECORD_DECODERS, Dependency
from rayqueue.errors import ConfigError, SubjectVersionNotFound


@dataclass(frozen=True)
class SubjectSummary:
    """A subject of the schema registry.

    Attributes:
        subject: The name of the subject, such as `"orders-value"`.
        schema_type: The type of its latest version: `"AVRO"`, `"PROTOBUF"` or `"JSON"`.
        latest_version: The number of that version.
        latest_id: The id of that version's schema.
        version_count: The number of versions.
        compatibility: The level that a new version must meet, such as `"BACKWARD"`.
        mode: `"READWRITE"`, `"READONLY"` or `"IMPORT"`.
        compatibility_policy: `"STRICT"` or `"LENIENT"`. It decides how JSON Schemas are compared.
    """

    subject: str
    schema_type: str
    latest_version: int
    latest_id: int
    version_count: int
    compatibility: str
    mode: str
    compatibility_policy: str = field(default="STRICT", kw_only=True)

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


@dataclass(frozen=True)
class SubjectVersionDescription:
    """A version of a subject.

    Attributes:
        version: The number of the version.
        schema_id: The id of its schema, which records carry. Pass it to `AdminClient.get_schema`.
        schema_type: `"AVRO"`, `"PROTOBUF"` or `"JSON"`.
        is_deleted: Whether the version has been deleted, but not permanently.
    """

    version: int
    schema_id: int
    schema_type: str
    is_deleted: bool


@dataclass(frozen=True)
class SubjectDescription(SubjectSummary):
    """A `SubjectSummary` with the subject's versions.

    Attributes:
        versions: The versions in ascending order.
    """

    versions: list[SubjectVersionDescription]

    def schema_id_of(self, version: int | None = None) -> int:
        """Returns the id of a version's schema, by default of the latest one.

        Raises:
            SubjectVersionNotFound: `versions` does not have the version.
        """
        for one in self.versions:
            if one.version == (self.latest_version if version is None else version):
                return one.schema_id
        raise SubjectVersionNotFound(
            f"Subject {self.subject!r} has no version {version}. Its latest version is {self.latest_version}."
        )


def _summarize_subject(info: registry.SubjectInfo) -> SubjectSummary:
    """Converts an entry of a broker's response."""
    return SubjectSummary(
        subject=info.subject,
        schema_type=info.schema_type.value,
        latest_version=info.latest_version,
        latest_id=info.latest_id,
        version_count=info.version_count,
        compatibility=info.compatibility.value,
        mode=info.mode.value,
        compatibility_policy=info.policy.value,
    )


def needed_decoders(subjects: list[SubjectSummary]) -> dict[Dependency, str]:
    """Returns the packages that decode the records of some subjects, each with a sentence that names one subject."""
    needed: dict[Dependency, str] = {}
    for subject in subjects:
        reason = f"The subject {subject.subject!r} has the type {subject.schema_type}."
        needed.setdefault(RECORD_DECODERS[subject.schema_type], reason)
    return needed


async def list_subjects(core: AdminCore) -> list[SubjectSummary]:
    response = await core.ask_broker(registry.LIST_SUBJECTS, Empty())
    return [_summarize_subject(info) for info in response.subjects]


async def describe_subject(core: AdminCore, subject: str, deleted: bool = False) -> SubjectDescription:
    request = registry.DescribeSubjectRequest(check_text(subject, "The subject"), bool(deleted))
    response = await core.ask_broker(registry.DESCRIBE_SUBJECT, request)
    versions = [
        SubjectVersionDescription(one.version, one.schema_id, schema_type.value, one.is_deleted)
        for one, schema_type in response.versions
    ]
    return SubjectDescription(**_summarize_subject(response.info).to_dict(), versions=versions)


async def get_schema(core: AdminCore, schema_id: int, as_source: bool = False) -> ResolvedSchema:
    number = as_int64(schema_id)
    if number is None:
        raise ConfigError(f"A schema id must be an integer, not {quoted(schema_id)}.")
    response = await core.ask_broker(registry.GET_SCHEMA, registry.GetSchemaRequest(number, bool(as_source)))
    return resolve(response.schemas)[number]
