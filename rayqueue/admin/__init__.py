"""The blocking admin client. `rayqueue.aio.AdminClient` is its asyncio counterpart.

The other modules of this package are the operations that read or write records, so they need a consumer or a producer.
An operation that only sends requests belongs in `rayqueue.client.admin`.
"""

from __future__ import annotations

import dataclasses
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from datetime import datetime
from typing import Any, Concatenate

from rayqueue.admin import dead_letters, ledgers, replay
from rayqueue.admin.runner import OperationRunner
from rayqueue.client.admin import (
    access,
    cluster,
    group_deletion,
    group_findings,
    groups,
    offset_resets,
    queues,
    restores,
    rollbacks,
    schema_changes,
    settings,
    stages,
    subjects,
    topics as topic_operations,
    transactions,
)
from rayqueue.client.admin.core import AdminCore, admin_settings
from rayqueue.client.admin.descriptions import (
    BrokerDescription,
    ClusterDescription,
    GroupDescription,
    GroupSummary,
    NewTopic,
    OffsetReset,
    PartitionDescription,
    PartitionReassignment,
    QuotaDescription,
    TopicDescription,
    UserDescription,
    format_partitions,
)
from rayqueue.client.admin.queues import DeadLetter, QueueDescription, ResendResult, open_queue_request
from rayqueue.client.admin.restores import RestoredPartition, StoredTopic, TopicRestore
from rayqueue.client.admin.schema_changes import FieldPath, FieldType, SchemaEdit, SchemaVersion
from rayqueue.client.admin.settings import AffectedTopic, ConfigEntry
from rayqueue.client.admin.stages import STOP_TIMEOUT_S
from rayqueue.client.admin.subjects import SubjectDescription, SubjectSummary, SubjectVersionDescription
from rayqueue.client.admin.transactions import TransactionDescription
from rayqueue.client.arguments import PartitionLike, PartitionMap, limited_list
from rayqueue.client.conversion.schema_arguments import SchemaLike
from rayqueue.client.kafka_names import methods_reject_kafka_names
from rayqueue.client.network.blocking_driver import BlockingDriver
from rayqueue.client.network.scheduler import Operation
from rayqueue.common.config.clients import AdminConfig
from rayqueue.common.config.names import GROUPS_TOPIC, TRANSACTION_STATE_TOPIC
from rayqueue.common.health.backup import BackupStatus
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.common.health.stages import SourceFile, StageDescription, StageStatus
from rayqueue.common.health.status import LONG_TRANSACTION_S, GroupStatus, TransactionStatus
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.ledger import RetryRows
from rayqueue.common.schemas.schemas import ResolvedSchema
from rayqueue.common.security.acls import Acl
from rayqueue.errors import GroupNotFound, RayQueueError
from rayqueue.types import Duration, TopicPartition

__all__ = [
    "AdminClient",
    "AffectedTopic",
    "BackupStatus",
    "BrokerDescription",
    "ClusterDescription",
    "ConfigEntry",
    "DeadLetter",
    "NewTopic",
    "PartitionDescription",
    "PartitionReassignment",
    "QueueDescription",
    "QuotaDescription",
    "ResendResult",
    "ResolvedSchema",
    "RestoredPartition",
    "SchemaVersion",
    "SourceFile",
    "StageDescription",
    "StageStatus",
    "StoredTopic",
    "SubjectDescription",
    "SubjectSummary",
    "SubjectVersionDescription",
    "TopicDescription",
    "TopicRestore",
    "TransactionDescription",
    "UserDescription",
]


# Users request the status when something is wrong, so it does not wait long for servers that do not respond.
STATUS_TIMEOUT_MS = 3_000
STATUS_MAX_GROUPS = 100


