"""Settings of a cluster's brokers: `rayqueue.start(config=...)`. A topic setting given there is the topics' default."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from rayqueue.config.settings import (
    INT32_MAX,
    Setting,
    boolean,
    checked_text,
    integer,
    one_of,
    optional,
    parse,
    table,
    text,
    token,
)
from rayqueue.config.topic import TOPIC_SETTINGS, TopicConfig
from rayqueue.errors import ConfigError

# Without `default.replication.factor`: enough to lose any one broker and still have two copies of what is acked.
DEFAULT_REPLICAS_MAX = 3

BROKER_SETTINGS = table(
    Setting(
        "auto.create.topics.enable", False, boolean, "Whether producing to a topic that does not exist creates it."
    ),
    Setting("num.partitions", 1, integer(1, 100_000), "Number of partitions of an automatically created topic."),
    Setting(
        "default.replication.factor",
        None,
        optional(integer(1, 1000)),
        "Replication factor of topics that do not specify one. If it is not set, it is the number of brokers, up to 3.",
    ),
    Setting(
        "log.retention.check.interval.ms",
        5_000,
        integer(10),
        "Interval at which retention and compaction check for work, in milliseconds.",
    ),
    Setting(
        "num.replica.actors",
        None,
        optional(integer(1, 256)),
        "Number of `PartitionReplica` actors for each broker. If it is not set, there is about one per CPU core.",
    ),
    Setting(
        "num.standby.replica.actors",
        1,
        integer(0, 256),
        "Number of idle processes that each broker keeps ready to replace a failed replica actor.",
    ),
    Setting(
        "listen.host",
        None,
        optional(text),
        "Address that the servers listen on. If it is not set, it is the loopback address on a single machine, and "
        "the node's address otherwise.",
    ),
    Setting(
        "advertised.host",
        None,
        optional(text),
        "Host that clients are told to connect to. If it is not set, it is the address that the servers listen on.",
    ),
    Setting(
        "port",
        0,
        integer(0, 65_535),
        "Port of broker 0. The ports of all other processes are derived from it. With 0, each process picks a free "
        "port and keeps it across restarts.",
    ),
    Setting(
        "token",
        None,
        optional(token),
        "Access token that clients must present. If it is not set, the cluster generates one when it listens on a "
        "network address.",
    ),
    Setting(
        "security.protocol",
        "PLAINTEXT",
        one_of("PLAINTEXT", "SSL"),
        "Protocol of all listeners and of the connections between the cluster's processes: `PLAINTEXT`, or `SSL` for "
        "TLS. rayqueue's producer, consumer and admin client do not support TLS yet and cannot connect with `SSL`.",
    ),
    Setting(
        "ssl.ca.location",
        None,
        optional(text),
        "Path of the PEM file with the CA certificates that the processes use to verify each other, on every node. If "
        "it is not set, they use the system's CA certificates.",
    ),
    Setting(
        "ssl.certificate.location",
        None,
        optional(text),
        "Path of the PEM file with the node's certificate chain, on every node. The certificate must be valid for the "
        "node's advertised host. It is required with `security.protocol=SSL`.",
    ),
    Setting(
        "ssl.key.location",
        None,
        optional(text),
        "Path of the PEM file with the certificate's unencrypted private key, on every node. If it is not set, the key "
        "must be in the certificate file.",
    ),
    Setting(
        "broker.heartbeat.interval.ms",
        500,
        integer(10, 60_000),
        "Interval at which every process sends a heartbeat to the coordinators, in milliseconds.",
    ),
    Setting(
        "broker.session.timeout.ms",
        1_500,
        integer(20, INT32_MAX),
        "Time without a heartbeat after which other replicas take over the partitions of a process, in milliseconds. "
        "It must be at least twice `broker.heartbeat.interval.ms`. A process that exits is detected immediately.",
    ),
    Setting(
        "process.hang.timeout.ms",
        10_000,
        integer(1_000),
        "Time without a heartbeat after which a hung process is killed so that Ray restarts it, in milliseconds. It "
        "must be at least `broker.session.timeout.ms`.",
    ),
    Setting(
        "socket.request.max.bytes",
        100 * 1024 * 1024,
        integer(1024),
        "Maximum size of a produce request that a broker accepts, in bytes.",
    ),
    Setting(
        "max.in.flight.requests",
        64,
        integer(1, 4096),
        "Maximum number of unanswered produce requests on one connection.",
    ),
    Setting(
        "queued.max.bytes",
        256 * 1024 * 1024,
        integer(1 << 20),
        "Amount of unprocessed request data at which a replica actor stops reading from producers, in bytes.",
    ),
    Setting("fetch.max.bytes", 4 * 1024 * 1024, integer(1024), "Maximum size of one response to a consumer, in bytes."),
    Setting(
        "producer.id.expiration.ms",
        24 * 3600 * 1000,
        integer(1),
        "Time after which a leader forgets an idle producer and no longer detects its duplicates, in milliseconds.",
    ),
    Setting(
        "replica.lag.time.max.ms",
        10_000,
        integer(100),
        "Time that a follower may lag before it is removed from the in-sync replicas, in milliseconds.",
    ),
    Setting(
        "replica.socket.timeout.ms",
        2_500,
        integer(100),
        "Time that a follower may send nothing while records wait for it before it is removed from the in-sync "
        "replicas, in milliseconds.",
    ),
    Setting(
        "log.io.timeout.ms",
        15_000,
        integer(100),
        "Time that an fsync, a read or another background disk operation may take, in milliseconds. After this time, "
        "the replica leaves the ISR, and another in-sync replica takes over if it was the leader.",
    ),
    Setting(
        "replica.fetch.backoff.ms",
        100,
        integer(1),
        "Maximum time that a follower waits before it retries a failed request to the leader, in milliseconds.",
    ),
    Setting(
        "auto.leader.rebalance.enable",
        True,
        boolean,
        "Whether leadership automatically returns to the preferred replicas.",
    ),
    Setting(
        "leader.imbalance.check.interval.seconds",
        300,
        integer(1),
        "Interval at which the coordinator checks the balance of leaders, in seconds.",
    ),
    Setting(
        "leader.imbalance.per.broker.percentage",
        10,
        integer(0, 100),
        "Percentage of a broker's preferred partitions that other brokers may lead before leadership is moved back.",
    ),
    Setting(
        "offsets.topic.num.partitions",
        16,
        integer(1, 1000),
        "Number of partitions of `__consumer_offsets`, the topic that stores groups and their offsets.",
    ),
    Setting(
        "offsets.topic.replication.factor",
        None,
        optional(integer(1, 1000)),
        "Replication factor of `__consumer_offsets`. If it is not set, it follows `default.replication.factor`.",
    ),
    Setting(
        "offsets.retention.minutes",
        7 * 24 * 60,
        integer(1),
        "Time that the offsets of a group without members are kept, in minutes.",
    ),
    Setting(
        "offset.metadata.max.bytes",
        4096,
        integer(0),
        "Maximum size of the metadata string in an offset commit, in bytes.",
    ),
    Setting("group.max.size", INT32_MAX, integer(1, INT32_MAX), "Maximum number of members in a consumer group."),
    Setting(
        "group.disconnect.grace.ms",
        3_000,
        integer(-1),
        "Time that a member has to reconnect before its partitions are reassigned, in milliseconds. A member that is "
        "disconnected but still running may keep reading until its `session.timeout.ms`, so two members can process "
        "the same records. With -1, the group waits for the session timeout, which prevents this.",
    ),
    Setting(
        "log.cleaner.dedupe.buffer.size",
        128 << 20,
        integer(1 << 20),
        "Memory for the key map of compaction in each replica actor, in bytes. Each key takes 64 bytes.",
    ),
    Setting(
        "log.cleaner.io.max.bytes.per.second",
        64 << 20,
        integer(1024),
        "Maximum rate at which compaction reads and writes in each replica actor, in bytes per second.",
    ),
    Setting("max.partitions", 100_000, integer(1), "Maximum number of partitions in the cluster."),
)


@dataclass(frozen=True)
class BrokerConfig:
    """Checked settings of the brokers, and the defaults of topics (dotted names, as text)."""

    auto_create_topics_enable: bool
    num_partitions: int
    default_replication_factor: int | None
    log_retention_check_interval_ms: int
    num_replica_actors: int | None
    num_standby_replica_actors: int
    listen_host: str | None
    advertised_host: str | None
    port: int
    token: str | None = field(repr=False)
    security_protocol: str
    ssl_ca_location: str | None
    ssl_certificate_location: str | None
    ssl_key_location: str | None
    broker_heartbeat_interval_ms: int
    broker_session_timeout_ms: int
    process_hang_timeout_ms: int
    socket_request_max_bytes: int
    max_in_flight_requests: int
    queued_max_bytes: int
    fetch_max_bytes: int
    producer_id_expiration_ms: int
    replica_lag_time_max_ms: int
    replica_socket_timeout_ms: int
    log_io_timeout_ms: int
    replica_fetch_backoff_ms: int
    auto_leader_rebalance_enable: bool
    leader_imbalance_check_interval_seconds: int
    leader_imbalance_per_broker_percentage: int
    offsets_topic_num_partitions: int
    offsets_topic_replication_factor: int | None
    offsets_retention_minutes: int
    offset_metadata_max_bytes: int
    group_max_size: int
    group_disconnect_grace_ms: int
    log_cleaner_dedupe_buffer_size: int
    log_cleaner_io_max_bytes_per_second: int
    max_partitions: int
    topic_defaults: dict[str, str]

    def __post_init__(self) -> None:
        if self.broker_session_timeout_ms < 2 * self.broker_heartbeat_interval_ms:
            raise ConfigError(
                f"broker.session.timeout.ms ({self.broker_session_timeout_ms}) must be at least twice "
                f"broker.heartbeat.interval.ms ({self.broker_heartbeat_interval_ms})."
            )
        if self.process_hang_timeout_ms < self.broker_session_timeout_ms:
            raise ConfigError(
                f"process.hang.timeout.ms ({self.process_hang_timeout_ms}) must be at least "
                f"broker.session.timeout.ms ({self.broker_session_timeout_ms})."
            )
        if self.security_protocol == "SSL" and self.ssl_certificate_location is None:
            raise ConfigError("security.protocol=SSL requires ssl.certificate.location.")
        tls_files = self.ssl_ca_location or self.ssl_certificate_location or self.ssl_key_location
        if tls_files and self.security_protocol != "SSL":
            raise ConfigError("The ssl.* settings require security.protocol=SSL. Without it, nothing is encrypted.")

    @classmethod
    def parse(cls, given: Any = None) -> BrokerConfig:
        """Checks a dict, or a pydantic model, of broker and default topic settings.

        Raises:
            ConfigError: an unknown name, a malformed value, or topic settings that contradict each other.
        """
        mapping = _mapping(given)
        topic = {k: v for k, v in mapping.items() if k in TOPIC_SETTINGS or k.replace("_", ".") in TOPIC_SETTINGS}
        broker = {k: v for k, v in mapping.items() if k not in topic}
        TopicConfig.parse(topic)
        values = parse(BROKER_SETTINGS, broker, "broker")
        defaults = {k.replace("_", "."): checked_text(TOPIC_SETTINGS, k, v, "topic") for k, v in topic.items()}
        return cls(**{s.attribute: values[s.name] for s in BROKER_SETTINGS.values()}, topic_defaults=defaults)

    def differing(self, other: BrokerConfig) -> list[str]:
        """The names of settings in which another one differs."""
        names = [s.name for s in BROKER_SETTINGS.values() if getattr(self, s.attribute) != getattr(other, s.attribute)]
        mine, others = self.topic_defaults, other.topic_defaults
        return names + [name for name in sorted({*mine, *others}) if mine.get(name) != others.get(name)]


def default_data_dir(cluster: str, environment: Mapping[str, str]) -> str:
    """Where a cluster's data lies when nobody says; a `~` is each node's own."""
    return environment.get("RAYQUEUE_DATA_DIR") or f"~/.rayqueue/{cluster}"


def _mapping(given: Any) -> Mapping[str, Any]:
    if given is None:
        return {}
    if isinstance(given, Mapping):
        return given
    dump = getattr(given, "model_dump", None)
    if dump is None:
        raise ConfigError(f"config must be a dict or a pydantic model, not {type(given).__name__}.")
    return dict(dump(exclude_unset=True))
