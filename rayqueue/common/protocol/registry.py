"""The RPCs of the schema registry. Brokers serve the reads of native clients, and send changes to the controller."""

from __future__ import annotations

from rayqueue.common.protocol.api import Api, Empty, Name
from rayqueue.common.protocol.controller import ChangeResponse
from rayqueue.common.protocol.versions import ApiMessage
from rayqueue.common.schemas.schemas import SchemaType
from rayqueue.common.schemas.subjects import (
    Compatibility,
    CompatibilityPolicy,
    LinkedSchema,
    Mode,
    RegistryExtract,
    StoredSchema,
    SubjectVersion,
)

# To a broker


class GetSchemaRequest(ApiMessage):
    """Requests a schema. Protobuf is returned as a descriptor unless `as_source` is set."""

    schema_id: int
    as_source: bool = False


class GetSchemaResponse(ApiMessage):
    """The schema and its direct and indirect references. Each follows those that it refers to."""

    schemas: list[LinkedSchema]


class SubjectInfo(ApiMessage):
    """A subject with the settings that apply to it, and the type, the number and the id of its latest version."""

    subject: str
    compatibility: Compatibility
    mode: Mode
    schema_type: SchemaType
    latest_version: int
    latest_id: int
    version_count: int
    policy: CompatibilityPolicy = CompatibilityPolicy.STRICT


class ListSubjectsResponse(ApiMessage):
    """The subjects that the user may read, in the order of their names."""

    subjects: list[SubjectInfo]


class DescribeSubjectRequest(ApiMessage):
    """Requests the versions of a subject, with the deleted ones if `deleted` is set."""

    subject: Name
    deleted: bool = False


class DescribeSubjectResponse(ApiMessage):
    """A subject, and each version with the type of its schema, in ascending order."""

    info: SubjectInfo
    versions: list[tuple[SubjectVersion, SchemaType]]


GET_SCHEMA = Api(10_900, "GetSchema", GetSchemaRequest, GetSchemaResponse)
LIST_SUBJECTS = Api(10_901, "ListSubjects", Empty, ListSubjectsResponse)
DESCRIBE_SUBJECT = Api(10_902, "DescribeSubject", DescribeSubjectRequest, DescribeSubjectResponse)

# From a broker to the controller. Each request can be repeated.


class SyncRegistryRequest(ApiMessage):
    """Requests a metadata index that includes every completed change of the registry."""


class RegisterSchemaRequest(ApiMessage):
    """Adds a schema that the broker has checked to a subject, unless the subject has it.

    Attributes:
        digest: The result of `Registry.digest_of_check` at the broker. The request fails if it is outdated.
        schema_id: The id of an imported schema, or None.
        version: The number of an imported version, or None for the next one.
    """

    subject: str
    schema: StoredSchema
    digest: bytes
    schema_id: int | None = None
    version: int | None = None


class RegisterSchemaResponse(ChangeResponse):
    """The version that has the schema."""

    version: SubjectVersion


class DeleteVersionsRequest(ApiMessage):
    """Deletes versions of a subject. A permanent deletion applies only to versions that are already deleted."""

    subject: str
    versions: list[int]
    is_permanent: bool


class SetCompatibilityRequest(ApiMessage):
    """Sets the level and the policy of a subject or of `ALL_SUBJECTS`. None restores the default.

    Attributes:
        sets_level: Whether `compatibility` applies. Otherwise the level stays as it is.
        sets_policy: Whether `policy` applies. Otherwise the policy stays as it is.
    """

    subject: str
    compatibility: Compatibility | None
    policy: CompatibilityPolicy | None = None
    sets_level: bool = True
    sets_policy: bool = False


class SetModeRequest(ApiMessage):
    """Sets the mode of a subject or of `ALL_SUBJECTS`. Without `force`, an import can start only if it is empty."""

    subject: str
    mode: Mode | None
    force: bool = False


class RestoreSchemasRequest(ApiMessage):
    """Adds the versions of a restored topic in any mode. Later schemas get ids from `next_id` on."""

    extract: RegistryExtract
    next_id: int


SYNC_REGISTRY = Api(10_910, "SyncRegistry", SyncRegistryRequest, ChangeResponse, members_only=True, forwarded=True)
REGISTER_SCHEMA = Api(
    10_911, "RegisterSchema", RegisterSchemaRequest, RegisterSchemaResponse, members_only=True, forwarded=True
)
DELETE_VERSIONS = Api(
    10_912, "DeleteVersions", DeleteVersionsRequest, ChangeResponse, members_only=True, forwarded=True
)
SET_COMPATIBILITY = Api(
    10_913, "SetCompatibility", SetCompatibilityRequest, ChangeResponse, members_only=True, forwarded=True
)
SET_MODE = Api(10_914, "SetMode", SetModeRequest, ChangeResponse, members_only=True, forwarded=True)
RESTORE_SCHEMAS = Api(
    10_915, "RestoreSchemas", RestoreSchemasRequest, ChangeResponse, members_only=True, forwarded=True
)
