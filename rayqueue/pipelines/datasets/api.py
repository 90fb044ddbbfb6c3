"""`read_topic` and `write_topic`, which convert between topics and the datasets of Ray Data.

Both import Ray Data when they are called. A tool such as freezegun reads every attribute of rayqueue after it has
replaced the classes of `datetime`, and an import of pandas then crashes the process.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from rayqueue.common.util.dependencies import PANDAS, RAY
from rayqueue.pipelines.datasets.topic_range import IsolationLevel, OnMissing, Positions, TopicRange, ValueFormat
from rayqueue.pipelines.datasets.transaction import TransactionPlan
from rayqueue.pipelines.datasets.writer import TopicWrite

if TYPE_CHECKING:
    from ray.data import Dataset


def read_topic(
    topic: str | TopicRange,
    start_offset: Positions = "earliest",
    end_offset: Positions = "latest",
    columns: Sequence[str] | None = None,
    *,
    latest_per_key: bool | None = None,
    value_format: ValueFormat | None = None,
    group_id: str | None = None,
    on_missing: OnMissing = "error",
    isolation_level: IsolationLevel = "read_committed",
    override_num_blocks: int | None = None,
    concurrency: int | None = None,
    **options: Any,
) -> Dataset:
    """Creates a Ray dataset from a range of a topic.

    The range is resolved to offsets during this call. The dataset therefore has the same rows every time it executes,
    and does not include records that arrive later. It also keeps its columns if the topic's schema changes.
    `count()`, `schema()` and `size_bytes()` do not start any tasks.
    Read tasks prefer nodes that have a replica, where they memory-map the segment files. They read the history of a
    tiered topic directly from the object store, or through the brokers if they have no access to the store.

    A whole read of a compacted topic returns the latest record of each key, without the deleted keys, as `read_table`
    does. This call then reads all keys to find those records. If a dataset has the changes of a compacted topic, or
    has `on_missing="earliest"`, an execution returns the records that remain at that time. `count()` still returns the
    number at the time of this call.

    Ray Data cannot execute datasets through Ray Client (`ray://`). There you can transform the dataset and pass it to
    `write_topic` or to a remote task. Executing it locally raises `ConfigError`.

    Args:
        topic: The name of a topic, or a `TopicRange`.
        start_offset: The first record to read. See `topic_range` for the accepted values.
        end_offset: The first record not to read. See `topic_range` for the accepted values.
        columns: The columns to return, in this order. Other columns are not decoded. The default for a typed topic is
            `topic`, `partition`, `offset`, `timestamp` and the topic's columns. A compacted one adds `key` if it has no
            key column, and `tombstone` for its changes. You can also select `timestamp_type`, `key`, `headers`,
            `tombstone`, `rescued_value` and `rescued_error`. A metadata column gets a leading underscore if the topic
            has a column with its name. The default for an untyped topic is the columns of `ray.data.read_kafka`.
        latest_per_key: Whether to return only the latest record of each key, without the deleted keys. The default is
            true for a compacted topic, unless you pass a position or a range, or select the column `tombstone`.
        value_format: Decodes the values of an untyped topic into columns. It is `"registry"` for Avro, Protobuf and
            JSON from the serializers of a schema registry, or `"json"` for plain JSON. The consumer settings
            `key_format`, `value_schema`, `on_bad_value` and `schema_registry_url` go with it.
        group_id: The consumer group that the position `"committed"` refers to.
        on_missing: What to do if retention has deleted part of the range. `"error"` raises `OffsetOutOfRange`, and
            `"earliest"` skips the deleted records and logs a warning.
        isolation_level: With `"read_committed"`, a partition ends before its first open transaction, and aborted
            records are skipped. `"read_uncommitted"` includes the records of open and aborted transactions.
            With `"read_committed"`, the call waits for the open transactions that a `TopicRange` overlaps.
        override_num_blocks: The number of read tasks. By default each task reads at least 32 MB.
        concurrency: The maximum number of concurrent read tasks.
        **options: Options of `ray.data.read_datasource`, such as `num_cpus` and `label_selector`, and consumer
            settings, such as `cluster`, `token` and `allow_pickle`. Your own placement options replace the preference
            for replica nodes.

    Raises:
        UnknownTopicOrPartition: The topic or a partition does not exist, or the `TopicRange` belongs to a deleted
            topic.
        SchemaMismatch: The topic does not have one of the requested columns.
        OffsetOutOfRange: Part of the range was deleted or has not been written yet.
        ConfigError: A position or a setting is invalid. The dataset's execution raises it if an option of Ray Data
            could lose records, such as `max_errored_blocks`.
        UnselectedTombstone: Raised by the dataset's execution at a tombstone if the columns lack `tombstone`.
        UndecodableValue: A value cannot be decoded in the `value_format`. Usually the dataset's execution raises it.
        SchemaRegistryUnavailable: The schema registry does not respond. The execution can also raise this error.
        MissingKey: The dataset has the latest records, and a record has no key.
        AmbiguousKey: The dataset has the latest records, and a key is in two partitions.
        RangeChanged: Raised by the dataset's execution if one of its latest records has been removed since this call,
            or if records were removed between two attempts of a read task.
        CorruptRemoteObject: An object of a tiered topic is missing or corrupt. The execution can also raise this error.
    """
    _require_ray_data("read_topic")
    from rayqueue.pipelines.datasets.datasource import read_dataset

    return read_dataset(
        topic,
        start_offset,
        end_offset,
        columns,
        latest_per_key,
        value_format,
        group_id,
        on_missing,
        isolation_level,
        override_num_blocks,
        concurrency,
        options,
    )


def write_topic(
    dataset: Dataset,
    topic: str,
    key_column: str | None = None,
    *,
    atomic: bool = False,
    keep_partitions: bool | None = None,
    producer_config: Mapping[str, Any] | None = None,
    ray_remote_args: dict[str, Any] | None = None,
    concurrency: int | None = None,
    **settings: Any,
) -> TopicWrite:
    """Writes the rows of a Ray dataset to a topic.

    Each row is written exactly once, even if Ray retries a task. Unless the write is atomic, it fails if a retried
    task does not produce the same rows in the same order. Such a task reads its earlier records to check that. Rows
    with a key go to the key's partition, in the order of their task. Rows without a key are spread over all partitions.

    An atomic write is one transaction. Readers with `read_committed` see all of its rows or none, and only the rows
    from the successful run of each task. They can read the rows when the call returns, unless an older transaction is
    still open in the same partition. Until then, the write also holds back the later records of other producers. An
    exception or Ctrl-C aborts the write. If the driver dies, the cluster aborts it after `transaction.timeout.ms`.

    The call logs a warning if rows have timestamps that are older than the topic's `retention.ms`.

    Through Ray Client (`ray://`), a task on the head node executes the dataset.

    Args:
        dataset: The dataset. Its columns must be those that `Producer.produce_batch` expects.
        topic: The name of the topic.
        key_column: For an untyped topic, the column to use as the key instead of `key`.
        atomic: Whether all rows become visible or none.
        keep_partitions: Whether each row goes to the partition in its `partition` column, in the order of the dataset.
            One task at a time then writes. The default is true for a dataset that Ray knows to have the columns of
            `ray.data.read_kafka`, unless you pass `key_column`. After `map` or `map_batches`, Ray does not know that.
        producer_config: Settings for the tasks' producers, such as `{"compression.type": "zstd"}`. For an atomic write,
            the default of `transaction.timeout.ms` is 30 seconds. It does not limit the duration of the write.
        ray_remote_args: Options for the write tasks, such as `label_selector`. Ray plans to accept only those that are
            parameters of `ray.data.Dataset.write_datasink`.
        concurrency: The maximum number of concurrent write tasks. If both the dataset's topic and this one are
            compacted, one task at a time writes, so that the changes of a key keep their order.
        **settings: Connection settings, such as `cluster`, `bootstrap_servers` and `token`.

    Returns:
        The id of the write, and the number and the offsets of the records.

    Raises:
        ConfigError: An option of Ray Data could lose rows, such as `max_errored_blocks`, a list in `retry_exceptions`,
            or a `checkpoint_config` for an atomic write. Or the installed Ray lacks an option in `ray_remote_args`.
        UnknownTopicOrPartition: The topic does not exist.
        SchemaMismatch: A column or a value does not fit the topic. If a task has detected that, the exception is also a
            `WriteFailed`.
        WriteFailed: The job failed. An atomic write has no visible rows. Otherwise, pass the exception's `write_id` to
            `written_by` to find the records that were written.
        CommitOutcomeUnknown: An atomic write may or may not have been committed.
    """
    _require_ray_data("write_topic")
    from rayqueue.pipelines.datasets.datasink import write_dataset

    plan = TransactionPlan.for_thread(topic) if atomic else None
    options = {"ray_remote_args": ray_remote_args, "concurrency": concurrency}
    return write_dataset(dataset, topic, key_column, plan, producer_config, options, settings, keep_partitions)


def _require_ray_data(function: str) -> None:
    for dependency in (RAY, PANDAS):
        dependency.named(f"rayqueue.{function}").require()
