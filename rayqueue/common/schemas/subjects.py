"""The content of the schema registry: schemas with their ids, and subjects with their versions.

A *schema* has an id, which records carry. A *subject* is a numbered list of versions, each of which points to a schema.
A deleted version is hidden, but its schema can still be read by id. A permanent deletion removes the version, and a
schema is removed with its last version.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from rayqueue.common.config.names import is_topic_name
from rayqueue.common.schemas.schemas import ResolvedSchema, SchemaType
from rayqueue.errors import InvalidSchema, SchemaNotFound, SubjectNotFound, SubjectVersionNotFound

# The settings under this name are the defaults for all subjects.
ALL_SUBJECTS = ""
LATEST_VERSION = -1
MAX_ID = 2**31 - 1

MAX_SUBJECT_CHARACTERS = 512
MAX_SCHEMA_BYTES = 1 << 20
MAX_VERSIONS = 20_000
MAX_VERSIONS_PER_SUBJECT = 1_000
MAX_SUBJECT_SETTINGS = 20_000
# These limits apply to a schema with all its direct and indirect references. One that is reached twice counts twice.
MAX_REFERENCES = 1_000
MAX_REFERENCE_DEPTH = 50
MAX_RESOLVED_BYTES = 8 << 20
# The memory of a schema or a reference without its texts.
_ENTRY_BYTES = 256


class Compatibility(enum.StrEnum):
    """What a new version of a subject must be compatible with.

    `BACKWARD` means that the new schema can read the data of the latest version, and `FORWARD` means the reverse.
    `FULL` requires both. The transitive levels apply to all versions instead of the latest one.
    """

    NONE = "NONE"
    BACKWARD = "BACKWARD"
    BACKWARD_TRANSITIVE = "BACKWARD_TRANSITIVE"
    FORWARD = "FORWARD"
    FORWARD_TRANSITIVE = "FORWARD_TRANSITIVE"
    FULL = "FULL"
    FULL_TRANSITIVE = "FULL_TRANSITIVE"

    @property
    def is_backward(self) -> bool:
        """Whether the new schema must be able to read old data."""
        return self.startswith(("BACKWARD", "FULL"))

    @property
    def is_forward(self) -> bool:
        """Whether the old schemas must be able to read new data."""
        return self.startswith(("FORWARD", "FULL"))

    @property
    def is_transitive(self) -> bool:
        """Whether all versions count."""
        return self.endswith("TRANSITIVE")


class CompatibilityPolicy(enum.StrEnum):
    """How JSON Schemas are compared. `LENIENT` compares only the properties that both schemas describe."""

    STRICT = "STRICT"
    LENIENT = "LENIENT"


class Mode(enum.StrEnum):
    """Which changes a subject accepts. With `IMPORT`, a new version brings its id, and its compatibility is assumed."""

    READWRITE = "READWRITE"
    READONLY = "READONLY"
    IMPORT = "IMPORT"


class _Value(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The encoding options of the values in metadata records, RPCs and the object store."""


class SchemaReference(_Value, frozen=True):
    """A version of a subject that a schema uses under a name."""

    name: str
    subject: str
    version: int


class StoredSchema(_Value, frozen=True):
    """A valid schema.

    Attributes:
        text: The schema as it was registered. For Protobuf, it is always `.proto` source.
        descriptor: For Protobuf, the `FileDescriptorProto` in base64. It is "" for the other types.
        fingerprint: A hash that is equal for schemas which differ only in their spelling.
        guid: The UUID by which a record's header can name the schema.
    """

    schema_type: SchemaType
    text: str
    descriptor: str
    references: tuple[SchemaReference, ...]
    fingerprint: bytes
    guid: str

    @property
    def size(self) -> int:
        """The approximate memory of the schema, in bytes."""
        references = sum(_ENTRY_BYTES + len(one.name) + len(one.subject) for one in self.references)
        return _ENTRY_BYTES + len(self.text.encode()) + len(self.descriptor) + references


class SubjectVersion(_Value, frozen=True):
    """A version of a subject."""

    subject: str
    version: int
    schema_id: int
    is_deleted: bool = False


class SubjectSettings(_Value, frozen=True):
    """The settings that were set on a subject or on `ALL_SUBJECTS`."""

    compatibility: Compatibility | None = None
    mode: Mode | None = None


class LinkedSchema(_Value, frozen=True):
    """A schema that has the name and the id of each reference. `resolve` joins a list of them."""

    schema_id: int
    schema_type: SchemaType
    text: str
    references: tuple[tuple[str, int], ...]


