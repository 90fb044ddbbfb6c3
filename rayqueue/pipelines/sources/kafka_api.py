"""`ingest_kafka`. This module can be imported without the extra `kafka`, so it defers the imports that need that."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rayqueue.client.arguments import column_names
from rayqueue.common.config.clients import adding_cluster_to_errors
from rayqueue.pipelines.datasets.topic_range import OnMissing, ValueFormat
from rayqueue.pipelines.sources.deployment import new_spec
from rayqueue.pipelines.sources.kafka.state import KafkaOptions
from rayqueue.pipelines.sources.ledger_input import LedgerInput
from rayqueue.pipelines.sources.target import Target
from rayqueue.pipelines.stages.api import Stage, worker_fields
from rayqueue.pipelines.stages.deployment import deploy
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.waiting import ClusterWait
from rayqueue.pipelines.stages.worker.output import OutputProducer


def ingest_kafka(
    topic: str,
    target: str,
    *,
    kafka_config: Mapping[str, Any],
    name: str | None = None,
    value_format: ValueFormat | None = None,
    columns: Sequence[str] | None = None,
    add_columns: bool = False,
    on_missing: OnMissing = "error",
    dead_letter_topic: str | None = None,
    concurrency: int | tuple[int, int] = 1,
    group_id: str | None = None,
    num_cpus: float = 1,
    ray_remote_args: Mapping[str, Any] | None = None,
    **settings: Any,
) -> Stage:
    """Deploys a source that continuously copies the committed records of a topic in a Kafka cluster.

    Readers of the target see each record exactly once, even if workers, brokers or the driver die. The source stores
    its position in the compacted topic `<group_id>.ledger`, in the transaction of the records (KIP-618). It neither
    joins a group nor commits an offset in the other cluster. This process and the workers need the extra `kafka`.

    Partition n goes to partition n, and the target grows with the Kafka topic. Records keep their order, keys, headers
    and timestamps, and tombstones remain tombstones. The offsets differ.

    The source retries while the other cluster is unavailable. It fails if the topic has been deleted and created again,
    or if a log has been truncated below its position.

    A source is a stage. `map_topic` describes when the call returns, and how it replaces a running version.

    The path of a certificate must exist for this process and for the workers. Credentials travel to the workers through
    Ray. With `value_format`, a missing target gets its columns from the topic's subject and its first records. If there
    are neither, create the target or pass `value_schema`.

    Args:
        topic: The topic in the other cluster.
        target: The topic to write. If it does not exist, the call creates it with the partitions, the cleanup policy
            and the retention time of the Kafka topic.
        kafka_config: The settings of librdkafka, with at least `bootstrap.servers`. They apply to this process and to
            the workers. `auto.offset.reset` is `"earliest"` by default, and only chooses where a new source starts.
        name: Makes the source outlive this process. Any process can then find it with `get_stage`.
        value_format: Decodes the values for a typed target. It is `"json"` for plain JSON objects, or `"registry"` for
            the serializers of the registry at `schema_registry_url`. By default, the target is untyped.
        columns: The top-level fields of the decoded values to keep. The source ignores all others.
        add_columns: Whether to add a field that a typed target lacks, until the topic has had 500 changes. Otherwise a
            record with such a field does not fit.
        on_missing: What to do if retention deletes records that the source has not read. With `"error"`, the source
            fails. With `"earliest"`, it logs a warning and continues with the oldest record.
        dead_letter_topic: The untyped topic that receives the records which cannot be decoded or do not fit the target.
            It is created if necessary. Without it, the source fails at the first such record.
        concurrency: The number of workers, or the lowest and the highest number. One worker reads each partition. The
            first deployment limits the number of useful workers to its own highest number, or to 8 if that is more.
        group_id: The consumer group of the source in this cluster. The default is the name, or else `<target>.source`.
        num_cpus: The number of CPUs that Ray reserves for each worker.
        ray_remote_args: Further options for the workers' actors, as a dict.
        **settings: Connection and producer settings for this cluster, and the actor options of `map_topic`. With
            `value_format`, also the consumer's `value_schema` and its settings for a schema registry.

    Returns:
        The handle of the source. Its `lag` counts offsets in the other cluster.

    Raises:
        ConfigError: An argument is invalid, the Kafka topic cannot be read, or the target does not suit it. Or the
            source exists with another `topic`, or its ledger or its target has been deleted.
        MissingDependency: The extra `kafka` is not installed.
        SchemaRegistryUnavailable: The registry does not respond.
        StageFailed: The workers cannot start.
    """
    from rayqueue.pipelines.sources.kafka.deployment import prepare_source

    if value_format is not None:
        settings["value_format"] = value_format
    worker_settings = worker_fields(concurrency, num_cpus, 0, ray_remote_args, settings)
    spec = new_spec(open_source, target, name, group_id, dead_letter_topic, worker_settings)
    with adding_cluster_to_errors(spec.connection):
        spec = prepare_source(spec, topic, kafka_config, add_columns, on_missing, column_names(columns))
    return Stage(deploy(spec), spec.connection)


def open_source(spec: StageSpec, producer: OutputProducer, wait: ClusterWait) -> LedgerInput:
    """Implements `StageSpec.open_source`. Ray's pickles of a running source name this module, so it must stay here."""
    from rayqueue.pipelines.sources.kafka.source import POLL_INTERVAL_S, KafkaSource

    source = KafkaSource(spec, KafkaOptions(**spec.source_options), Target(spec, producer, wait))
    return LedgerInput(spec, source, POLL_INTERVAL_S)