@methods_reject_kafka_names
class AdminClient:
    """Manages topics, partitions, groups, queues, transactions and leaders.

    All methods block until the change has taken effect. If the cluster is unreachable, they raise a retriable error
    after `request.timeout.ms`. Use the client in a `with` block or call `close`.

    The client is thread-safe, and it keeps working in a forked child. It is pickled as its settings, so you can pass it
    to a Ray task.

    Args:
        config: A dict of settings by their dotted names, or just the bootstrap servers as a string or a list.
        **settings: The same settings as keyword arguments, such as `bootstrap_servers`, `cluster` and `token`.

    Raises:
        ConfigError: A setting is unknown or invalid.
    """

    def __init__(self, config: Mapping[str, Any] | str | Sequence[str] | None = None, /, **settings: Any) -> None:
        self._settings = admin_settings(config, settings)
        self._config = AdminConfig.parse(self._settings)
        self._operations = OperationRunner(self._settings)
        self._session = self._open()

    def _open(self) -> tuple[BlockingDriver, AdminCore]:
        driver = BlockingDriver(self._config, "rayqueue-admin")
        driver.manage(self)
        return driver, AdminCore(driver.metadata)

    def _run[**P, T](
        self, method: Callable[Concatenate[AdminCore, P], Operation[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        self._operations.check_open()
        if self._session[0].forked:
            self._session = self._open()
        driver, core = self._session
        return driver.run(method(core, *args, **kwargs))

    def __repr__(self) -> str:
        return f"AdminClient({self._config.bootstrap_servers!r})"

    def __reduce__(self) -> tuple[type[AdminClient], tuple[dict[str, Any]]]:
        return type(self), (self._settings,)

    def __enter__(self) -> AdminClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections. Calls that are in progress raise `ClientClosed`. Closing twice has no effect."""
        self._operations.close()
        self._session[0].close()

    # Topics

    def create_topic(
        self,
        name: str,
        partitions: int = 1,
        replication_factor: int | None = None,
        config: Mapping[str, Any] | None = None,
        schema: SchemaLike | None = None,
        key_column: str | None = None,
        exist_ok: bool = False,
    ) -> None:
        """Creates a topic and waits until every partition has a leader.

        Args:
            name: 1 to 249 characters from `a-z`, `A-Z`, `0-9`, `.`, `_` and `-`.
            partitions: The number of partitions.
            replication_factor: The number of replicas of each partition. The default is the cluster's
                `default.replication.factor`.
            config: Topic settings, such as `{"retention.ms": "7d"}`.
            schema: The columns of a typed topic, as a `pyarrow.Schema`, the schema of a Ray dataset, a class, or
                a dict such as `{"city": str, "km": pa.float32(), "stops": "list<string>"}`. Consumers receive the same
                types, including extension types. Without a schema, the topic is untyped and stores keys, values and
                headers as bytes. A DataFrame, a Table or a RecordBatch gives its schema, and its rows are not written.
            key_column: The column of `schema` that serves as the record key.
            exist_ok: Whether to succeed if this topic already exists. It may have more partitions or a later schema.
                It keeps a different replication factor, retention or other setting, and the client logs a warning.

        Raises:
            TopicAlreadyExists: The topic exists. With `exist_ok`, it has fewer partitions, or its data has another
                meaning: it differs in the schema, the key column, `partitioner`, `partition.by`, `cleanup.policy` or
                `message.timestamp.type`.
            InvalidTopic: The name is invalid.
            InvalidPartitions: The number of partitions is out of range.
            InvalidReplicationFactor: The replication factor is below 1 or above the number of brokers.
            SchemaMismatch: The schema has an unsupported type or a repeated column name.
            ConfigError: A setting is unknown or invalid.
            RequestTimeout: A leader was not ready within 30 seconds. The topic may have been created.
        """
        self._run(
            topic_operations.create_topic,
            NewTopic(name, partitions, replication_factor, config, schema, key_column),
            exist_ok,
        )

    def create_topics(self, topics: Sequence[NewTopic]) -> None:
        """Creates several topics. The operation is not atomic.

        Raises:
            RayQueueError: A topic could not be created, for one of the reasons listed under `create_topic`. The message
                lists the topics that were created.
        """
        self._run(topic_operations.create_topics, _evaluated(topics))

    def delete_topic(self, name: str) -> None:
        """Permanently deletes a topic and its records, including those in the object store.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
            RequestTimeout: The topic was deleted, but a running broker has not removed its replicas in time.
        """
        self._run(topic_operations.delete_topic, name)

    def create_backup(self, timeout: Duration = restores.BACKUP_TIMEOUT_S) -> BackupStatus:
        """Takes a backup now, and returns when the store has every write that was acknowledged before the call.

        The backup stays for `backup.retention.ms`. Of many in one hour, the first three and the last three stay.
        The call also looks for the tiered files that a restore needs, if their store responds within the timeout.

        Args:
            timeout: The maximum time to wait, in seconds. The backup continues after it.

        Raises:
            ConfigError: The cluster has no `backup.uri`, or the store denies the access.
            CorruptRemoteObject: The backup was taken, but it needs a tiered file that is lost.
            RemoteStorageError: The backup has not finished in time. The message names the cause.
            RemoteLogFenced: Another cluster has restored the backup, or the disks are older than it.
        """
        return self._run(restores.create_backup, timeout)

    def list_stored_topics(self, uri: str | os.PathLike[str] | None = None) -> list[StoredTopic]:
        """Returns the topics that can be restored from an object store, in the order of their names.

        The call changes nothing in the store.

        Args:
            uri: The `remote.storage.uri` of the cluster that wrote the topics. The default is this cluster's.

        Raises:
            ConfigError: The URI is invalid, or there is no default.
            RemoteStorageError: The store cannot be reached.
        """
        return self._run(restores.list_stored_topics, uri)

    def restore_topic(
        self,
        name: str,
        uri: str | os.PathLike[str] | None = None,
        *,
        replication_factor: int | None = None,
        schemas: bool = True,
        force: bool = False,
        read_only: bool = False,
    ) -> TopicRestore:
        """Attaches a tiered topic from an object store to this cluster, without copying its records.

        The topic gets its records, its schema versions and its settings back. Only a backup (`backup.uri`) restores
        groups and stages. If the cluster that owns the files has shut down cleanly, this cluster becomes the owner.
        Otherwise you must pass `read_only` or `force`, and the records that were not uploaded are missing.

        Args:
            name: The name of the topic. It can be a new name if `uri` is the topic's own directory.
            uri: The `remote.storage.uri` of the old cluster, or the topic's directory in it. The default is this
                cluster's `remote.storage.uri`.
            replication_factor: The number of replicas. The default is the old one, as far as there are enough brokers.
            schemas: Whether to add the topic's schemas to the schema registry, with their ids.
            force: Whether to take the files from an owner that has not shut down cleanly, for example because it is
                lost. If it is still running, it can no longer upload. Deleting the topic here deletes the files.
            read_only: Whether to leave the files to their owner. This cluster then never writes or deletes one. The
                topic follows the owner's uploads, and rejects writes with `InvalidTopic`.

        Returns:
            How far the records of each partition reach.

        Raises:
            UnknownTopicOrPartition: The store has no such topic.
            TopicAlreadyExists: This cluster has a topic with the name, or a topic that uses the same files.
            ConfigError: The owner may still be running, or the store has several topics with the name.
            SchemaConflict: The schema registry uses one of the topic's ids or versions for another schema.
            RemoteStorageError: The store cannot be reached. You can repeat the call.
            CorruptRemoteObject: An object of the topic is missing or corrupt. Nothing was changed.
            UnsupportedVersion: A newer release has written the topic.
        """
        return self._run(restores.restore_topic, name, uri, replication_factor, schemas, force, read_only)

    def rebuild_manifests(self, name: str) -> list[int]:
        """Replaces the lost manifests of a tiered topic, so that its uploads and the reads of its history continue.

        A manifest lists the files of a partition. The new one has the same records, which come from the files in the
        store and from the leader's disk. The call deletes nothing, and it leaves intact partitions alone.

        Returns:
            The partitions that have received a new manifest.

        Raises:
            ConfigError: The topic is not tiered.
            CorruptRemoteObject: Some records of a partition are lost too. The message explains how to give them up.
            RemoteStorageError: The store cannot be reached. You can repeat the call.
        """
        return self._run(restores.rebuild_manifests, name)

    def list_remote_files(self, name: str) -> list[str]:
        """Returns the URIs of the Parquet files that contain each uploaded record of a tiered topic once.

        A listed file remains in the store for `file.delete.delay.ms` after a merge or retention has replaced it.

        After `delete_records`, the call waits up to 10 seconds for the rewrite of a file that has lost only some of
        its records. If the file is not rewritten by then, the call logs a warning and lists it as it is.

        Args:
            name: The name of the topic.

        Returns:
            The URIs, which are plain paths if the store is a directory. The files with the newest version of the
            schema come first. Those with the same version are in the order of their partitions and offsets.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
            ConfigError: The topic is not tiered.
            RemoteStorageError: The broker cannot reach the store.
            CorruptRemoteObject: A manifest is missing or corrupt.
        """
        return self._run(restores.list_remote_files, name)

    def create_partitions(self, name: str, partitions: int, *, force: bool = False) -> None:
        """Increases the number of partitions of a topic (KIP-195).

        Existing records stay in their partitions. New records with the same key may go to a different partition.

        Args:
            name: The name of the topic.
            partitions: The new total number of partitions.
            force: Whether to add them to a compacted topic that has records. A key that moves then keeps its old value
                in its old partition, also after you have deleted the key. Readers of the table raise `AmbiguousKey`.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
            InvalidPartitions: The new total is not greater than the current number. Without `force`, it is also raised
                for a compacted topic that has records, or whose leaders do not respond.
        """
        self._run(topic_operations.create_partitions, name, partitions, force)

    def list_topics(self, internal: bool = False) -> list[str]:
        """Returns the sorted names of all topics. `internal=True` includes topics such as `__consumer_offsets`."""
        return self._run(topic_operations.list_topics, internal)

    def describe_topic(self, name: str) -> TopicDescription:
        """Returns a topic's schema, settings and partitions, with their leaders, replicas, offsets and sizes.

        If a leader does not respond within 3 seconds, its partitions have `None` as offsets and the reason in `error`.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
        """
        return self.describe_topics([name])[0]

    def describe_topics(self, names: Iterable[str] | None = None, internal: bool = False) -> list[TopicDescription]:
        """Describes several topics, like `describe_topic`.

        Args:
            names: The topics, in the order of the result. The default is all topics, sorted by name.
            internal: Whether the default includes internal topics.

        Raises:
            UnknownTopicOrPartition: One of the topics does not exist.
        """
        return self._run(topic_operations.describe_topics, _evaluated(names), internal)

    def alter_topic_schema(
        self,
        name: str,
        *,
        add: Mapping[FieldPath, FieldType] | None = None,
        rename: Mapping[FieldPath, str] | None = None,
        drop: Iterable[FieldPath] | None = None,
        widen: Mapping[FieldPath, FieldType] | None = None,
        make_optional: Iterable[FieldPath] | None = None,
        schema: SchemaLike | None = None,
        dry_run: bool = False,
    ) -> SchemaVersion:
        """Changes the schema of a typed topic while its producers and consumers run.

        All changes of one call become one version, or none of them applies. Stored records are not rewritten. Readers
        get them in the current schema, with nulls for fields that were added later. Producers can continue with the
        former name of a field, and their values for a dropped field are discarded. The rules are those of Apache
        Iceberg's schema evolution.

        A nested field is given by its path, such as `"address.zip"` or `("address", "zip")`. A path leads through
        lists and through the values of maps without naming them. A type is an Arrow type, or its text form such as
        `"list<int32>"`.

        Args:
            name: The name of the topic.
            add: The type of each new field. New fields are optional. A field that reuses the name of a dropped one
                does not have the old values.
            rename: The new name of each field.
            drop: The fields to remove. The key column and the column in `partition.by` cannot be dropped.
            widen: The new type of each field. An integer can get more bits, a float can get more bits, and a decimal
                can get more digits before the decimal point.
            make_optional: The required fields that may be null from now on.
            schema: The whole schema that the topic should have after the other changes. Fields are matched by name,
                and are added, widened, made optional and reordered as necessary. A rename is never inferred, and a
                field that this schema lacks must be named in `drop`. If the topic already has this schema, the call
                changes nothing.
            dry_run: Whether to check the change and return its result without applying it.

        Returns:
            The resulting version. Its `changes` are empty if the call had nothing to change.

        Raises:
            IncompatibleSchema: A field does not exist, a change breaks a rule, or the topic is untyped. The attribute
                `field` has the path of the field.
            UnknownTopicOrPartition: The topic does not exist.
            BrokerNotAvailable: The change gives a name another meaning, but a partition has no leader that could apply
                it. The schema is unchanged.
            RequestTimeout: A replica has not applied the change. The message states whether the schema was changed.
        """
        edit = SchemaEdit.of(add, rename, drop, widen, make_optional, schema)
        return self._run(schema_changes.alter_topic_schema, name, edit, dry_run)

    def describe_schema_history(self, name: str) -> list[SchemaVersion]:
        """Returns all versions of a topic's schema, oldest first. An untyped topic has none.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
        """
        return self._run(schema_changes.describe_schema_history, name)

    def describe_topic_config(self, name: str) -> dict[str, ConfigEntry]:
        """Returns every setting of a topic by its dotted name, with its effective value and the origin of that value.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
        """
        return self._run(settings.describe_topic_config, name)

    def alter_topic_config(self, name: str, config: Mapping[str, Any]) -> None:
        """Changes settings of a topic and waits until all online replicas have applied them (KIP-339).

        Args:
            name: The name of the topic.
            config: The settings to change. A value of `None` restores the default. Other settings are unchanged.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
            ConfigError: A setting is unknown, is invalid, or contradicts another setting.
            RequestTimeout: A replica did not apply the change within 30 seconds. The change is not rolled back.
        """
        self._run(settings.alter_topic_config, name, config)

    def describe_group_config(self, group: str) -> dict[str, ConfigEntry]:
        """Returns every setting of a share group by its dotted name. The group need not exist."""
        return self._run(settings.describe_group_config, group)

    def alter_group_config(self, group: str, config: Mapping[str, Any]) -> None:
        """Changes settings of a share group, and waits until the leaders have applied them.

        The group need not exist. Deleting the group also deletes its settings.

        Args:
            group: The group id.
            config: The settings to change. A value of `None` restores the default. Other settings are unchanged.

        Raises:
            ConfigError: A setting is unknown or invalid, or the dead-letter topic cannot receive dead letters.
        """
        self._run(settings.alter_group_config, group, config)

    def describe_cluster_config(self) -> dict[str, ConfigEntry]:
        """Returns every broker setting and topic default by its dotted name, with its stored value, origin and scope.

        A stored value whose scope is not `"dynamic"` may still wait for a restart. `rayqueue.status` lists those.
        """
        return self._run(settings.describe_cluster_config)

    def alter_cluster_config(self, config: Mapping[str, Any]) -> None:
        """Changes broker settings and topic defaults atomically (KIP-226). The cluster keeps them across restarts.

        A setting with the scope `"dynamic"` is in effect on all online replicas when the method returns. A topic
        default applies to every topic that does not override it, so a shorter retention deletes records. Call
        `preview_config_change` first to see which ones.

        Args:
            config: The settings to change. A value of `None` restores the default. Other settings are unchanged.

        Raises:
            ConfigError: A setting is unknown or invalid, or it contradicts another setting or an existing topic.
            RequestTimeout: A replica did not apply the change within 30 seconds. The change is not rolled back.
        """
        self._run(settings.alter_cluster_config, config)

    def create_user(self, name: str, password: str | None = None) -> None:
        """Creates a user, who can do nothing until an ACL allows it. The cluster receives only salted hashes (KIP-554).

        Args:
            name: 1 to 255 printable characters.
            password: 1 to 512 printable characters. Without a password, the user can log in only with a certificate
                whose common name is `name`.

        Raises:
            UserAlreadyExists: A user has this name.
            ConfigError: The name or the password is invalid.
        """
        self._run(access.set_user, name, [] if password is None else access.hash_password(password), False)

    def alter_user(self, name: str, password: str) -> None:
        """Replaces the password of a user. The user's open connections continue.

        Raises:
            UserNotFound: The user does not exist.
            ConfigError: The password is invalid.
        """
        self._run(access.set_user, name, access.hash_password(password), True)

    def delete_user(self, name: str) -> None:
        """Deletes a user and ends its connections. As in Kafka, its ACLs remain.

        Raises:
            UserNotFound: The user does not exist.
        """
        self._run(access.delete_user, name)

    def list_users(self) -> list[UserDescription]:
        """Returns the users in the order of their names."""
        return self._run(access.list_users)

    def create_acls(self, acls: Iterable[Acl]) -> None:
        """Adds the ACLs that do not exist yet (KIP-140). They are in effect in all processes when the method returns.

        Raises:
            ConfigError: The cluster would have more than 50,000 ACLs.
        """
        self._run(access.create_acls, acls)

    def list_acls(self, **fields: str | None) -> list[Acl]:
        """Returns the ACLs in sorted order.

        Args:
            **fields: Values that the fields of an `Acl` must have, such as `user="ana"`. With `applies_to="orders"`,
                the result has the ACLs that apply to that name, also through a prefix or `*`.

        Raises:
            ConfigError: A field is unknown or invalid.
        """
        return self._run(access.list_acls, fields)

    def delete_acls(self, acls: Iterable[Acl]) -> None:
        """Removes ACLs, such as a result of `list_acls`. It is no error if one does not exist.

        A connection that has used a permission which its user loses is closed before the method returns.
        """
        self._run(access.delete_acls, acls)

    def set_quota(
        self, limits: Mapping[str, float | None], user: str | None = None, client_id: str | None = None
    ) -> None:
        """Limits a user, a client id, or one client id of a user (KIP-546). Each process applies the limits separately.

        Args:
            limits: Any of `producer_byte_rate` and `consumer_byte_rate` in bytes per second, and `request_percentage`
                in percent of a process's time. A value of `None` removes a limit. Other limits are unchanged.
            user: The name of a user, or `*` for a default that applies to each user.
            client_id: A client id, or `*` for a default that applies to each client id.

        Raises:
            ConfigError: A limit is unknown or invalid, or both `user` and `client_id` are missing.
        """
        self._run(access.set_quota, limits, user, client_id)

    def list_quotas(self) -> list[QuotaDescription]:
        """Returns the quotas in the order of their users and client ids."""
        return self._run(access.list_quotas)

    def delete_quota(self, user: str | None = None, client_id: str | None = None) -> None:
        """Removes all limits that `set_quota` has set with the same names. It is no error if there are none."""
        self._run(access.delete_quota, user, client_id)

    def preview_config_change(self, config: Mapping[str, Any], topic: str | None = None) -> list[AffectedTopic]:
        """Validates a change of settings without applying it, and returns the topics that would lose records.

        A topic is affected if it has records, and the change shortens its retention or enables its compaction.

        Args:
            config: The settings to change, as for `alter_cluster_config` or `alter_topic_config`.
            topic: The topic whose settings would change, or `None` for the cluster's settings.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
            ConfigError: The change would be rejected.
        """
        return self._run(settings.preview_config_change, config, topic)

    def delete_records(self, offsets: PartitionMap[int] | Iterable[PartitionLike]) -> dict[TopicPartition, int]:
        """Deletes all records before the given offset in each partition (KIP-107).

        Args:
            offsets: A dict from partition to offset, or a list of `TopicPartition` objects with offsets. `OFFSET_END`
                deletes all records.

        Returns:
            The new log start offset of each partition.

        Raises:
            UnknownTopicOrPartition: A topic or partition does not exist.
            OffsetOutOfRange: An offset is beyond the end of its partition. The other partitions may have been changed.
        """
        return self._run(topic_operations.delete_records, _evaluated(offsets))

    # The schema registry

    def list_subjects(self) -> list[SubjectSummary]:
        """Returns the subjects of the schema registry that you may read, in the order of their names."""
        return self._run(subjects.list_subjects)

    def describe_subject(self, subject: str, deleted: bool = False) -> SubjectDescription:
        """Returns a subject of the schema registry with its versions.

        Args:
            subject: The name of the subject. The values of the topic `orders` usually have the subject `orders-value`.
            deleted: Whether to include the versions that have been deleted, but not permanently.

        Raises:
            SubjectNotFound: The subject has no such versions.
        """
        return self._run(subjects.describe_subject, subject, deleted)

    def get_schema(self, schema_id: int, as_source: bool = False) -> ResolvedSchema:
        """Returns a schema of the schema registry, with all the schemas that it refers to.

        Args:
            schema_id: The id, which is in bytes 1 to 4 of a record from one of Confluent's serializers.
            as_source: Whether a Protobuf schema is returned as `.proto` source. The default is a
                `FileDescriptorProto` in base64, which needs no compiler.

        Raises:
            SchemaNotFound: The registry has no schema with this id.
        """
        return self._run(subjects.get_schema, schema_id, as_source)

    # Brokers and leaders

    def describe_cluster(self) -> ClusterDescription:
        """Returns the brokers, the active coordinator, and the partitions that are offline or under-replicated."""
        return self._run(cluster.describe_cluster)

    def describe_health(self) -> ClusterStatus:
        """Returns the state of the processes and the partitions, and the cluster's problems.

        The verdict is that of `rayqueue.status`, but this method needs no access to Ray. The result lacks the list of
        groups, the standbys, the console, and the cluster's name and data directory. It includes the problems of the
        groups that the caller may describe.
        """
        return self._run(cluster.describe_health)

    def elect_leaders(self, partitions: Iterable[PartitionLike] | None = None, unclean: bool = False) -> int:
        """Makes the preferred replica of each partition its leader, if that replica is in sync (KIP-460).

        The preferred replica is the first one in the partition's replica list. Use this method to spread the leaders
        evenly after brokers have restarted.

        Args:
            partitions: The partitions. The default is all partitions.
            unclean: Whether to elect an out-of-sync replica for partitions that have no leader. Acknowledged records
                that this replica lacks are lost from the partition. You must name the partitions.

        Returns:
            The number of partitions whose leader changed.

        Raises:
            UnknownTopicOrPartition: A topic or partition does not exist.
            NotEnoughReplicas: A named partition has no suitable replica. The leaders of other partitions may have
                changed.
        """
        return self._run(cluster.elect_leaders, _evaluated(partitions), unclean)

    def reassign_partitions(self, assignment: PartitionMap[Sequence[int] | None], throttle: int | None = None) -> None:
        """Starts moving partitions to other brokers, and returns without waiting for the move (KIP-455).

        The new replicas copy the log from the leader. When they are in sync, the removed replicas delete their data. A
        new reassignment of a partition replaces one that is in progress. Use `list_partition_reassignments` to follow
        the progress.

        Args:
            assignment: A dict from partition to broker ids, with the preferred leader first. A list of a different
                length changes the replication factor. `None` cancels the partition's reassignment.
            throttle: The maximum rate at which each leader process sends data to new replicas, in bytes per second. It
                applies to all reassignments in progress. `None` removes the limit, unless the call only cancels
                reassignments.

        Raises:
            UnknownTopicOrPartition: A topic or partition does not exist.
            InvalidReplicaAssignment: A broker is listed twice, does not exist, or is offline.
            NoReassignmentInProgress: There is no reassignment to cancel.
            ConfigError: There would be fewer replicas than the topic's `min.insync.replicas`.
            NotEnoughReplicas: None of the remaining replicas is in sync. Other partitions may have been reassigned.
        """
        self._run(cluster.reassign_partitions, assignment, throttle)

    def list_partition_reassignments(self) -> dict[TopicPartition, PartitionReassignment]:
        """Returns the reassignments that are in progress."""
        return self._run(cluster.list_partition_reassignments)

    # Groups

    def list_groups(self) -> list[GroupSummary]:
        """Returns all consumer groups and share groups, sorted by name. For queues, see `list_queues`.

        Raises:
            GroupCoordinatorNotAvailable: A group coordinator is unavailable, so the list would be incomplete.
        """
        return self._run(groups.list_groups)

    def describe_group(self, group: str) -> GroupDescription:
        """Returns a group's members, their assignments, the committed offsets, and the lag in records and seconds.

        For a share group, each partition also has the numbers of waiting, in-flight and dead records. Its `lag_s` is
        the age of the oldest unfinished record.

        Raises:
            GroupNotFound: The group does not exist.
        """
        return self._run(groups.describe_group, group)

    def reset_group_offsets(
        self,
        group: str,
        to: str | datetime | int | PartitionMap[int] = "earliest",
        dry_run: bool = False,
        topics: Iterable[str] | None = None,
    ) -> list[OffsetReset]:
        """Sets the committed offsets of a group that has no members (KIP-122).

        A share group starts again at the new offsets, and discards its delivery counts (KIP-932).
        A stage retires the dead letters of the records that it will repeat.

        Args:
            group: The group id. A consumer group is created if `topics` or explicit offsets are given.
            to: `"earliest"`, `"latest"`, a time, or a dict from partition to offset. A time is a `datetime` or
                milliseconds since the epoch. It selects the first record at or after that time, or the end of the
                partition.
            dry_run: Whether to only return the changes without applying them.
            topics: Resets all partitions of these topics. The default is the topics that have a committed offset.

        Returns:
            The old and new offsets, sorted by topic and partition.

        Raises:
            GroupNotFound: The group does not exist.
            GroupNotEmpty: The group has members.
            InvalidGroup: The group belongs to a queue.
            OffsetOutOfRange: An offset is outside its partition.
            UnknownTopicOrPartition: A topic or partition does not exist.
        """
        changes = self._run(offset_resets.reset_group_offsets, group, to, dry_run, _evaluated(topics))
        if changes and not dry_run and self._run(stages.has_stale_letters, group):
            self._operations.run(replay.recount_after_seek, group)
        return changes

    def delete_group(self, group: str) -> None:
        """Deletes a group and its committed offsets. A share group also loses its settings.

        Raises:
            GroupNotFound: The group does not exist.
            GroupNotEmpty: The group has members.
            InvalidGroup: The group stores the progress of a stage. Use `delete_stage`.
        """
        self._run(group_deletion.delete_group, group)

    def delete_group_offsets(self, group: str, partitions: Iterable[PartitionLike]) -> None:
        """Deletes a group's committed offsets for the given partitions (KIP-496).

        A share group must have no members, and deletes its progress only for whole topics.

        Raises:
            GroupNotFound: The group does not exist.
            GroupNotEmpty: A member is subscribed to one of the topics.
            InvalidGroup: The group stores the progress of a stage. Use `replay_stage` or `delete_stage`.
            ConfigError: The group is a share group, and some partitions of a topic are missing.
            UnknownTopicOrPartition: A topic does not exist.
        """
        self._run(group_deletion.delete_group_offsets, group, _evaluated(partitions))

    # Transactions and stages

    def list_transactions(self, include_idle: bool = False) -> list[TransactionDescription]:
        """Returns the open transactions, oldest first, with the partitions that they block (KIP-664).

        The result includes the hanging transactions, which no coordinator knows as open. Their state is `"Hanging"`.

        Args:
            include_idle: Whether to also return the transactional ids that have no open transaction.

        Raises:
            GroupCoordinatorNotAvailable: A transaction coordinator is unavailable, so the list would be incomplete.
            RequestTimeout: A leader did not respond, so the list would be incomplete.
        """
        return self._run(transactions.list_transactions, include_idle)

    def describe_transaction(self, transactional_id: str) -> TransactionDescription:
        """Returns the state of a transactional id, and the age and the partitions of its open transaction (KIP-664).

        If the coordinator knows no open transaction of the id, the result describes its hanging one, if there is any.

        Raises:
            TransactionalIdNotFound: No producer has used the id, or it has expired.
        """
        return self._run(transactions.describe_transaction, transactional_id)

    def abort_transaction(
        self, transactional_id: str | None = None, *, partition: PartitionLike | None = None, group: str | None = None
    ) -> None:
        """Aborts an open transaction, and waits until it no longer blocks its partitions. Pass one of the arguments.

        The effect is that of a timeout. A native producer receives `TransactionAbortable`, and can continue with
        another transaction.

        A hanging transaction is one that no coordinator knows as open, for example after an unclean election. It may
        have been committed in other partitions. The abort discards only the part that is still open.

        Args:
            transactional_id: Aborts the ongoing transaction and the hanging transactions of this id.
            partition: Aborts the hanging transactions in this partition, which is a `TopicPartition` or a
                `(topic, partition)` tuple. Use it if their id has been lost. Other transactions continue.
            group: Discards the offsets that hanging transactions have stored for this group.

        Raises:
            TransactionalIdNotFound: No producer has used the id, or it has expired.
            InvalidTransactionState: The id has no open transaction, or its outcome has already been decided. Or the
                partition or the group has no hanging transaction.
        """
        self._run(transactions.abort_transaction, transactional_id, partition, group)

    def list_stages(self) -> list[StageStatus]:
        """Returns the stages and the sources, sorted by group. The call does not need Ray.

        A stage appears when it is deployed, and stays until it is deleted. The errors are those of `list_groups`.
        """
        return self._run(stages.list_stages)

    def describe_stage(self, name: str) -> StageStatus:
        """Returns the entry of `list_stages` that has this name, or else this group id.

        Raises:
            StageNotFound: There is no such entry.
        """
        return self._run(stages.describe_stage, name)

    def scale_stage(self, name: str, concurrency: int | tuple[int, int]) -> None:
        """Changes the number of a stage's workers until it is deployed again. The call does not wait for them.

        The stage keeps the workers that have loaded their model, as far as the new limit allows.

        Args:
            name: The name of the stage, or its group id.
            concurrency: The number of workers, or the lowest and the highest number.

        Raises:
            StageNotFound: There is no such stage.
            ConfigError: `concurrency` is invalid, or the stage is not running.
        """
        self._run(stages.scale_stage, name, concurrency)

    def pause_stage(self, name: str) -> StageStatus:
        """Ends the workers of a stage or a source until `resume_stage`, and returns its status when they have ended.

        The workers have a minute to finish their batches. The stage stays paused when it is deployed again.

        Raises:
            StageNotFound: There is no such stage.
            ConfigError: The stage has been stopped, has failed or is not running.
        """
        return self._run(stages.pause_stage, name)

    def resume_stage(self, name: str) -> None:
        """Lets a paused stage continue. The call does not wait for its workers.

        Raises:
            StageNotFound: There is no such stage.
            ConfigError: The deployment has ended, for example with Ray. Deploy the stage again, and then resume it.
        """
        self._run(stages.resume_stage, name)

    def rollback_stage(self, name: str, timeout: Duration | None = rollbacks.ROLLBACK_TIMEOUT_S) -> StageStatus:
        """Returns a stage to its previous version, and returns its status when that version has started.

        The previous version is the last one that has worked, with its code, its arguments and its number of workers. It
        takes over as a new deployment does, so no result is lost or repeated. The written results stay until you
        replay their records. A second rollback returns to the later version, unless that has failed or was on trial.

        Args:
            name: The name or the group of the stage.
            timeout: The maximum time to wait, in seconds. `None` waits indefinitely.

        Raises:
            StageNotFound: There is no such stage.
            ConfigError: The stage has no previous version, as after a stop or a restart of Ray.
            StageFailed: The previous version cannot start. The message has the traceback.
            RequestTimeout: The time ran out. The rollback continues.
        """
        return self._run(rollbacks.rollback_stage, name, timeout)

    def replay_stage(
        self,
        name: str,
        *,
        since: str | datetime | None = None,
        deployment: int | None = None,
        until: datetime | None = None,
        until_deployment: int | None = None,
        force: bool = False,
        out_of_order: bool = False,
        dry_run: bool = False,
    ) -> list[OffsetReset]:
        """Moves a stage back in one step, so that it processes records again. It appends the results to its targets.

        A running stage finishes its batches first, and then continues with new workers. Any other stage keeps its
        state. The dead letters of the repeated records are retired. After a replay with an end, the stage continues
        where it was. A second replay adds its records to those that still wait.

        Args:
            name: The name of the stage, or its group id.
            since: `"start"` for the oldest record that the input topic still has, or the timestamp of the first record.
            deployment: Instead of `since`, the number of one of `StageStatus.deployments`, at whose offsets to start.
            until: Ends the replay of each partition before its first record with this timestamp or a later one.
            until_deployment: Instead of `until`, ends the replay where this deployment has started. `deployment=2,
                until_deployment=3` repeats only the records of deployment 2.
            force: Whether to repeat the remaining records if the input topic has deleted some of the requested ones.
            out_of_order: Whether to accept an end although the results reach a sink or a compacted topic, where an old
                record could undo a later one.
            dry_run: Whether to only return the changes.

        Returns:
            The old and the new offset of each partition, and the ranges that the stage repeats.

        Raises:
            StageNotFound: There is no such stage.
            ConfigError: An argument is invalid, the stage is a source, or the end needs `out_of_order`.
            OffsetOutOfRange: Some of the records may have been deleted, and `force` is false.
            GroupNotEmpty: The workers have not ended within three minutes. The stage continues unchanged.
        """
        options = replay.ReplayOptions(since, deployment, until, until_deployment, force, out_of_order, dry_run)
        return self._operations.run(replay.replay_stage, self.describe_stage(name), options)

    def stop_stage(self, name: str, timeout: Duration = STOP_TIMEOUT_S) -> StageStatus:
        """Stops a stage, and returns its description when its workers have ended. The stage keeps its progress.

        A stage that has failed or is not running also becomes `"stopped"`, so that the status no longer reports it.

        Args:
            name: The name of the stage, or its group id.
            timeout: The time that the workers have to finish their batches, in seconds. After it, they are killed, and
                the next deployment processes those batches again.

        Raises:
            StageNotFound: There is no such stage.
            GroupNotEmpty: The stage was deployed again during the call.
            RequestTimeout: The stage was still stopping long after `timeout`. The request remains stored.
        """
        return self._run(stages.stop_stage, name, timeout)

    def delete_stage(self, name: str) -> None:
        """Stops a stage, and deletes it with its group. Its topics remain, except for the ledger of a source.

        A new stage with the same name starts at the beginning of the input, and does not resend the old dead letters.
        The errors are those of `stop_stage`.
        """
        self._run(stages.delete_stage, name)

    def list_files(self, name: str, states: Iterable[str] | None = None) -> list[SourceFile]:
        """Returns the files that a source of `ingest_files` has found, sorted by path. The source may be stopped.

        Args:
            name: The name of the source, or its group id.
            states: The states of the files to return. The default is all states of `SourceFile` except `"done"`.

        Raises:
            StageNotFound: There is no such stage.
            ConfigError: The stage does not read files, or a state is unknown.
        """
        return self._operations.run(ledgers.list_files, name, states)

    def retry_files(
        self,
        name: str,
        paths: Iterable[str] | None = None,
        rows: RetryRows = "missing",
        *,
        failed_in: str | None = None,
    ) -> list[str]:
        """Makes a source read files again, and returns their paths. It stores a request, so the source may be stopped.

        The request for a file replaces an earlier one that the source has not applied yet.

        Args:
            name: The name of the source, or its group id.
            paths: The files, as `list_files` returns them. The default is all that have failed, have changed or are
                missing. With `rows="all"` or `rows="none"`, it includes the held files.
            rows: Which rows of each file go to the target.

                * `"missing"`: The rows that have failed, and those that the source has not reached. No row is repeated.
                  The file fails again unless the rows that the target has are unchanged and in the same positions.
                * `"all"`: All rows, including those that the target already has.
                * `"none"`: No further rows. The file is no longer reported.
                * `"delete"`: A tombstone. It confirms the deletion of a missing file of a source with `track_changes`.
            failed_in: A later stage, whose dead letters choose the files instead of `paths`. It needs `rows="all"` and
                `track_changes`. Each document is written again, or its tombstone if it has been deleted. That includes
                the documents of the target's other sources. The call waits until the running sources have written
                them, and then discards those letters.

        Raises:
            StageNotFound: There is no such stage.
            ConfigError: The stage does not read files, or does not know one of the paths.
            RequestTimeout: A document of `failed_in` was not written again. The letters remain.
        """
        return self._operations.run(ledgers.retry_files, name, paths, rows, failed_in)

    # Queues and dead letters

    def create_queue(
        self,
        name: str,
        maxsize: int | None = None,
        max_deliveries: int | None = None,
        retry_delay: Duration | None = None,
        lock_timeout: Duration | None = None,
        exist_ok: bool = False,
        *,
        time_limit: Duration | None = None,
        format: str | None = None,
    ) -> None:
        """Creates a queue with its dead-letter queue. The arguments are those of `rayqueue.Queue`.

        With `exist_ok`, an existing queue gets the settings that you pass, and keeps the others. It gets the `format`
        only if it has not stored one.

        Raises:
            TopicAlreadyExists: A queue or a topic has the name, and `exist_ok` is false.
            InvalidTopic: The name is invalid, or belongs to a topic that is not a queue.
            ConfigError: An argument is invalid, or the queue has stored another format.
        """
        request = open_queue_request(
            name, maxsize, max_deliveries, retry_delay, lock_timeout, time_limit=time_limit, format_name=format
        )
        self._run(queues.create_queue, request, exist_ok)

    def delete_queue(self, name: str) -> None:
        """Permanently deletes a queue with its items and its dead letters. The errors are those of `describe_queue`."""
        self._run(queues.delete_queue, name)

    def list_queues(self) -> list[str]:
        """Returns the sorted names of all queues, without their dead-letter queues."""
        return self._run(queues.list_queues)

    def describe_queue(self, name: str) -> QueueDescription:
        """Returns a queue's numbers of waiting, in-flight and dead items, and the age of the oldest unfinished one.

        The call does not postpone the expiration of an unnamed queue.

        Raises:
            UnknownTopicOrPartition: The queue does not exist.
            InvalidTopic: The name belongs to a topic that is not a queue.
        """
        return self.describe_queues([name])[0]

    def describe_queues(self, names: Iterable[str] | None = None) -> list[QueueDescription]:
        """Describes several queues, like `describe_queue`. The default is those of `list_queues`."""
        return self._run(queues.describe_queues, _evaluated(names))

    def list_dead_letters(self, name: str, limit: int | None = 100) -> list[DeadLetter]:
        """Returns the dead letters of a queue, a share group or a stage that have not been resent. They remain stored.

        The letters of each partition are in the order of their arrival. Their values are bytes, and are never
        unpickled.

        Args:
            name: The name of the queue or the stage, or the id of the group.
            limit: The maximum number of dead letters, or `None` for all.

        Raises:
            ConfigError: The name belongs to no queue, and to no share group or stage with a dead-letter topic.
            UnknownTopicOrPartition: The dead-letter topic was deleted.
        """
        return self._operations.run(dead_letters.list_dead_letters, name, limit)

    def discard_dead_letters(self, name: str) -> int:
        """Gives up the waiting dead letters of a stage, and returns their number. They remain in their topic.

        Raises:
            StageNotFound: There is no such stage.
            ConfigError: The stage has no dead-letter topic, has not finished a resend, or is a source of files.
        """
        return self._operations.run(dead_letters.discard_dead_letters, name)

    def resend_dead_letters(
        self,
        name: str,
        limit: int | None = None,
        on_progress: Callable[[int], object] | None = None,
        *,
        force: bool = False,
        only: TopicPartition | None = None,
    ) -> ResendResult:
        """Appends the current dead letters of a queue or a share group to the partitions from which they came.

        Each becomes a new record with the original key, value and headers, and with a new timestamp. **Every group that
        reads the topic receives it**, not only the group that has given it up. The call waits while a queue is full.
        If it fails or is interrupted, the next call continues, and can repeat up to 500 records.

        A dead-letter queue deletes the letters that were resent. An ordinary dead-letter topic keeps them, and the
        share group `resend.<name>` remembers the progress. A letter is skipped if it lacks the content of its record,
        or if its topic was deleted, is compacted, or rejects its value. The errors are those of `list_dead_letters`.

        For a stage, the call adds nothing to the input topic. It stores a request, so the stage may be stopped. The
        stage then processes each letter exactly once. The call raises `ConfigError` if one of its targets is compacted.

        Args:
            name: The name of the queue or the stage, or the id of the group.
            limit: The maximum number of dead letters to resend. The default is all of them.
            on_progress: A function that is called after each batch, with the number of letters that it has resent.
            force: Whether to resend letters with a key to a stage without a target. Such a sink receives them after
                newer records, so an old upsert can undo a newer one. Without `force`, the call raises `ConfigError`
                and resends nothing.
            only: The topic, the partition and the offset of the only dead letter to resend. The call raises
                `OffsetOutOfRange` if that letter is not waiting. It must be among the oldest 10,000 of its partition.
                For a stage, it must be the oldest one.
        """
        return self._operations.run(dead_letters.resend_dead_letters, name, limit, on_progress, force, only)


def _evaluated(argument: Any) -> Any:
    """Runs a generator on the caller's thread. It may use this client, which is not possible on the I/O thread."""
    return limited_list(argument, "items") if isinstance(argument, Iterator) else argument


def with_group_findings(status: ClusterStatus, settings: Mapping[str, Any]) -> ClusterStatus:
    """Adds the problems of the groups to a status that does not come from `describe_health`. See `with_groups`."""
    if all(topic.name != GROUPS_TOPIC for topic in status.topics):
        return status  # This also covers a cluster whose metadata is unavailable.
    try:
        with closing(BlockingDriver(AdminConfig.parse(settings), "rayqueue-status")) as driver:
            return driver.run(group_findings.add_group_findings(AdminCore(driver.metadata), status))
    except RayQueueError as error:
        return dataclasses.replace(status, groups_error=str(error))


def with_groups(status: ClusterStatus, settings: Mapping[str, Any]) -> ClusterStatus:
    """Adds the groups to a status, or the reason why they cannot be listed.

    Args:
        status: The status without groups.
        settings: The connection settings for an admin client.
    """
    if all(topic.name != GROUPS_TOPIC for topic in status.topics):
        return status
    groups = []
    try:
        with AdminClient(settings, request_timeout_ms=STATUS_TIMEOUT_MS) as admin:
            summaries = admin.list_groups()
            # An unavailable leader delays the description of every group that reads from it.
            deadline = time.monotonic() + STATUS_TIMEOUT_MS / 1000
            for summary in summaries[:STATUS_MAX_GROUPS]:
                try:
                    lag = admin.describe_group(summary.group).lag if time.monotonic() <= deadline else None
                except GroupNotFound:
                    continue  # The group was deleted after it was listed.
                groups.append(GroupStatus(summary.group, summary.state, summary.members, lag))
    except RayQueueError as error:
        return dataclasses.replace(status, groups=groups, groups_error=str(error))
    return dataclasses.replace(status, groups=groups, more_groups=max(0, len(summaries) - STATUS_MAX_GROUPS))


def with_transactions(status: ClusterStatus, settings: Mapping[str, Any]) -> ClusterStatus:
    """Adds the long transactions to a status, or the reason why they cannot be listed. See `with_groups`."""
    if all(topic.name != TRANSACTION_STATE_TOPIC for topic in status.topics):
        return status
    try:
        with AdminClient(settings, request_timeout_ms=STATUS_TIMEOUT_MS) as admin:
            transactions = admin.list_transactions()
    except RayQueueError as error:
        return dataclasses.replace(status, transactions_error=str(error))
    long_transactions = [
        TransactionStatus(one.transactional_id, one.state, one.age_s, format_partitions(one.partitions))
        for one in transactions
        if one.age_s is not None and one.age_s >= LONG_TRANSACTION_S
    ]
    return dataclasses.replace(status, long_transactions=long_transactions)


def find_topic(admin: AdminClient, name: str) -> TopicInfo | None:
    """Returns a topic, or None if `list_topics` would omit it. This is for other modules of the package."""
    return admin._run(AdminCore.existing_topics, [name]).get(name)