class RegistryExtract(_Value, frozen=True):
    """Versions with their schemas, which can be added to another registry.

    Attributes:
        versions: Each version follows the versions that it refers to.
        compatibility: The level of each of the subjects that has its own.
    """

    versions: tuple[SubjectVersion, ...] = ()
    schemas: dict[int, StoredSchema] = {}
    compatibility: dict[str, Compatibility] = {}


class RegistrySize(NamedTuple):
    """The number of subjects and versions, including deleted ones, and the size of all schemas in bytes."""

    subjects: int
    versions: int
    schema_bytes: int


def topic_of(subject: str) -> str | None:
    """Returns the topic after which a subject is named, or None for a *shared* subject.

    Confluent's serializers use the names `<topic>-key`, `<topic>-value` and `<topic>-<record name>`. They register
    shared subjects under the name of a record or the path of a Protobuf file.
    """
    topic = subject.rpartition("-")[0]
    return topic if is_topic_name(topic) else None


def resolve(linked: Iterable[LinkedSchema]) -> dict[int, ResolvedSchema]:
    """Returns schemas by their id. Each must follow the schemas that it refers to."""
    resolved: dict[int, ResolvedSchema] = {}
    for one in linked:
        references = tuple((name, resolved[schema_id]) for name, schema_id in one.references)
        resolved[one.schema_id] = ResolvedSchema(one.schema_type, one.text, references)
    return resolved


