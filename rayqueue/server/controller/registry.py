"""The controller's handlers for the schema registry.

The controller never parses a schema. A broker checks it against its own copy of the registry, and the controller
accepts the result only if the inputs of that check are still current. The response to a change waits for every
connected broker, so that a consumer finds a new id at any of them.
"""

# Decision: Schemas are metadata records like users and ACLs, and not the records of an internal topic.
# Reason: Every broker already has the metadata, and the controller already orders changes. The registry therefore does
#   not elect a leader or load a separate log.
# Cost: Every process keeps all schemas in memory, so their total size has a limit.

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from msgspec.structs import replace

from rayqueue.common.metadata.records import (
    BROKER,
    Record,
    RegistryIdsRecord,
    RegistrySchemaRecord,
    RemoveSubjectVersionRecord,
    SubjectPolicyRecord,
    SubjectSettingsRecord,
    SubjectVersionRecord,
)
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol import registry as rpc
from rayqueue.common.protocol.controller import ChangeResponse
from rayqueue.common.schemas.subjects import (
    ALL_SUBJECTS,
    MAX_ID,
    MAX_SUBJECT_SETTINGS,
    MAX_VERSIONS,
    MAX_VERSIONS_PER_SUBJECT,
    CompatibilityPolicy,
    Mode,
    Registry,
    RegistryExtract,
    SubjectSettings,
    SubjectVersion,
)
from rayqueue.errors import SchemaConflict, SchemaInUse, SchemaOperationNotPermitted, SubjectChanged
from rayqueue.server.controller.result import ControllerResult

_FREE_SPACE = "Delete versions that are not in use permanently"


def sync_registry(state: ClusterState, _: rpc.SyncRegistryRequest) -> ControllerResult:
    """Returns the current metadata index."""
    return ControllerResult([], ChangeResponse(-1))


def register_schema(state: ClusterState, request: rpc.RegisterSchemaRequest) -> ControllerResult:
    """Adds a version to a subject, unless the subject has it.

    Raises:
        SubjectChanged: The broker must check the schema again.
    """
    registry = state.registry
    subject = request.subject
    schema = request.schema
    existing = registry.find_version(subject, schema.fingerprint)
    if existing and request.schema_id in (None, existing.schema_id) and request.version in (None, existing.version):
        return _await_brokers(state, [], rpc.RegisterSchemaResponse(-1, existing))
    check_mode(registry, subject, is_import=request.schema_id is not None)
    if request.digest != registry.digest_of_check(subject, schema.references):
        raise SubjectChanged(f"Subject {subject!r} has changed during the check of the schema. Retry the request.")
    registry.check_references(schema.schema_type, schema.references)
    schema_id = request.schema_id or registry.id_of_fingerprint(schema.fingerprint) or registry.next_id
    number = request.version or registry.next_version(subject)
    if max(schema_id, number) > MAX_ID:
        raise SchemaOperationNotPermitted(f"The next id or version would exceed {MAX_ID}. Import the schema instead.")
    version = SubjectVersion(subject, number, schema_id)
    records = records_for(state, RegistryExtract((version,), {schema_id: schema}))
    return _await_brokers(state, records, rpc.RegisterSchemaResponse(-1, version))


def check_mode(registry: Registry, subject: str, is_import: bool) -> None:
    """Raises `SchemaOperationNotPermitted` unless a subject accepts a new version."""
    needed = Mode.IMPORT if is_import else Mode.READWRITE
    if registry.mode(subject) is not needed:
        raise SchemaOperationNotPermitted(
            f"Subject {subject!r} is in the mode {registry.mode(subject)}, and a new schema "
            f"{'with' if is_import else 'without'} an id needs the mode {needed}. Set it with PUT /mode/{subject}."
        )


def restore_schemas(state: ClusterState, request: rpc.RestoreSchemasRequest) -> ControllerResult:
    """Adds the versions of a restored topic."""
    records = records_for(state, request.extract)
    if request.next_id > state.registry.next_id:
        records.append(RegistryIdsRecord(request.next_id))
    return _await_brokers(state, records, ChangeResponse(-1))


def records_for(state: ClusterState, extract: RegistryExtract) -> list[Record]:
    """Returns the records that add what the registry lacks of an extract.

    Raises:
        SchemaConflict: An id or a version stands for another schema in the registry.
        SchemaOperationNotPermitted: The registry would exceed a limit.
    """
    registry = state.registry
    new_schemas = {key: schema for key, schema in extract.schemas.items() if key not in registry.schemas}
    for schema_id, schema in extract.schemas.items():
        if registry.schemas.get(schema_id, schema).fingerprint != schema.fingerprint:
            raise SchemaConflict(f"The registry has another schema with the id {schema_id}, and ids never change.")
    new_versions: dict[tuple[str, int], SubjectVersion] = {}
    for version in extract.versions:
        for reference in extract.schemas[version.schema_id].references:
            if (reference.subject, reference.version) not in new_versions:
                registry.referenced(reference)
        existing = registry.subjects.get(version.subject, {}).get(version.version)
        if existing is None:
            new_versions[version.subject, version.version] = version
        elif existing.schema_id != version.schema_id:
            raise SchemaConflict(
                f"Version {version.version} of subject {version.subject!r} has the schema {existing.schema_id}, not "
                f"{version.schema_id}, and versions never change."
            )
    _check_limits(state, list(new_versions.values()), sum(schema.size for schema in new_schemas.values()))
    records: list[Record] = [RegistrySchemaRecord(*item) for item in new_schemas.items()]
    records += map(SubjectVersionRecord, new_versions.values())
    for subject, level in extract.compatibility.items():
        if subject not in registry.subjects and subject not in registry.settings:
            records += _settings_records(registry, subject, SubjectSettings(level))
    return records


