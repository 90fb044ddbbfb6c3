"""Prepares the deployment of a Kafka source. It checks the other cluster, and creates the target."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import fields, replace
from typing import Any

import pyarrow as pa

from rayqueue.admin import AdminClient
from rayqueue.client.arguments import check_text
from rayqueue.client.producer.expiry import age_limit_ms
from rayqueue.common.config.clients import DeserializingConfig
from rayqueue.common.config.names import check_topic_name
from rayqueue.common.config.settings import INT64_MAX
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.ledger import KAFKA_SCHEME, KafkaEntry
from rayqueue.common.util.commands import advised
from rayqueue.errors import ConfigError, TopicAlreadyExists
from rayqueue.pipelines.datasets.topic_range import OnMissing, parse_on_missing
from rayqueue.pipelines.sources.deployment import find_target, prepare_ledger
from rayqueue.pipelines.sources.kafka.settings import max_record_bytes, retention_settings
from rayqueue.pipelines.sources.kafka.state import KafkaOptions, TopicState
from rayqueue.pipelines.sources.kafka.topic import REQUEST_TIMEOUT_S, KafkaFailed, KafkaTopic, check_config
from rayqueue.pipelines.sources.kafka.values import RecordConverter
from rayqueue.pipelines.stages.spec import StageSpec

log = logging.getLogger("rayqueue.stage")

MAX_SERVERS_CHARACTERS = 200
# The schema of a new target comes from this many records in each of this many partitions.
SAMPLED_RECORDS = 500
SAMPLED_PARTITIONS = 4

_UNSUPPORTED_SETTINGS = (
    "auto_offset_reset",
    "key_deserializer",
    "key_format",
    "on_bad_value",
    "value_deserializer",
    "value_type",
)
_STARTS_AT_END = {
    "earliest": False,
    "smallest": False,
    "beginning": False,
    "latest": True,
    "largest": True,
    "end": True,
}


def prepare_source(
    spec: StageSpec,
    topic: str,
    kafka_config: Mapping[str, Any],
    add_columns: bool,
    on_missing: OnMissing,
    columns: tuple[str, ...] | None = None,
) -> StageSpec:
    """Checks the other cluster, creates a missing target and the ledger, and returns the spec for the workers."""
    check_topic_name(topic)
    origin = _parse_origin(topic, kafka_config)
    check_config(kafka_config)
    reset = kafka_config.get("auto.offset.reset", "earliest")
    if reset not in _STARTS_AT_END:
        raise ConfigError(f"auto.offset.reset must be 'earliest' or 'latest', not {reset!r}.")
    spec, decoding = _split_decoding(spec)
    options = KafkaOptions(
        origin, topic, dict(kafka_config), decoding, bool(add_columns), parse_on_missing(on_missing), columns=columns
    )
    if columns is not None and not decoding:
        raise ConfigError("columns selects fields of decoded values. Pass value_format too, or omit columns.")
    target = find_target(spec, topic)
    with closing(KafkaTopic(topic, kafka_config)) as kafka_topic:
        try:
            state = kafka_topic.inspect(lambda _: True)
            starts = [one.stable_end if _STARTS_AT_END[reset] else one.start for one in state.ranges.values()]
            samples = _read_samples(kafka_topic, state, starts)
        except KafkaFailed as error:
            raise ConfigError(
                f"Failed to read {origin}: {error}. Check the name of the topic, the servers and the security settings "
                "in kafka_config, and that the user may describe and read the topic."
            ) from None
        if target is not None:
            _check_target(target, options, state)
        # An existing target needs no schema, but the proposal also shows that the registry responds.
        with closing(RecordConverter(topic, spec.connection, decoding, columns)) as converter:
            schema = converter.propose_schema(samples, options.add_columns) if decoding else None
        if target is None:
            _create_target(spec, options, kafka_topic, state, schema)
        else:
            _warn_about_retention(target, kafka_topic)
    options = replace(options, topic_id=state.topic_id, start_offsets=starts)
    return prepare_ledger(spec, topic, vars(options), fixed=("topic_id", "start_offsets"))


def _parse_origin(topic: str, kafka_config: Any) -> str:
    """Returns the description of the Kafka topic in the status."""
    if not isinstance(kafka_config, Mapping) or not kafka_config.get("bootstrap.servers"):
        raise ConfigError("kafka_config must be a dict with the other cluster's 'bootstrap.servers'.")
    text = check_text(kafka_config["bootstrap.servers"], "bootstrap.servers")
    if "@" in text:  # The error must not repeat a secret.
        raise ConfigError("bootstrap.servers must not contain credentials. Set sasl.username and sasl.password.")
    servers = ",".join(server.strip().rpartition("://")[2] for server in text.split(","))
    if len(servers) > MAX_SERVERS_CHARACTERS:
        servers = servers[:MAX_SERVERS_CHARACTERS].rsplit(",", 1)[0] + ",..."
    return f"{KAFKA_SCHEME}{servers}/{topic}"


def _split_decoding(spec: StageSpec) -> tuple[StageSpec, dict[str, Any]]:
    """Takes the settings of the decoder out of those for the consumer of the ledger."""
    decoder_names = {field.name for field in fields(DeserializingConfig)}
    decoding = {}
    others = {}
    for name, value in spec.consumer_settings.items():
        if name in _UNSUPPORTED_SETTINGS:
            advice = "Put auto.offset.reset into kafka_config." if name == "auto_offset_reset" else "Omit it."
            raise ConfigError(f"ingest_kafka has no setting {name}. {advice}")
        if name not in decoder_names:
            others[name] = value
        elif value is not None:
            decoding[name] = value
    if decoding.get("value_format") == "registry" and "schema_registry_url" not in decoding:
        raise ConfigError("value_format='registry' needs the registry of the other cluster. Pass schema_registry_url.")
    return replace(spec, consumer_settings=others), decoding if "value_format" in decoding else {}


def _read_samples(kafka_topic: KafkaTopic, state: TopicState, starts: list[int]) -> list[pa.Table]:
    """Returns records from near the start offsets. It also shows that the user may read the topic."""
    ranges = state.ranges
    by_size = sorted(ranges, key=lambda partition: ranges[partition].start - ranges[partition].stable_end)
    waiting = set(by_size[:SAMPLED_PARTITIONS])
    for partition in waiting:
        kafka_topic.assign(partition, KafkaEntry(max(ranges[partition].start, starts[partition] - SAMPLED_RECORDS)))
    samples = []
    deadline_s = time.monotonic() + REQUEST_TIMEOUT_S
    while waiting and time.monotonic() < deadline_s:
        for partition, fetched in kafka_topic.fetch(0.1).items():
            if fetched.error and not fetched.is_out_of_range:  # Retention may have deleted the first samples meanwhile.
                raise KafkaFailed(fetched.error)
            if fetched.after is not None or fetched.error:
                samples.append(fetched.records.slice(0, SAMPLED_RECORDS))
                kafka_topic.unassign(partition)
                waiting.remove(partition)
    return samples


def _check_target(target: TopicInfo, options: KafkaOptions, state: TopicState) -> None:
    if target.topic_id.hex() == state.topic_id:
        raise ConfigError(f"The target {target.name!r} is the topic that the source reads. Pass another target.")
    if target.typed and not options.decoding:
        raise ConfigError(f"The target {target.name!r} is typed. Pass value_format, or an untyped target.")
    if options.decoding and not target.typed:
        raise ConfigError(f"The target {target.name!r} is untyped. Omit value_format, or pass a typed or a new target.")
    if target.key_column:
        raise ConfigError(
            f"The target {target.name!r} takes its keys from the column {target.key_column!r}, but the source keeps "
            "the keys of the Kafka topic. Pass a target without a key column."
        )


def _warn_about_retention(target: TopicInfo, kafka_topic: KafkaTopic) -> None:
    limit_ms = age_limit_ms(target.configs)
    kafka_limit_ms = -1
    with suppress(KafkaFailed):  # The Kafka topic may then have records of any age.
        kafka_limit_ms = age_limit_ms(retention_settings(kafka_topic.settings()))
    # A negative limit keeps records forever.
    if limit_ms >= 0 and not 0 <= kafka_limit_ms <= limit_ms:
        log.warning(
            "The Kafka topic can have records that are older than the retention.ms=%d of the target %r. They keep "
            "their timestamps, so retention deletes them within seconds. To keep them, run %s.",
            limit_ms,
            target.name,
            advised("topic alter-config", target.name, f"retention.ms={kafka_limit_ms}"),
        )


def _create_target(
    spec: StageSpec, options: KafkaOptions, kafka_topic: KafkaTopic, state: TopicState, schema: pa.Schema | None
) -> None:
    name = spec.targets[0]
    if options.decoding and schema is None:
        raise ConfigError(
            f"Neither a subject nor the first records of {options.origin} give a schema for the new target {name!r}. "
            "Check value_format. If the topic is still empty, pass value_schema or create the target with a schema."
        )
    try:
        settings = kafka_topic.settings()
        # The default of Kafka's brokers is no reason to delete the copies.
        settings["retention.ms"] = kafka_topic.settings(only_own=True).get("retention.ms", "-1")
    except KafkaFailed as error:
        settings = {}
        log.warning(
            "Failed to read the settings of %s: %s. The new target %r therefore keeps all records. To change that, set "
            "its cleanup.policy and retention.ms with 'rayqueue topic alter-config'.",
            options.origin,
            error,
            name,
        )
    config: dict[str, Any] = {**retention_settings(settings), "max.message.bytes": max_record_bytes(settings)}
    # The target keeps every timestamp that the Kafka topic has accepted.
    config["message.timestamp.type"] = "CreateTime"
    config["message.timestamp.before.max.ms"] = INT64_MAX
    config["message.timestamp.after.max.ms"] = INT64_MAX
    with AdminClient(spec.connection) as admin, suppress(TopicAlreadyExists):
        admin.create_topic(name, state.partitions, config=config, schema=schema)
