"""The settings of a cluster. They include the defaults of all topic settings and of the settings of share groups."""

from __future__ import annotations

import enum
import ipaddress
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from rayqueue.common.config.group import (
    DEAD_LETTER_SETTING,
    DEFAULT_PREFIX,
    SOURCES_SETTING,
    GroupConfig,
    default_settings,
)
from rayqueue.common.config.listeners import CLIENT_AUTH_MODES, TlsSettings, host_per_node, port_per_node
from rayqueue.common.config.settings import (
    INT32_MAX,
    Config,
    Scope,
    Setting,
    boolean,
    byte_size,
    catalog_uri,
    check_no_secret,
    integer,
    milliseconds,
    one_of,
    optional,
    path,
    setting,
    storage_uri,
    text,
    to_text,
    token,
)
from rayqueue.common.config.topic import QUEUE_SETTINGS, TopicConfig
from rayqueue.errors import ConfigError

# The largest replication factor that applies by default. With three replicas, a partition can lose any one broker and
# still have two copies of every acknowledged record.
DEFAULT_REPLICAS_MAX = 3

# The topic settings whose cluster-wide default has another name in Kafka, by that name.
KAFKA_TOPIC_DEFAULTS = {
    "log.cleaner.delete.retention.ms": "delete.retention.ms",
    "log.cleaner.max.compaction.lag.ms": "max.compaction.lag.ms",
    "log.cleaner.min.cleanable.ratio": "min.cleanable.dirty.ratio",
    "log.cleaner.min.compaction.lag.ms": "min.compaction.lag.ms",
    "log.cleanup.policy": "cleanup.policy",
    "log.flush.interval.messages": "flush.messages",
    "log.flush.interval.ms": "flush.ms",
    "log.index.interval.bytes": "index.interval.bytes",
    "log.index.size.max.bytes": "segment.index.bytes",
    "log.local.retention.bytes": "local.retention.bytes",
    "log.local.retention.ms": "local.retention.ms",
    "log.message.timestamp.after.max.ms": "message.timestamp.after.max.ms",
    "log.message.timestamp.before.max.ms": "message.timestamp.before.max.ms",
    "log.message.timestamp.type": "message.timestamp.type",
    "log.preallocate": "preallocate",
    "log.retention.bytes": "retention.bytes",
    "log.retention.ms": "retention.ms",
    "log.roll.jitter.ms": "segment.jitter.ms",
    "log.roll.ms": "segment.ms",
    "log.segment.bytes": "segment.bytes",
    "log.segment.delete.delay.ms": "file.delete.delay.ms",
    "message.max.bytes": "max.message.bytes",
}


def _namespace(value: Any) -> str:
    if not re.fullmatch("[a-z0-9_]{1,255}", text(value)):
        raise ValueError("a name of lowercase letters, digits and underscores")
    return str(value)


def _minutes_or_no_limit(value: Any) -> int:
    minutes: int = integer(-1)(value)
    if not minutes:
        raise ValueError("a positive number of minutes, or -1 for no limit")
    return minutes


def ip_networks(value: str) -> list[ipaddress.IPv4Network | ipaddress.IPv6Network]:
    """Parses comma-separated IP addresses and networks. Raises `ValueError` if one is invalid."""
    return [ipaddress.ip_network(entry.strip()) for entry in value.split(",") if entry.strip()]


def _ip_networks(value: Any) -> str:
    try:
        ip_networks(checked := text(value))
    except ValueError:
        raise ValueError("comma-separated IP addresses or networks, such as 10.0.0.0/24") from None
    return checked


