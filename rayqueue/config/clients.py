"""Settings of producers, consumers and admin clients."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from rayqueue.config.settings import (
    INT32_MAX,
    INT64_MAX,
    Setting,
    Table,
    anything,
    boolean,
    integer,
    number,
    one_of,
    optional,
    parse,
    table,
    text,
    token,
)
from rayqueue.config.topic import PARTITIONERS
from rayqueue.errors import ConfigError

GROUP_ID_CHARS_MAX = 249  # as of a topic's name


def _addresses(value: Any) -> str:
    """The list as text; that its entries are host:port is checked by who knows how to read them."""
    if isinstance(value, (list, tuple)) and value and all(isinstance(entry, str) for entry in value):
        return ",".join(value)
    if not isinstance(value, str):
        raise ValueError('"host:port,...", a list of "host:port", or "auto"')
    return value


def _cluster_name(value: Any) -> str:
    """What `start` returns is no name, though it suggests itself."""
    if not isinstance(value, str):
        raise ValueError("the name of a cluster, such as 'default'")
    return text(value)


_COMMON = (
    Setting(
        "bootstrap.servers",
        "auto",
        _addresses,
        "Broker addresses for the initial connection, as `host:port,host:port` or a list. With `auto`, the client "
        "finds the cluster through Ray.",
    ),
    Setting(
        "cluster",
        "default",
        _cluster_name,
        "Name of the cluster to find through Ray when `bootstrap.servers` is `auto`.",
    ),
    Setting(
        "token",
        None,
        optional(token),
        "The cluster's access token. If it is not set, the client reads `RAYQUEUE_TOKEN` or gets the token through "
        "Ray.",
    ),
    Setting(
        "security.protocol",
        "PLAINTEXT",
        lambda value: one_of("PLAINTEXT", "SSL")(str(value).upper()),
        "Protocol of the connections to the cluster: `PLAINTEXT`, or `SSL` for TLS.",
    ),
    Setting("ssl.ca.location", None, optional(text), "Path of the PEM file with the CA certificates to trust."),
    Setting("ssl.certificate.location", None, optional(text), "Path of the PEM file with the client's certificate."),
    Setting("ssl.key.location", None, optional(text), "Path of the PEM file with the client's private key."),
    Setting("client.id", "rayqueue", text, "Name that identifies this client in broker logs and group descriptions."),
    Setting(
        "request.timeout.ms",
        10_000,
        integer(1, INT32_MAX),
        "Maximum time to wait for the response to a request, in milliseconds.",
    ),
    Setting(
        "retry.backoff.ms",
        20,
        integer(1, INT32_MAX),
        "Time to wait before the first retry of a failed request, in milliseconds.",
    ),
    Setting(
        "retry.backoff.max.ms",
        500,
        integer(1, INT32_MAX),
        "Maximum time to wait between retries, in milliseconds. The wait grows with each failure.",
    ),
    Setting(
        "metadata.max.age.ms",
        300_000,
        integer(1, INT32_MAX),
        "Interval at which the client refreshes its metadata to discover new topics and partitions, in milliseconds.",
    ),
    Setting(
        "socket.connection.setup.timeout.ms",
        5_000,
        integer(1, INT32_MAX),
        "Maximum time to wait for a new connection to be established, in milliseconds.",
    ),
)


_DURATION = re.compile(r"P(?!$)(?:(\d+)D)?(?:T(?=\d)(?:(\d+)H)?(?:(\d+)M)?(?:(\d+(?:\.\d+)?)S)?)?", re.ASCII)
BY_DURATION = "by_duration"


def _offset_reset(value: Any) -> str:
    """The policy; a duration as "by_duration:<ms>"."""
    if isinstance(value, timedelta):
        ms = value // timedelta(milliseconds=1)
    else:
        name, _, text = str(value).partition(":")
        if value in ("earliest", "latest", "none"):
            return str(value)
        found = _DURATION.fullmatch(text.upper())
        if name != BY_DURATION or not (found or text.isdigit()):
            raise ValueError("earliest, latest, none, by_duration:P1DT2H30M, or a timedelta")
        days, hours, minutes, seconds = (float(part or 0) for part in found.groups()) if found else (0, 0, 0, 0)
        ms = round(1000 * (seconds + 60 * (minutes + 60 * (hours + 24 * days)))) if found else int(text)
    if not 0 <= ms <= INT64_MAX:
        raise ValueError("a duration of 0 ms or more")
    return f"{BY_DURATION}:{ms}"


def _group_id(value: Any) -> str:
    if not isinstance(value, str) or not 1 <= len(value) <= GROUP_ID_CHARS_MAX:
        raise ValueError(f"a string of 1 to {GROUP_ID_CHARS_MAX} characters")
    return text(value)


def _acks(value: Any) -> int:
    acks = {"all": -1, "-1": -1, "0": 0, "1": 1}.get(str(value))
    if acks is None or isinstance(value, bool):
        raise ValueError("0, 1 or all")
    return acks


def _partitioner(value: Any) -> Any:
    if callable(value):
        return value
    return one_of(*PARTITIONERS)(value)


PRODUCER_SETTINGS = table(
    *_COMMON,
    Setting(
        "acks",
        -1,
        _acks,
        "Acknowledgements that a write requires. `all` (or -1) waits for all in-sync replicas, 1 waits for the "
        "leader only, and 0 does not wait.",
    ),
    Setting(
        "enable.idempotence",
        None,
        optional(boolean),
        "Whether retries are guaranteed not to duplicate or reorder records. If it is not set, it is enabled when "
        "`acks` is `all`, `retries` is above 0 and `max.in.flight` is at most 5.",
    ),
    Setting(
        "linger.ms",
        0.0,
        number(0, 3_600_000),
        "Time to wait for more records before sending a batch that is not full, in milliseconds.",
    ),
    Setting("batch.size", 256 * 1024, integer(1, 64 << 20), "Target size of a batch for one partition, in bytes."),
    Setting("max.request.size", 2 << 20, integer(1024, 64 << 20), "Maximum size of one produce request, in bytes."),
    Setting(
        "buffer.memory",
        64 << 20,
        integer(1024),
        "Maximum total size of unacknowledged records, in bytes. `produce` blocks while the buffer is full.",
    ),
    Setting(
        "max.block.ms",
        60_000,
        integer(0, INT32_MAX),
        "Maximum time that `produce` waits for buffer space or topic metadata, in milliseconds.",
    ),
    Setting(
        "delivery.timeout.ms",
        120_000,
        integer(1, INT32_MAX),
        "Maximum time to deliver a record, including all retries, in milliseconds. It must be at least `linger.ms`.",
    ),
    Setting("retries", INT32_MAX, integer(0, INT32_MAX), "Maximum number of times that a failed batch is sent again."),
    Setting(
        "max.in.flight",
        5,
        integer(1, 64),
        "Maximum number of unacknowledged requests on one connection. An idempotent producer allows at most 5.",
    ),
    Setting(
        "compression.type",
        "none",
        one_of("none", "lz4", "zstd"),
        "Compression codec for batches. It applies if the topic's `compression.type` is `producer`.",
    ),
    Setting(
        "partitioner",
        None,
        optional(_partitioner),
        "Overrides the topic's `partitioner`. It can also be a function `f(key, partition_count)` that returns a "
        "partition number.",
    ),
    Setting(
        "value.serializer",
        None,
        anything,
        "Converts values to bytes. It is `json`, `utf-8`, or a function that returns bytes.",
    ),
    Setting(
        "key.serializer",
        None,
        anything,
        "Converts keys to bytes. It is `json`, `utf-8`, or a function that returns bytes.",
    ),
    Setting("transactional.id", None, anything, "", later="rayqueue does not support transactions"),
)

CONSUMER_SETTINGS = table(
    *_COMMON,
    Setting(
        "auto.offset.reset",
        "latest",
        _offset_reset,
        "Where to start if there is no committed offset or the offset is out of range. `earliest` is the start of "
        "the log, `latest` is its end, and `none` raises an error. `by_duration:PT1H` or a `timedelta` starts that "
        "far in the past (KIP-1106).",
    ),
    Setting(
        "max.poll.records",
        500,
        integer(1),
        "Maximum number of records that `consume` returns by default, and that a loop fetches at a time.",
    ),
    Setting(
        "fetch.min.bytes",
        1,
        integer(1, 1 << 30),
        "Amount of data that a broker collects before it sends records to the consumer, in bytes.",
    ),
    Setting(
        "fetch.max.wait.ms", 500, integer(0, INT32_MAX), "Maximum time to wait for `fetch.min.bytes`, in milliseconds."
    ),
    Setting(
        "fetch.max.bytes",
        32 << 20,
        integer(1024),
        "Maximum amount of data to prefetch from one replica actor, in bytes.",
    ),
    Setting(
        "max.partition.fetch.bytes",
        8 << 20,
        integer(1024),
        "Maximum amount of data to prefetch from one partition, in bytes.",
    ),
    Setting("exclude.internal.topics", True, boolean, "Whether subscription patterns skip internal topics."),
    Setting("enable.auto.offset.store", True, boolean, "Whether returned records are marked for the next commit."),
    Setting("check.crcs", True, boolean, "Whether to verify the CRC32C checksum of each batch."),
    Setting(
        "mapped.reads",
        True,
        boolean,
        "Whether to memory-map the segment files of a replica on the same host instead of reading over a socket.",
    ),
    Setting(
        "value.deserializer",
        None,
        anything,
        "Converts values from bytes. It is `json`, `utf-8`, or a function that takes bytes.",
    ),
    Setting(
        "key.deserializer",
        None,
        anything,
        "Converts keys from bytes. It is `json`, `utf-8`, or a function that takes bytes.",
    ),
    Setting(
        "group.id",
        None,
        optional(_group_id),
        "The consumer group to join. Without a group, the consumer reads all partitions and cannot commit offsets.",
    ),
    Setting(
        "group.instance.id",
        None,
        optional(_group_id),
        "Unique name that makes the consumer a static member (KIP-345). A static member that restarts within "
        "`session.timeout.ms` keeps its partitions.",
    ),
    Setting(
        "enable.auto.commit",
        True,
        boolean,
        "Whether to commit the offsets of returned records automatically. The consumer commits at the start of a "
        "later poll, before it gives up a partition, and when it closes.",
    ),
    Setting(
        "auto.commit.interval.ms", 5_000, integer(1, INT32_MAX), "Interval between automatic commits, in milliseconds."
    ),
    Setting(
        "session.timeout.ms",
        45_000,
        integer(100, INT32_MAX),
        "Time without a heartbeat after which the group removes a member, in milliseconds. A member whose connection "
        "closes is removed sooner, after the broker's `group.disconnect.grace.ms`.",
    ),
    Setting(
        "heartbeat.interval.ms",
        3_000,
        integer(10, INT32_MAX),
        "Interval between heartbeats to the group coordinator, in milliseconds. It must be at most a third of "
        "`session.timeout.ms`.",
    ),
    Setting(
        "max.poll.interval.ms",
        300_000,
        integer(1, INT32_MAX),
        "Time between polls after which `max.poll.interval.action` applies, in milliseconds.",
    ),
    Setting(
        "max.poll.interval.action",
        "warn",
        one_of("warn", "leave"),
        "What happens when `max.poll.interval.ms` is exceeded. `warn` logs a warning and keeps the partitions. "
        "`leave` leaves the group until the next poll, as Kafka does.",
    ),
    Setting(
        "partition.assignment",
        "uniform",
        one_of("uniform", "range"),
        "How the group assigns partitions. `uniform` balances all partitions and moves as few as possible. `range` "
        "gives each member the same partition numbers in every topic.",
    ),
    Setting("isolation.level", "read_uncommitted", text, "", later="rayqueue does not support transactions"),
)

_OF_GROUPS = (
    "group.instance.id",
    "enable.auto.commit",
    "auto.commit.interval.ms",
    "session.timeout.ms",
    "heartbeat.interval.ms",
    "max.poll.interval.ms",
    "max.poll.interval.action",
    "partition.assignment",
)

ADMIN_SETTINGS = table(*_COMMON)


@dataclass(frozen=True)
class CommonConfig:
    """What every client has; times in ms."""

    bootstrap_servers: str
    cluster: str
    token: str | None = field(repr=False)
    security_protocol: str
    ssl_ca_location: str | None
    ssl_certificate_location: str | None
    ssl_key_location: str | None
    client_id: str
    request_timeout_ms: int
    retry_backoff_ms: int
    retry_backoff_max_ms: int
    metadata_max_age_ms: int
    socket_connection_setup_timeout_ms: int


@dataclass(frozen=True)
class AdminConfig(CommonConfig):
    """Checked settings of an AdminClient."""

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> AdminConfig:
        return cls(**_attributes(ADMIN_SETTINGS, given, "admin"))


@dataclass(frozen=True)
class ProducerConfig(CommonConfig):
    """Checked settings of a Producer.

    Attributes:
        acks: 0, 1, or -1 for all.
        idempotence_lost: the setting that keeps a producer with acks=all from being idempotent, where nobody asked for
            that; empty: none does.
    """

    acks: int
    enable_idempotence: bool
    linger_ms: float
    batch_size: int
    max_request_size: int
    buffer_memory: int
    max_block_ms: int
    delivery_timeout_ms: int
    retries: int
    max_in_flight: int
    compression_type: str
    partitioner: str | Callable[[bytes | None, int], int] | None
    value_serializer: Any
    key_serializer: Any
    idempotence_lost: str

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> ProducerConfig:
        """Checks the settings, alone and against each other.

        Raises:
            ConfigError: idempotence was asked for and acks, retries or max.in.flight forbid it; or a record would be
                given up before it has lingered.
        """
        values = _attributes(PRODUCER_SETTINGS, given, "producer")
        linger, delivery = values["linger_ms"], values["delivery_timeout_ms"]
        if delivery < linger:
            raise ConfigError(
                f"delivery.timeout.ms={delivery} is less than linger.ms={linger:g}, so records would expire before "
                f"they are sent. Set it to at least {linger + values['request_timeout_ms']:g} (linger.ms + "
                "request.timeout.ms)."
            )
        asked = values["enable_idempotence"]
        lost = _against_idempotence(values) if asked is None and values["acks"] == -1 else ""
        if asked is None:
            values["enable_idempotence"] = values["acks"] == -1 and not lost
        elif asked:
            _check_idempotence(values)
        return cls(**values, idempotence_lost=lost)


def _against_idempotence(values: Mapping[str, Any]) -> str:
    if values["retries"] == 0:
        return "retries=0"
    return f"max.in.flight={values['max_in_flight']} (above 5)" if values["max_in_flight"] > 5 else ""


def _check_idempotence(values: Mapping[str, Any]) -> None:
    if values["acks"] != -1:
        raise ConfigError("enable.idempotence requires acks=all. Omit acks, or set enable.idempotence=False.")
    if values["retries"] == 0:
        raise ConfigError("enable.idempotence requires retries above 0. Omit retries, or set enable.idempotence=False.")
    if values["max_in_flight"] > 5:
        raise ConfigError("enable.idempotence requires max.in.flight to be at most 5.")


@dataclass(frozen=True)
class ConsumerConfig(CommonConfig):
    """Checked settings of a Consumer."""

    auto_offset_reset: str
    max_poll_records: int
    fetch_min_bytes: int
    fetch_max_wait_ms: int
    fetch_max_bytes: int
    max_partition_fetch_bytes: int
    exclude_internal_topics: bool
    enable_auto_offset_store: bool
    check_crcs: bool
    mapped_reads: bool
    value_deserializer: Any
    key_deserializer: Any
    group_id: str | None
    group_instance_id: str | None
    enable_auto_commit: bool
    auto_commit_interval_ms: int
    session_timeout_ms: int
    heartbeat_interval_ms: int
    max_poll_interval_ms: int
    max_poll_interval_action: str
    partition_assignment: str

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> ConsumerConfig:
        """Checks the settings, alone and against each other.

        Raises:
            ConfigError: a setting of groups without a group, or heartbeats too rare for the session.
        """
        values = _attributes(CONSUMER_SETTINGS, given, "consumer")
        named = {key.replace("_", ".") for key in given}
        if not values["group_id"]:
            _check_alone(named, values)
        session, heartbeat = values["session_timeout_ms"], values["heartbeat_interval_ms"]
        if 3 * heartbeat > session:
            if "heartbeat.interval.ms" in named:
                raise ConfigError(
                    f"heartbeat.interval.ms={heartbeat} is too long for session.timeout.ms={session}. Set it to at "
                    f"most {session // 3}, a third of the session timeout."
                )
            values["heartbeat_interval_ms"] = max(10, session // 3)
        return cls(**values)


def _check_alone(named: set[str], values: Mapping[str, Any]) -> None:
    """A setting that would be without effect is refused; to commit nothing is what a consumer without a group does."""
    for name in _OF_GROUPS:
        if name in named and not (name == "enable.auto.commit" and not values["enable_auto_commit"]):
            raise ConfigError(f"{name} applies only to consumer groups. Set group.id, or omit {name}.")


def _attributes(settings: Table, given: Mapping[str, Any], what: str) -> dict[str, Any]:
    values = parse(settings, given, what)
    return {s.attribute: values[s.name] for s in settings.values() if not s.later}