def _check_limits(state: ClusterState, versions: list[SubjectVersion], schema_bytes: int) -> None:
    registry = state.registry
    max_bytes = state.config.schema_registry_max_bytes
    if schema_bytes and registry.size.schema_bytes + schema_bytes > max_bytes:
        raise SchemaOperationNotPermitted(
            f"The schemas would exceed schema.registry.max.bytes ({max_bytes}). {_FREE_SPACE}, or raise that setting."
        )
    if registry.size.versions + len(versions) > MAX_VERSIONS:
        raise SchemaOperationNotPermitted(f"The registry can have at most {MAX_VERSIONS} versions. {_FREE_SPACE}.")
    for subject, added in Counter(version.subject for version in versions).items():
        if len(registry.subjects.get(subject, ())) + added > MAX_VERSIONS_PER_SUBJECT:
            raise SchemaOperationNotPermitted(
                f"Subject {subject!r} can have at most {MAX_VERSIONS_PER_SUBJECT} versions. {_FREE_SPACE}."
            )


def delete_versions(state: ClusterState, request: rpc.DeleteVersionsRequest) -> ControllerResult:
    """Deletes versions. A subject's settings are removed with its last version.

    Raises:
        SchemaInUse: A schema that would outlast one of the versions refers to it.
    """
    registry = state.registry
    subject = request.subject
    numbers = set(request.versions)
    if registry.mode(subject) is Mode.READONLY:
        raise SchemaOperationNotPermitted(f"Subject {subject!r} is read-only. Change that with PUT /mode/{subject}.")
    versions = registry.versions(subject, deleted=True)
    selected = [one for one in versions if one.version in numbers and one.is_deleted == request.is_permanent]
    doomed = set(selected)
    for schema_id, version in {key: one for one in selected for key in registry.referrers(one)}.items():
        others = (one for one in registry.versions_of_schema(schema_id) if one not in doomed)
        if any(request.is_permanent or not one.is_deleted for one in others):
            raise SchemaInUse(
                f"Schema {schema_id} refers to version {version.version} of subject {subject!r}. Delete the versions "
                f"that have that schema{' permanently' if request.is_permanent else ''} first."
            )
    records: list[Record]
    if request.is_permanent:
        records = [RemoveSubjectVersionRecord(subject, version.version) for version in selected]
        if selected and selected == versions:
            records += _settings_records(registry, subject, SubjectSettings())
            records += _policy_records(registry, subject, None)
    else:
        records = [SubjectVersionRecord(replace(version, is_deleted=True)) for version in selected]
    return _await_brokers(state, records, ChangeResponse(-1))


def set_compatibility(state: ClusterState, request: rpc.SetCompatibilityRequest) -> ControllerResult:
    """Sets or removes a level and a policy of compatibility. They apply to later versions."""
    registry = state.registry
    subject = request.subject
    records: list[Record] = []
    if request.sets_level:
        settings = replace(registry.own_settings(subject), compatibility=request.compatibility)
        records += _settings_records(registry, subject, settings)
    if request.sets_policy:
        records += _policy_records(registry, subject, request.policy)
    return _await_brokers(state, records, ChangeResponse(-1))


def set_mode(state: ClusterState, request: rpc.SetModeRequest) -> ControllerResult:
    """Sets or removes a mode."""
    registry = state.registry
    subject = request.subject
    if request.mode is Mode.IMPORT and registry.mode(subject) is not Mode.IMPORT and not request.force:
        subjects = registry.subjects if subject == ALL_SUBJECTS else [subject]
        if any(map(registry.versions, subjects)):
            raise SchemaOperationNotPermitted(
                "Schemas have been registered already, and their ids may conflict with the imported ones. To import "
                "nevertheless, add ?force=true to the request."
            )
    settings = replace(registry.own_settings(subject), mode=request.mode)
    return _await_brokers(state, _settings_records(registry, subject, settings), ChangeResponse(-1))


def _settings_records(registry: Registry, subject: str, settings: SubjectSettings) -> list[Record]:
    if settings == registry.own_settings(subject):
        return []
    _check_room(registry.settings, subject)
    return [SubjectSettingsRecord(subject, settings)]


def _policy_records(registry: Registry, subject: str, policy: CompatibilityPolicy | None) -> list[Record]:
    if policy == registry.policies.get(subject):
        return []
    _check_room(registry.policies, subject)
    return [SubjectPolicyRecord(subject, policy)]


def _check_room(subjects: Collection[str], subject: str) -> None:
    if subject != ALL_SUBJECTS and subject not in subjects and len(subjects) >= MAX_SUBJECT_SETTINGS:
        raise SchemaOperationNotPermitted(
            f"At most {MAX_SUBJECT_SETTINGS} subjects can have their own settings. Set a default with PUT /config."
        )


def _await_brokers(state: ClusterState, records: list[Record], response: ChangeResponse) -> ControllerResult:
    return ControllerResult(records, response, frozenset((broker_id, BROKER) for broker_id in state.brokers).copy)