@dataclass(frozen=True)
class BrokerConfig(Config, kind="broker"):
    """The settings of the brokers.

    Attributes:
        topic_defaults: The topic settings that were given, as text by dotted name. They are the defaults of all topics.
        group_defaults: The defaults of share groups that were given, as text by the name of the group setting.
    """

    auto_create_topics_enable: bool = setting(
        False, boolean, "Whether producing to a topic that does not exist creates it."
    )
    num_partitions: int = setting(1, integer(1, 100_000), "Number of partitions of an automatically created topic.")
    default_replication_factor: int | None = setting(
        None,
        optional(integer(1, 1000)),
        "Replication factor of topics that do not specify one. If it is not set, it is the number of brokers, up to 3.",
    )
    log_retention_check_interval_ms: int = setting(
        5_000, milliseconds(10), "Interval at which retention and compaction check for work, in milliseconds."
    )
    log_disk_reserved_bytes: int = setting(
        256 << 20,
        byte_size(1 << 20),
        "Disk space that the records of user topics leave free, in bytes. Metadata, consumer groups and the deletion "
        "of records use it when the disk is otherwise full, and dead letters may use half of it. At most a tenth of "
        "the disk is reserved. A segment has at most half of the reserve, so that a full disk has room for its copy.",
    )
    num_replica_actors: int | None = setting(
        None,
        optional(integer(1, 256)),
        "Number of `PartitionReplica` actors for each broker. If it is not set, there is one for each CPU that "
        "the node may use, up to 16, and the brokers of a node share them. The limits are the CPU affinity, the "
        "cgroup's quota, and Ray's CPU resource unless it is 0. If rayqueue or `ray.init()` has started Ray on this "
        "machine, at most two CPUs count. An existing broker keeps its actors if its machine has a core for each.",
        scope=Scope.RESTART,
    )
    num_standby_replica_actors: int = setting(
        1,
        integer(0, 256),
        "Number of idle processes that each broker keeps ready to replace a failed replica actor.",
        scope=Scope.RESTART,
    )
    listen_host: str | None = setting(
        None,
        optional(text),
        "Address of the internal listener. If it is not set, it is the loopback address if rayqueue or "
        "`ray.init()` started Ray on this machine, and the node's address otherwise.",
        scope=Scope.NODE,
    )
    internal_advertised_host: str | None = setting(
        None,
        optional(host_per_node),
        "Host of the internal listener, which the cluster's processes and the clients on its network connect to. It "
        "accepts the same lists and labels as `advertised.host`. If it is not set, it is the address that the "
        "listener listens on.",
        scope=Scope.NODE,
    )
    port: int = setting(
        0,
        integer(0, 65_535),
        "Port of broker 0 on the internal listener. The ports of all other processes are derived from it. With 0, each "
        "process picks a free port and keeps it across restarts.",
        scope=Scope.NODE,
    )
    token: str | None = setting(
        None,
        optional(token),
        "Access token that clients must present. If it is not set, the cluster generates one. The cluster's own Unix "
        "user then needs none, until the cluster listens on a network address or has an external listener. A token "
        "that you supply is not stored, so every start needs it.",
        secret=True,
        scope=Scope.NODE,
    )
    security_protocol: str = setting(
        "PLAINTEXT",
        one_of("PLAINTEXT", "SSL"),
        "Protocol of the internal listener, of the connections between the cluster's processes and of the web console: "
        "`PLAINTEXT`, or `SSL` for TLS. If Ray uses TLS, a new cluster must set it.",
        scope=Scope.NODE,
    )
    ssl_ca_location: str | None = setting(
        None,
        optional(path),
        "Path of the PEM file with the CA certificates that verify the processes and the certificates of clients, on "
        "every node. If it is not set, the processes verify each other with the system's CA certificates.",
        scope=Scope.NODE,
    )
    ssl_certificate_location: str | None = setting(
        None,
        optional(path),
        "Path of the PEM file with the node's certificate chain, on every node. The certificate must be valid for the "
        "host of the node's internal listener. It is required with `security.protocol=SSL`.",
        scope=Scope.NODE,
    )
    ssl_key_location: str | None = setting(
        None,
        optional(path),
        "Path of the PEM file with the certificate's unencrypted private key, on every node. If it is not set, the "
        "key must be in the certificate file.",
        scope=Scope.NODE,
    )
    ssl_client_auth: str = setting(
        "none",
        one_of(*CLIENT_AUTH_MODES),
        "Whether the internal listener asks for a client certificate: `none`, `requested` if a client may connect "
        "without one, or `required`. The listener verifies the certificate with `ssl.ca.location`. With `required`, "
        "the node's certificate must be valid for client authentication too. The web console never asks for a "
        "certificate.",
        scope=Scope.NODE,
    )
    advertised_host: str | None = setting(
        None,
        optional(host_per_node),
        "Host that clients outside the cluster's network connect to. Setting it adds the external listener. A list "
        "such as `10.0.0.5=a.example.com,10.0.0.6=b.example.com` gives each node its own host, and `{LABEL}` stands "
        "for the node's Ray label with that name. A node without a value advertises its own IP address.",
        scope=Scope.NODE,
    )
    advertised_port: str | None = setting(
        None,
        optional(port_per_node),
        "Port that takes the place of `external.port` in the addresses that clients receive, if a gateway changes the "
        "ports. It accepts the same lists and labels as `advertised.host`. A node without a value advertises the "
        "ports that it listens on.",
        scope=Scope.NODE,
    )
    external_listen_host: str | None = setting(
        None,
        optional(text),
        "Address of the external listener. If it is not set, it is `listen.host`, or else all IPv4 addresses of the "
        "node.",
        scope=Scope.NODE,
    )
    external_port: int = setting(
        0,
        integer(0, 65_535),
        "Port of broker 0 on the external listener. The ports of all other processes are derived from it. With 0, each "
        "process picks a free port and keeps it across restarts.",
        scope=Scope.NODE,
    )
    external_security_protocol: str | None = setting(
        None,
        optional(one_of("PLAINTEXT", "SSL")),
        "Protocol of the external listener: `PLAINTEXT`, or `SSL` for TLS. If it is not set, it is "
        "`security.protocol`. Clients must authenticate with either protocol.",
        scope=Scope.NODE,
    )
    external_ssl_certificate_location: str | None = setting(
        None,
        optional(path),
        "Path of the PEM file with the certificate chain of the external listener, on every node. The certificate must "
        "be valid for the node's `advertised.host`. If it is not set, the listener uses `ssl.certificate.location` and "
        "`ssl.key.location`.",
        scope=Scope.NODE,
    )
    external_ssl_key_location: str | None = setting(
        None,
        optional(path),
        "Path of the PEM file with the unencrypted private key of `external.ssl.certificate.location`, on every node. "
        "If it is not set, the key must be in the certificate file.",
        scope=Scope.NODE,
    )
    external_ssl_ca_location: str | None = setting(
        None,
        optional(path),
        "Path of the PEM file with the CA certificates that verify the certificates of clients on the external "
        "listener, on every node. If it is not set, it is `ssl.ca.location`.",
        scope=Scope.NODE,
    )
    external_ssl_client_auth: str | None = setting(
        None,
        optional(one_of(*CLIENT_AUTH_MODES)),
        "Whether the external listener asks for a client certificate: `none`, `requested` if a client may connect "
        "without one, or `required`. If it is not set, it is `ssl.client.auth`.",
        scope=Scope.NODE,
    )
    console_enable: bool = setting(
        True, boolean, "Whether the cluster runs the web console, which also serves the Prometheus metrics."
    )
    console_port: int = setting(
        0,
        integer(0, 65_535),
        "Port of the web console. With 0, it is `port` + 999 if `port` is set. Otherwise the console picks a free port "
        "and keeps it across restarts. The command `rayqueue start` makes it try 8092 first.",
        scope=Scope.NODE,
    )
    console_read_only: bool = setting(
        False, boolean, "Whether the web console rejects all changes, such as creating topics and producing records."
    )
    console_allowed_hosts: str | None = setting(
        None,
        optional(text),
        "Comma-separated host names under which browsers reach the web console, such as that of a proxy. They also "
        "apply to the requests to the schema registry that have no credentials. A name can contain `*`. IP addresses, "
        "`localhost`, the node's host name and the hosts that it advertises are always allowed.",
    )
    console_trusted_proxies: str | None = setting(
        None,
        optional(_ip_networks),
        "Comma-separated IP addresses or networks, such as `10.0.0.0/24`, of the reverse proxies in front of the web "
        "console. For their requests, the ACLs and the audit log use the browser's address from `X-Forwarded-For`.",
    )
    broker_heartbeat_interval_ms: int = setting(
        500,
        milliseconds(10, 60_000),
        "Interval at which every process sends a heartbeat to the coordinators, in milliseconds.",
    )
    broker_session_timeout_ms: int = setting(
        1_500,
        milliseconds(20, INT32_MAX),
        "Time without a heartbeat after which other replicas take over the partitions of a process, in milliseconds. "
        "It must be at least twice `broker.heartbeat.interval.ms`. A process that exits is detected immediately.",
    )
    process_hang_timeout_ms: int = setting(
        10_000,
        milliseconds(1_000),
        "Time without a heartbeat after which a hung process is killed so that Ray restarts it, in milliseconds. It "
        "must be at least `broker.session.timeout.ms`.",
    )
    broker_replacement_timeout_ms: int = setting(
        300_000,
        milliseconds(-1),
        "Time that a broker may be offline before its replicas and its coordinator's vote are recreated on other "
        "nodes, in milliseconds. It should exceed the time that a reboot takes. With -1, an offline broker is never "
        "replaced.",
    )
    socket_request_max_bytes: int = setting(
        100 * 1024 * 1024, byte_size(1024), "Maximum size of a produce request that a broker accepts, in bytes."
    )
    max_in_flight_requests: int = setting(
        64, integer(1, 4096), "Maximum number of unanswered produce requests on one connection."
    )
    queued_max_bytes: int = setting(
        256 * 1024 * 1024,
        byte_size(1 << 20),
        "Memory of each process for the requests and the responses of clients, in bytes. Each direction has half of "
        "it. When a half is used, large requests wait or fetches shrink, and stalled clients are disconnected.",
    )
    fetch_max_bytes: int = setting(
        4 * 1024 * 1024, byte_size(1024), "Maximum size of one response to a consumer, in bytes."
    )
    producer_id_expiration_ms: int = setting(
        24 * 3600 * 1000,
        milliseconds(1),
        "Time after which a leader forgets an idle producer and no longer detects its duplicates, in milliseconds.",
    )
    max_producers_per_partition: int = setting(
        20_000,
        integer(100, 1_000_000),
        "Number of idempotent producers whose duplicates a partition detects. One connection can take half of the free "
        "places, and one host nine tenths. Its further producers wait until others have been idle for five minutes.",
    )
    transaction_max_timeout_ms: int = setting(
        900_000,
        milliseconds(1, INT32_MAX),
        "Largest `transaction.timeout.ms` that a producer may request, in milliseconds. It limits the time for which "
        "an abandoned transaction can block the readers of its partitions.",
    )
    transactional_id_expiration_ms: int = setting(
        7 * 24 * 3600 * 1000,
        milliseconds(1),
        "Time without a transaction after which the cluster forgets a transactional id, in milliseconds.",
    )
    replica_lag_time_max_ms: int = setting(
        10_000,
        milliseconds(100),
        "Time that a follower may lag before it is removed from the in-sync replicas, in milliseconds.",
    )
    replica_socket_timeout_ms: int = setting(
        2_500,
        milliseconds(100),
        "Time that a follower may send nothing while records wait for it before it is removed from the in-sync "
        "replicas, in milliseconds.",
    )
    log_io_timeout_ms: int = setting(
        15_000,
        milliseconds(100),
        "Time that an fsync, a read or another background disk operation may take, in milliseconds. After this time, "
        "the replica leaves the ISR, and another in-sync replica takes over if it was the leader.",
    )
    replica_fetch_backoff_ms: int = setting(
        100,
        milliseconds(1),
        "Maximum time that a follower waits before it retries a failed request to the leader, in milliseconds.",
    )
    auto_leader_rebalance_enable: bool = setting(
        True, boolean, "Whether leadership automatically returns to the preferred replicas."
    )
    leader_imbalance_check_interval_seconds: int = setting(
        300, integer(1), "Interval at which the coordinator checks the balance of leaders, in seconds."
    )
    leader_imbalance_per_broker_percentage: int = setting(
        10,
        integer(0, 100),
        "Percentage of a broker's preferred partitions that other brokers may lead before leadership is moved back.",
    )
    offsets_topic_num_partitions: int = setting(
        16,
        integer(1, 1000),
        "Number of partitions of each internal topic: `__consumer_offsets`, `__share_group_state` and "
        "`__transaction_state`.",
    )
    offsets_topic_replication_factor: int | None = setting(
        None,
        optional(integer(1, 1000)),
        "Replication factor of the internal topics. If it is not set, it follows `default.replication.factor`.",
    )
    offsets_retention_minutes: int = setting(
        -1,
        _minutes_or_no_limit,
        "Time that the offsets of a group without members are kept, in minutes. With -1, they last as long as their "
        "topic. The offsets of a stream, a stage or a loop of `transaction()` blocks never expire. It also applies to "
        "the progress of a share group, but not to a queue.",
    )
    offset_metadata_max_bytes: int = setting(
        4096,
        byte_size(0),
        "Maximum length of the metadata string in an offset commit. As in Kafka, it counts characters.",
    )
    group_max_size: int = setting(INT32_MAX, integer(1, INT32_MAX), "Maximum number of members in a group.")
    group_disconnect_grace_ms: int = setting(
        3_000,
        milliseconds(-1),
        "Time that a member has to reconnect before its partitions are reassigned, in milliseconds. A member that is "
        "disconnected but still running may keep reading until its `session.timeout.ms`, so two members can process "
        "the same records. With -1, the group waits for the session timeout, which prevents this.",
    )
    group_initial_rebalance_delay_ms: int = setting(
        100,
        milliseconds(0),
        "Time for which an empty classic group of Kafka clients waits for another member before its first rebalance, "
        "in milliseconds. A longer delay saves rebalances when many consumers start together.",
    )
    group_consumer_session_timeout_ms: int = setting(
        45_000,
        milliseconds(1),
        "Time without a heartbeat after which a Kafka client with `group.protocol=consumer` is removed from its "
        "group, in milliseconds. Other consumers set their own `session.timeout.ms`.",
    )
    group_consumer_heartbeat_interval_ms: int = setting(
        3_000,
        milliseconds(1),
        "Interval between the heartbeats of a Kafka client with `group.protocol=consumer`, in milliseconds. The client "
        "learns of a rebalance with its next heartbeat. The interval is at most a third of the session timeout. "
        "librdkafka also uses it as the timeout of a heartbeat, so a short interval makes a slow cluster lose members.",
    )
    log_cleaner_dedupe_buffer_size: int = setting(
        128 << 20,
        byte_size(1 << 20),
        "Memory for the key map of compaction in each replica actor, in bytes. Each key takes 64 bytes.",
    )
    log_cleaner_io_max_bytes_per_second: int = setting(
        64 << 20,
        byte_size(1024),
        "Maximum rate at which compaction reads and writes in each replica actor, in bytes per second.",
    )
    log_scrubber_interval_ms: int = setting(
        7 * 24 * 3600 * 1000,
        milliseconds(0),
        "Time within which each replica actor reads all its closed segments once to find damage, in milliseconds. It "
        "reads as fast as that requires, and at least 1 MiB per second. With 0, the scrubber is turned off.",
    )
    max_partitions: int = setting(100_000, integer(1), "Maximum number of partitions in the cluster.")
    schema_registry_max_bytes: int = setting(
        16 * 1024 * 1024,
        byte_size(0, 128 << 20),
        "Maximum size of all schemas in the schema registry, in bytes. Every process of the cluster keeps them in "
        "memory. With 0, the registry accepts no new schemas.",
    )
    backup_uri: str | None = setting(
        None,
        optional(storage_uri),
        "Location of the cluster's continuous backup: a directory that all nodes share, `s3://bucket/prefix`, "
        "`gs://bucket/prefix` or `az://container/prefix`. A start on empty disks restores the backup that it finds "
        "there. Each cluster needs a separate location.",
    )
    backup_interval_ms: int = setting(
        10_000,
        milliseconds(100),
        "Time between two backups. A sudden loss of all disks costs the writes of this time and of one upload.",
    )
    backup_retention_ms: int = setting(
        86_400_000,
        milliseconds(0),
        "Time for which the backup keeps older instants, from which `restore_at` can start a copy. Deleted records "
        "stay in the store for at least that long. With 0, only the two newest instants stay.",
    )
    remote_storage_uri: str | None = setting(
        None,
        optional(storage_uri),
        "Location of the object store for tiered topics: a directory that all nodes share, `s3://bucket/prefix`, "
        "`gs://bucket/prefix` or `az://container/prefix`. A topic that is already tiered keeps its location.",
    )
    iceberg_catalog_uri: str | None = setting(
        None,
        optional(catalog_uri),
        "Location of the catalog for Iceberg tables: `https://host/path` for a REST catalog, "
        "`postgresql+psycopg://host/database`, or `sqlite:////path` in a directory that all nodes share. If the object "
        "store is a directory, the default is a SQLite file there.",
    )
    iceberg_catalog_warehouse: str | None = setting(
        None, optional(text), "Warehouse that rayqueue selects in a REST catalog, if the catalog has several."
    )
    iceberg_namespace: str = setting(
        "rayqueue",
        _namespace,
        "Namespace of the Iceberg tables in their catalog. It consists of lowercase letters, digits and underscores.",
    )
    topic_defaults: dict[str, str] = field(default_factory=dict)
    group_defaults: dict[str, str] = field(default_factory=dict)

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
        if (tls_files or self.ssl_client_auth != "none") and self.security_protocol != "SSL":
            raise ConfigError("The ssl.* settings require security.protocol=SSL. Without it, nothing is encrypted.")
        self._check_external_listener()
        for tls in filter(None, (self.internal_tls, self.external_tls)):
            if tls.client_auth != "none" and tls.ca_location is None:
                raise ConfigError(
                    f"{tls.prefix}ssl.client.auth={tls.client_auth} requires {tls.prefix}ssl.ca.location, because the "
                    "listener would otherwise accept the certificates of every public CA."
                )

    def _check_external_listener(self) -> None:
        if (self.external_port or self.external_listen_host) and not self.has_external_listener:
            raise ConfigError(
                "external.port and external.listen.host require advertised.host, which adds the listener."
            )
        if self.advertised_port and not self.external_port:
            raise ConfigError("advertised.port requires external.port, because a gateway needs fixed ports.")
        if self.external_ssl_key_location and not self.external_ssl_certificate_location:
            raise ConfigError("external.ssl.key.location requires external.ssl.certificate.location.")
        if self.external_security_protocol == "SSL" and self.external_tls is None:
            raise ConfigError("external.security.protocol=SSL requires external.ssl.certificate.location.")
        tls_files = self.external_ssl_certificate_location or self.external_ssl_ca_location
        if (tls_files or self.external_ssl_client_auth not in (None, "none")) and self.external_tls is None:
            raise ConfigError(
                "The external.ssl.* settings require external.security.protocol=SSL. Without it, nothing is encrypted."
            )

    @property
    def has_external_listener(self) -> bool:
        """Whether the processes have a second listener, for clients outside the cluster's network."""
        return self.advertised_host is not None

    @property
    def clients_use_tls(self) -> bool:
        """Whether the listener of `Cluster.bootstrap_servers` is encrypted."""
        return (self.external_tls if self.has_external_listener else self.internal_tls) is not None

    @property
    def internal_tls(self) -> TlsSettings | None:
        """The TLS settings of the internal listener, or None if it is not encrypted."""
        if self.ssl_certificate_location is None:
            return None
        return TlsSettings(
            self.ssl_certificate_location, self.ssl_key_location, self.ssl_ca_location, self.ssl_client_auth
        )

    @property
    def external_tls(self) -> TlsSettings | None:
        """The TLS settings of the external listener, or None. It inherits those that it does not have itself."""
        certificate = self.external_ssl_certificate_location
        key = self.external_ssl_key_location
        if certificate is None:
            certificate = self.ssl_certificate_location
            key = self.ssl_key_location
        if certificate is None or (self.external_security_protocol or self.security_protocol) != "SSL":
            return None
        ca = self.external_ssl_ca_location or self.ssl_ca_location
        return TlsSettings(certificate, key, ca, self.external_ssl_client_auth or self.ssl_client_auth, "external.")

    @property
    def node_certificate(self) -> tuple[str | None, str | None]:
        """The certificate and the key that code on a node presents to the internal listener, if that requires one."""
        if self.ssl_client_auth != "required":
            return None, None
        return self.ssl_certificate_location, self.ssl_key_location

    @classmethod
    def parse(cls, given: Any = None) -> BrokerConfig:
        """Validates a dict or a pydantic model of broker settings and topic or group defaults, and adds the defaults.

        Raises:
            ConfigError: A name is unknown, a value is invalid, or two settings contradict each other.
        """
        mapping = as_mapping(given)
        topic = {key: value for key, value in mapping.items() if TopicConfig.find(str(key))}
        group = {key: value for key, value in mapping.items() if str(key).replace("_", ".") in default_settings()}
        broker = {key: value for key, value in mapping.items() if key not in topic and key not in group}
        TopicConfig.parse(topic)
        defaults = TopicConfig.to_texts(topic)
        for name in sorted(QUEUE_SETTINGS & defaults.keys()):
            raise ConfigError(f"{name} cannot be a default for all topics. Set it on one queue instead.")
        for name in ("remote.storage.enable", "iceberg.enable"):
            if defaults.get(name) == "true":
                raise ConfigError(f"{name} cannot be a default for all topics. Set it on each topic instead.")
        return cls(**cls.normalize(broker), topic_defaults=defaults, group_defaults=_group_defaults(group))

    @classmethod
    def all_settings(cls) -> dict[str, Setting]:
        """Returns the declarations of the broker settings and of the topic and group defaults, by dotted name."""
        topic = {name: declared for name, declared in TopicConfig.settings().items() if name not in QUEUE_SETTINGS}
        return cls.settings() | topic | default_settings()

    @classmethod
    def find_any(cls, key: str) -> Setting | None:
        """Returns the broker setting or the default with this name, or with this name in Kafka, or `None`."""
        name = key.replace("_", ".")
        return TopicConfig.find(KAFKA_TOPIC_DEFAULTS.get(name, name)) or cls.find(name) or default_settings().get(name)

    @classmethod
    def parse_changes(cls, given: Any) -> dict[str, str | None]:
        """Validates each setting in a dict or a pydantic model, and returns canonical text by dotted name.

        A value of `None` stands for the default, both in `given` and in the result.

        Raises:
            ConfigError: A name is unknown, a value is invalid, or two names of one setting have different values.
        """
        changes: dict[str, str | None] = {}
        for key, value in as_mapping(given).items():
            declared = cls.find_any(str(key)) or cls.lookup(key)
            if value is not None and declared.name in default_settings():
                (value,) = _group_defaults({declared.name: value}).values()
            elif value is not None:
                owner = cls if declared.name in cls.settings() else TopicConfig
                value = to_text(owner.normalize({declared.name: value})[declared.attribute])
                if declared.name.endswith((".uri", ".warehouse")):
                    check_no_secret(value)
            value = None if value == "" and declared.default is None else value
            if changes.setdefault(declared.name, value) != value:
                raise ConfigError(f"The setting {declared.name!r} is given twice with different values. Omit one.")
        return changes

    def differing(self, other: BrokerConfig, scopes: Collection[Scope]) -> list[str]:
        """Returns the dotted names of the broker settings in `scopes` that have another value in `other`."""
        return [
            name
            for name, declared in self.settings().items()
            if declared.scope in scopes
            and not declared.secret
            and getattr(self, declared.attribute) != getattr(other, declared.attribute)
        ]

    @classmethod
    def _accepted_names(cls) -> list[str]:
        return list(cls.all_settings())

    @classmethod
    def _advice(cls, name: str) -> str:
        if name in (DEFAULT_PREFIX + DEAD_LETTER_SETTING, DEFAULT_PREFIX + SOURCES_SETTING):
            return (
                f"The topics for dead letters have no default. Set {name.removeprefix(DEFAULT_PREFIX)} on each group."
            )
        if DEFAULT_PREFIX + name in default_settings():
            return f"It is a group setting. Its default for all share groups is {DEFAULT_PREFIX + name!r}."
        return super()._advice(name)


