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
    Setting("auto.create.topics.enable", False, boolean, "create a missing topic when it is first produced to"),
    Setting("num.partitions", 1, integer(1, 100_000), "partitions of a topic that is created automatically"),
    Setting(
        "default.replication.factor",
        None,
        optional(integer(1, 1000)),
        "replicas of a topic when nobody says; None: as many as there are brokers, three at most",
    ),
    Setting("log.retention.check.interval.ms", 5_000, integer(10), "how often retention looks at closed segments"),
    Setting(
        "num.replica.actors", None, optional(integer(1, 256)), "replica actors a broker runs; None: about one a core"
    ),
    Setting(
        "num.standby.replica.actors",
        1,
        integer(0, 256),
        "processes a broker runs beside them, to take over at once from one that dies",
    ),
    Setting(
        "listen.host", None, optional(text), "address to listen on; None: loopback on one machine, else the node's"
    ),
    Setting("advertised.host", None, optional(text), "the host clients are told; None: the one listened on"),
    Setting("port", 0, integer(0, 65_535), "port of the first broker, others follow; 0: chosen once, then kept"),
    Setting("token", None, optional(token), "the token clients need; None: made at start where one is needed"),
    Setting("socket.request.max.bytes", 100 * 1024 * 1024, integer(1024), "largest produce request taken"),
    Setting("max.in.flight.requests", 64, integer(1, 4096), "produce requests a stream may have unanswered"),
    Setting(
        "queued.max.bytes", 256 * 1024 * 1024, integer(1 << 20), "bytes a replica actor holds before it stops reading"
    ),
    Setting("fetch.max.bytes", 4 * 1024 * 1024, integer(1024), "bytes of one push to a consumer"),
    Setting("producer.id.expiration.ms", 24 * 3600 * 1000, integer(1), "forget an idle producer's sequence after"),
    Setting("replica.lag.time.max.ms", 10_000, integer(100), "a follower behind for so long leaves the ISR"),
    Setting("replica.fetch.backoff.ms", 100, integer(1), "wait before a follower asks a leader again"),
    Setting("auto.leader.rebalance.enable", True, boolean, "give partitions back to their preferred leaders by itself"),
    Setting(
        "leader.imbalance.check.interval.seconds", 300, integer(1), "how often the balance of leaders is looked at"
    ),
    Setting(
        "leader.imbalance.per.broker.percentage",
        10,
        integer(0, 100),
        "partitions a broker was to lead and does not, in percent, above which it gets them back",
    ),
    Setting(
        "offsets.topic.num.partitions", 16, integer(1, 1000), "shards of the consumer groups, each with one coordinator"
    ),
    Setting(
        "offsets.topic.replication.factor",
        None,
        optional(integer(1, 1000)),
        "replicas of what is known of consumer groups; None: as default.replication.factor",
    ),
    Setting(
        "offsets.retention.minutes", 7 * 24 * 60, integer(1), "forget offsets of a group that is without members for"
    ),
    Setting("offset.metadata.max.bytes", 4096, integer(0), "longest text committed with an offset"),
    Setting("group.max.size", INT32_MAX, integer(1, INT32_MAX), "members a group takes; one more is refused"),
    Setting(
        "group.disconnect.grace.ms",
        3_000,
        integer(-1),
        "a member whose connection broke has so long to come back; one that is alive, and only cut off, reads on for "
        "its session.timeout.ms beside those who have taken over; -1: its session.timeout.ms, and "
        "nobody reads beside it",
    ),
    Setting(
        "log.cleaner.dedupe.buffer.size",
        128 << 20,
        integer(1 << 20),
        "bytes a replica actor uses for the keys of a log that it compacts",
    ),
    Setting(
        "log.cleaner.io.max.bytes.per.second",
        64 << 20,
        integer(1024),
        "bytes a second that compaction reads and writes in a replica actor",
    ),
    Setting("max.partitions", 100_000, integer(1), "partitions the cluster takes"),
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
    socket_request_max_bytes: int
    max_in_flight_requests: int
    queued_max_bytes: int
    fetch_max_bytes: int
    producer_id_expiration_ms: int
    replica_lag_time_max_ms: int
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
        raise ConfigError(f"config is a dict or a pydantic model, not {type(given).__name__}")
    return dict(dump(exclude_unset=True))