class Registry:
    """The state of the registry. Only the replay of metadata records changes it.

    Attributes:
        schemas: The schemas by id.
        subjects: The versions of each subject by their number, in ascending order. It includes deleted versions.
        settings: The settings of each subject that has any, and of `ALL_SUBJECTS`.
        policies: The policy of each subject that has one, and of `ALL_SUBJECTS`.
        next_id: The id of the next new schema. An id is never assigned twice.
        revision: An object that is replaced by every change of the versions or the settings.
    """

    def __init__(self) -> None:
        self.schemas: dict[int, StoredSchema] = {}
        self.subjects: dict[str, dict[int, SubjectVersion]] = {}
        self.settings: dict[str, SubjectSettings] = {}
        self.policies: dict[str, CompatibilityPolicy] = {}
        self.next_id = 1
        self.revision = object()
        self._schema_bytes = 0
        self._version_count = 0
        self._ids_by_fingerprint: dict[bytes, set[int]] = {}
        self._ids_by_guid: dict[str, set[int]] = {}
        self._versions_by_id: dict[int, set[SubjectVersion]] = {}
        self._referrers: dict[tuple[str, int], set[int]] = {}
        self._subjects_by_topic: dict[str | None, set[str]] = {}

    # Changes

    def add_schema(self, schema_id: int, schema: StoredSchema) -> None:
        """Adds a schema. Its first version must follow."""
        self.schemas[schema_id] = schema
        self.next_id = max(self.next_id, schema_id + 1)
        self._index_schema(schema_id, schema, is_member=True)

    def put_version(self, version: SubjectVersion) -> None:
        """Adds a version, or changes whether it is deleted."""
        versions = self.subjects.setdefault(version.subject, {})
        if (previous := versions.get(version.version)) is not None:
            self._index_version(previous, is_member=False)
        is_in_order = previous is not None or version.version > next(reversed(versions), 0)
        versions[version.version] = version
        if not is_in_order:
            self.subjects[version.subject] = dict(sorted(versions.items()))
        self._index_version(version, is_member=True)

    def remove_version(self, subject: str, number: int) -> None:
        """Removes a version permanently, and its schema unless another version has it."""
        version = self.subjects[subject].pop(number)
        if not self.subjects[subject]:
            del self.subjects[subject]
        self._index_version(version, is_member=False)
        if version.schema_id not in self._versions_by_id:
            self._index_schema(version.schema_id, self.schemas.pop(version.schema_id), is_member=False)

    def put_settings(self, subject: str, settings: SubjectSettings) -> None:
        """Replaces the settings of a subject."""
        self.settings.pop(subject, None)
        if settings != SubjectSettings():
            self.settings[subject] = settings
        self.revision = object()

    def put_policy(self, subject: str, policy: CompatibilityPolicy | None) -> None:
        """Sets or removes the policy of a subject."""
        self.policies.pop(subject, None)
        if policy is not None:
            self.policies[subject] = policy

    def _index_schema(self, schema_id: int, schema: StoredSchema, is_member: bool) -> None:
        self._schema_bytes += schema.size if is_member else -schema.size
        _update_index(self._ids_by_fingerprint, schema.fingerprint, schema_id, is_member)
        _update_index(self._ids_by_guid, schema.guid, schema_id, is_member)
        for reference in schema.references:
            _update_index(self._referrers, (reference.subject, reference.version), schema_id, is_member)

    def _index_version(self, version: SubjectVersion, is_member: bool) -> None:
        subject = version.subject
        self._version_count += 1 if is_member else -1
        _update_index(self._versions_by_id, version.schema_id, version, is_member)
        _update_index(self._subjects_by_topic, topic_of(subject), subject, subject in self.subjects)
        self.revision = object()

    # Schemas

    @property
    def size(self) -> RegistrySize:
        """What the limits of the registry apply to."""
        return RegistrySize(len(self.subjects), self._version_count, self._schema_bytes)

    def schema(self, schema_id: int) -> StoredSchema:
        """Returns a schema, or raises `SchemaNotFound`."""
        if schema_id not in self.schemas:
            raise SchemaNotFound(
                f"Schema {schema_id} not found. If another registry has assigned this id, import its schemas."
            )
        return self.schemas[schema_id]

    def id_of_fingerprint(self, fingerprint: bytes) -> int | None:
        """Returns the id of a schema, or None. An import can have given one schema several ids."""
        return min(self._ids_by_fingerprint.get(fingerprint, ()), default=None)

    def id_of_guid(self, guid: str) -> int:
        """Returns the id of the schema with a UUID, or raises `SchemaNotFound`."""
        if guid not in self._ids_by_guid:
            raise SchemaNotFound(f"Schema {guid!r} not found. If it is from another registry, import its schemas.")
        return min(self._ids_by_guid[guid])

    def versions_of_schema(self, schema_id: int) -> list[SubjectVersion]:
        """Returns the versions that point to a schema, including deleted ones, in no particular order."""
        return list(self._versions_by_id.get(schema_id, ()))

    def referrers(self, version: SubjectVersion) -> list[int]:
        """Returns the ids of the schemas that refer to a version directly."""
        return sorted(self._referrers.get((version.subject, version.version), ()))

    def referenced(self, reference: SchemaReference) -> SubjectVersion:
        """Returns the version that a reference names, even if it is deleted. Raises `InvalidSchema` without one."""
        version = self.subjects.get(reference.subject, {}).get(reference.version)
        if version is None:
            raise InvalidSchema(
                f"The reference {reference.name!r} names version {reference.version} of subject "
                f"{reference.subject!r}, which does not exist. Register that schema first."
            )
        return version

    def link_references(self, references: Iterable[SchemaReference]) -> tuple[tuple[str, int], ...]:
        """Returns the name and the schema id of each reference."""
        return tuple((reference.name, self.referenced(reference).schema_id) for reference in references)

    def link(self, schema_ids: Iterable[int], as_source: bool = False) -> list[LinkedSchema]:
        """Returns schemas and all that they refer to, for `resolve`. Protobuf is compiled unless `as_source` is set."""
        linked: dict[int, LinkedSchema] = {}

        def visit(schema_id: int) -> None:
            if schema_id not in linked:
                schema = self.schema(schema_id)
                references = self.link_references(schema.references)
                for _, referenced_id in references:
                    visit(referenced_id)
                text = schema.text if as_source else schema.descriptor or schema.text
                linked[schema_id] = LinkedSchema(schema_id, schema.schema_type, text, references)

        for schema_id in schema_ids:
            visit(schema_id)
        return list(linked.values())

    def check_references(self, schema_type: SchemaType, references: Iterable[SchemaReference]) -> None:
        """Raises `InvalidSchema` unless the references of a new schema exist, have its type and meet the limits."""
        pending = [(reference, 1) for reference in references]
        count = size = 0
        while pending:
            reference, depth = pending.pop()
            schema = self.schemas[self.referenced(reference).schema_id]
            if schema.schema_type is not schema_type:
                raise InvalidSchema(f"The reference {reference.name!r} is {schema.schema_type}, not {schema_type}.")
            count += 1
            size += len(schema.descriptor or schema.text)
            if count + len(pending) > MAX_REFERENCES or depth > MAX_REFERENCE_DEPTH or size > MAX_RESOLVED_BYTES:
                raise InvalidSchema(
                    f"A schema can have at most {MAX_REFERENCES} direct and indirect references, {MAX_REFERENCE_DEPTH} "
                    f"levels deep and with {MAX_RESOLVED_BYTES} bytes in total. Combine or remove some of them."
                )
            pending += [(inner, depth + 1) for inner in schema.references]

    # Subjects

    def versions(self, subject: str, deleted: bool = False) -> list[SubjectVersion]:
        """Returns the versions of a subject in ascending order, optionally with the deleted ones. It can have none."""
        return [one for one in self.subjects.get(subject, {}).values() if deleted or not one.is_deleted]

    def existing_versions(self, subject: str, deleted: bool = False) -> list[SubjectVersion]:
        """Works like `versions`, but raises `SubjectNotFound` if there are none."""
        if not (versions := self.versions(subject, deleted)):
            raise SubjectNotFound(f"Subject {subject!r} not found. Run `rayqueue subject list` to see the subjects.")
        return versions

    def version(self, subject: str, number: int, deleted: bool = False) -> SubjectVersion:
        """Returns a version, or the `LATEST_VERSION`. Raises `SubjectNotFound` or `SubjectVersionNotFound`."""
        versions = self.existing_versions(subject, deleted)
        found = versions[-1] if number == LATEST_VERSION else self.subjects[subject].get(number)
        if found is None or (found.is_deleted and not deleted):
            raise SubjectVersionNotFound(
                f"Version {number} not found. The latest version of subject {subject!r} is {versions[-1].version}."
            )
        return found

    def next_version(self, subject: str) -> int:
        """Returns the number that a new version of a subject gets."""
        return next(reversed(self.subjects.get(subject, {})), 0) + 1

    def find_version(self, subject: str, fingerprint: bytes, deleted: bool = False) -> SubjectVersion | None:
        """Returns the latest version of a subject that has a schema, or None."""
        ids = self._ids_by_fingerprint.get(fingerprint, ())
        return next((one for one in reversed(self.versions(subject, deleted)) if one.schema_id in ids), None)

    def own_settings(self, subject: str) -> SubjectSettings:
        """Returns the settings that were set on a subject."""
        return self.settings.get(subject, SubjectSettings())

    def compatibility(self, subject: str) -> Compatibility:
        """Returns the level that applies to a subject."""
        own = self.own_settings(subject)
        default = self.own_settings(ALL_SUBJECTS)
        return own.compatibility or default.compatibility or Compatibility.BACKWARD

    def policy(self, subject: str) -> CompatibilityPolicy:
        """Returns the policy that applies to a subject."""
        return self.policies.get(subject) or self.policies.get(ALL_SUBJECTS, CompatibilityPolicy.STRICT)

    def mode(self, subject: str) -> Mode:
        """Returns the mode that applies to a subject."""
        return self.own_settings(subject).mode or self.own_settings(ALL_SUBJECTS).mode or Mode.READWRITE

    def versions_to_check(self, subject: str) -> list[SubjectVersion]:
        """Returns the versions with which a new version must be compatible."""
        level = self.compatibility(subject)
        if level is Compatibility.NONE or self.mode(subject) is Mode.IMPORT:
            return []
        return self.versions(subject) if level.is_transitive else self.versions(subject)[-1:]

    def digest_of_check(self, subject: str, references: Iterable[SchemaReference]) -> bytes:
        """Returns a hash of everything in the registry on which the check of a new version depends."""
        versions = [*self.versions_to_check(subject), *map(self.referenced, references)]
        fingerprints = [self.schemas[version.schema_id].fingerprint for version in versions]
        inputs = [self.compatibility(subject), fingerprints, self.policy(subject)]
        return hashlib.sha256(msgspec.msgpack.encode(inputs)).digest()

    def extract(self, topic: str, with_shared: bool) -> RegistryExtract:
        """Returns the subjects of a topic, optionally the shared subjects, and the versions that they refer to."""
        subjects = set(self._subjects_by_topic.get(topic, ()))
        if with_shared:
            subjects.update(self._subjects_by_topic.get(None, ()))
        versions: dict[SubjectVersion, None] = {}

        def visit(version: SubjectVersion) -> None:
            if version not in versions:
                for reference in self.schemas[version.schema_id].references:
                    visit(self.referenced(reference))
                versions[version] = None

        for subject in sorted(subjects):
            for version in self.subjects[subject].values():
                visit(version)
        levels = {subject: self.settings[subject].compatibility for subject in subjects & self.settings.keys()}
        return RegistryExtract(
            tuple(versions),
            {version.schema_id: self.schemas[version.schema_id] for version in versions},
            {subject: level for subject, level in levels.items() if level is not None},
        )


def _update_index[Key, Member](index: dict[Key, set[Member]], key: Key, member: Member, is_member: bool) -> None:
    members = index.setdefault(key, set())
    if is_member:
        members.add(member)
    else:
        members.discard(member)
    if not members:
        del index[key]