def _group_defaults(given: Mapping[str, Any]) -> dict[str, str]:
    """Validates settings of `default_settings`, and returns canonical text by the name of the group setting."""
    values = GroupConfig.normalize({key[len(DEFAULT_PREFIX) :]: value for key, value in given.items()})
    return {attribute.replace("_", "."): to_text(value) for attribute, value in values.items()}


class LiveConfig(BrokerConfig, kind="broker"):
    """The settings of one running process, which follow the metadata log.

    All components of the process share this object. A component sees a change if it reads the attribute at each use.
    """

    def __init__(self, config: BrokerConfig) -> None:
        vars(self).update(vars(config))

    def update(self, config: BrokerConfig, scopes: Collection[Scope]) -> None:
        """Takes the topic and group defaults and the settings in `scopes` from `config`."""
        attributes = [declared.attribute for declared in self.settings().values() if declared.scope in scopes]
        vars(self).update({name: getattr(config, name) for name in (*attributes, "topic_defaults", "group_defaults")})


def default_data_dir(cluster: str, environment: Mapping[str, str]) -> str:
    """Returns the default data directory of a cluster. Each node expands the `~` to its own home directory."""
    return environment.get("RAYQUEUE_DATA_DIR") or f"~/.rayqueue/{cluster}"


def as_mapping(given: Any) -> Mapping[str, Any]:
    """Returns the settings in a dict or a pydantic model, without validating them."""
    if given is None:
        return {}
    if isinstance(given, Mapping):
        return given
    dump = getattr(given, "model_dump", None)
    if dump is None:
        raise ConfigError(f"config must be a dict or a pydantic model, not {type(given).__name__}.")
    return dict(dump(exclude_unset=True))


class NodeKind(enum.IntEnum):
    """The kinds of Ray node, with the best one for long-lived data and actors first."""

    STABLE = 0
    GPU = 1
    SPOT = 2

    @staticmethod
    def of(labels: Mapping[str, str], has_gpu: bool) -> NodeKind:
        if labels.get("ray.io/market-type", "").lower() in ("spot", "preemptible"):
            return NodeKind.SPOT
        return NodeKind.GPU if has_gpu or labels.get("ray.io/accelerator-type") else NodeKind.STABLE
