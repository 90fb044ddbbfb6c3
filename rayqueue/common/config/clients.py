"""The settings of producers, consumers and admin clients.

The aliases are the names that the Java client, librdkafka (confluent-kafka) and kafka-python use.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any

from rayqueue.common.config.names import MAX_ID_CHARACTERS, MAX_TRANSACTIONAL_ID_CHARACTERS, is_address
from rayqueue.common.config.settings import (
    INT32_MAX,
    INT64_MAX,
    Config,
    boolean,
    byte_size,
    integer,
    milliseconds,
    number,
    one_of,
    optional,
    parse_duration,
    path,
    setting,
    text,
    token,
    unchecked,
    with_time_unit,
)
from rayqueue.common.config.topic import PARTITIONERS
from rayqueue.common.text.excerpts import quoted
from rayqueue.common.util.commands import for_cluster
from rayqueue.errors import ConfigError, RayQueueError

# The same limit as for a topic name.
BY_DURATION = "by_duration"

# A client that has not logged in can send only 4 KiB.
MAX_PASSWORD_CHARACTERS = 512

# A partition leader keeps the sequence numbers of this many batches per producer to detect duplicates.
_IDEMPOTENT_MAX_IN_FLIGHT = 5
# A producer can rely on a leader to recognize its duplicates for this long. A leader can forget it after five minutes.
# The same time limits a call that has no timeout.
OUTAGE_TIMEOUT_MS = 120_000
_ISO_DURATION = re.compile(r"P(?!$)(?:(\d+)D)?(?:T(?=\d)(?:(\d+)H)?(?:(\d+)M)?(?:(\d+(?:\.\d+)?)S)?)?", re.ASCII)
_LOG_ENDS = {
    **dict.fromkeys(["earliest", "start", "beginning", "smallest"], "earliest"),
    **dict.fromkeys(["latest", "end", "largest"], "latest"),
}
_OFFSET_RESETS = _LOG_ENDS | dict.fromkeys(["none", "error"], "none")
# The attributes of the settings that have no effect without `group.id`.
_GROUP_ONLY = (
    "group_instance_id",
    "enable_auto_commit",
    "auto_commit_interval_ms",
    "session_timeout_ms",
    "heartbeat_interval_ms",
    "max_poll_interval_ms",
    "max_poll_interval_action",
    "partition_assignment",
)
# For each setting of the decoding, the settings of which it needs one to have an effect.
_FORMATS = ("value_format", "key_format")
_DECODING_REQUIREMENTS = {
    "value_schema": _FORMATS,  # The readers of a range also pass the type of the keys in it.
    "on_bad_value": _FORMATS,
    "schema_registry_url": _FORMATS,
    "basic_auth_user_info": ("schema_registry_url",),
    "schema_registry_ssl_ca_location": ("schema_registry_url",),
    "schema_registry_ssl_certificate_location": ("schema_registry_url",),
    "schema_registry_ssl_key_location": ("schema_registry_ssl_certificate_location",),
}
_REGISTRY_URL = re.compile(r"https?://([^/\s]*@)?([\w.-]+|\[[\da-fA-F:.]+\])(:\d{1,5})?(/[!-~]*)?", re.ASCII)


def _bootstrap_servers(value: Any) -> str:
    """Joins a list of addresses. The client parses the addresses when it is created."""
    if isinstance(value, (list, tuple)) and value and all(isinstance(entry, str) for entry in value):
        return ",".join(value)
    if not isinstance(value, str):
        raise ValueError('"host:port,...", a list of "host:port", or "auto"')
    return value


def _cluster_name(value: Any) -> str:
    if not isinstance(value, str):  # A common mistake is to pass the handle that `rayqueue.start` returns.
        raise ValueError("the name of a cluster, such as 'default'")
    if is_address(value):
        raise ConfigError(
            f"cluster must be the name of a cluster, not {quoted(value)}. Pass an address as bootstrap_servers."
        )
    return text(value)


def _security_protocol(value: Any) -> str:
    """Also accepts Kafka's names for SASL, which a client uses whenever it has a user name."""
    return one_of("PLAINTEXT", "SSL")(str(value).upper().removeprefix("SASL_"))


def _sasl_mechanism(value: Any) -> str:
    return one_of("SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN")(str(value).upper())


def password(value: Any) -> str:
    """Validates a password. Unlike the errors of other settings, its `ConfigError` omits the value."""
    if not (isinstance(value, str) and 0 < len(value) <= MAX_PASSWORD_CHARACTERS and value.isprintable()):
        raise ConfigError(f"A password must be a string of 1 to {MAX_PASSWORD_CHARACTERS} printable characters.")
    return value


def _registry_urls(value: Any) -> str:
    """Validates a list of URLs. Its `ConfigError` omits the value, which can contain a password."""
    urls = [url.strip() for url in value.split(",")] if isinstance(value, str) else []
    if not urls or not all(map(_REGISTRY_URL.fullmatch, urls)):
        raise ConfigError("schema.registry.url must be URLs such as https://registry:8081, separated by commas.")
    return ",".join(urls)


def _user_info(value: Any) -> str:
    if not isinstance(value, str) or ":" not in value:
        raise ConfigError("basic.auth.user.info must have the form 'name:password'.")
    return value


def _transactional_id(value: Any) -> str:
    if not 0 < len(text(value)) <= MAX_TRANSACTIONAL_ID_CHARACTERS:
        raise ValueError(f"a string with 1 to {MAX_TRANSACTIONAL_ID_CHARACTERS} characters")
    return text(value)


def _acks(value: Any) -> int:
    acks = {"all": -1, "-1": -1, "0": 0, "1": 1}.get(str(value))
    if acks is None:
        raise ValueError("0, 1 or all")
    return acks


def _retries(value: Any) -> int:
    """Also accepts infinity, which kafka-python uses for no limit."""
    return integer(0, INT32_MAX)(INT32_MAX if value == math.inf else value)


def _compression(value: Any) -> str:
    """Also accepts `None`, which kafka-python uses for no compression."""
    return one_of("none", "lz4", "zstd")("none" if value is None else value)


def _partitioner(value: Any) -> Any:
    synonyms = {"murmur2_random": "default", "murmur2": "hash"}
    return value if callable(value) else one_of(*PARTITIONERS, synonyms=synonyms)(value)


def _kibibytes(value: Any) -> int:
    return integer(1)(value) * 1024


def _zero_as_unlimited(value: Any) -> Any:
    return INT32_MAX if str(value) == "0" else value


def canonical_position(value: Any) -> Any:
    """Returns `"earliest"` or `"latest"` for each name of the start or the end of a log, and other values unchanged."""
    return _LOG_ENDS.get(value.lower(), value) if isinstance(value, str) else value


def offset_reset(value: Any) -> str:
    """Returns `earliest`, `latest`, `none` or `by_duration:<milliseconds>`."""
    if isinstance(value, timedelta):
        duration_ms = value // timedelta(milliseconds=1)
    else:
        policy, separator, duration = str(value).partition(":")
        if isinstance(value, str) and not separator and policy.lower() in _OFFSET_RESETS:
            return _OFFSET_RESETS[policy.lower()]
        if policy == BY_DURATION and duration.isdecimal():
            duration_ms = int(duration)
        elif policy == BY_DURATION and (match := _ISO_DURATION.fullmatch(duration.upper())):
            days, hours, minutes, seconds = (float(part or 0) for part in match.groups())
            duration_ms = round(1000 * (seconds + 60 * (minutes + 60 * (hours + 24 * days))))
        elif policy == BY_DURATION and duration[:1].isdecimal():
            duration_ms = parse_duration(duration)
        else:
            raise ValueError("earliest, latest, none, by_duration:P1DT2H30M, or a timedelta")
    if not 0 <= duration_ms <= INT64_MAX:
        raise ValueError("a duration of 0 ms or more")
    return f"{BY_DURATION}:{duration_ms}"


def _group_id(value: Any) -> str:
    if not isinstance(value, str) or not 1 <= len(value) <= MAX_ID_CHARACTERS:
        raise ValueError(f"a string of 1 to {MAX_ID_CHARACTERS} characters")
    return text(value)


def _assignor(value: Any) -> str:
    """Also accepts a classic `partition.assignment.strategy`, and uses its first entry.

    That setting is a list in order of preference. Its entries are names in librdkafka, class names in the Java
    client, and classes with a `name` in kafka-python. As in KIP-848, `uniform` replaces the round-robin and sticky
    assignors.
    """
    first = value[0] if isinstance(value, (list, tuple)) and value else value
    name = str(getattr(first, "name", first)).split(",")[0].strip()
    name = name.removeprefix("org.apache.kafka.clients.consumer.").removesuffix("Assignor").lower()
    synonyms = dict.fromkeys(["roundrobin", "sticky", "cooperative-sticky", "cooperativesticky"], "uniform")
    return one_of("uniform", "range", synonyms=synonyms)(name)


@dataclass(frozen=True)
class CommonConfig(Config, kind="client"):
    """The settings of every client."""

    bootstrap_servers: str = setting(
        "auto",
        _bootstrap_servers,
        "Broker addresses for the initial connection, as `host:port,host:port` or a list. With `auto`, the client "
        "finds the cluster through Ray. If neither this setting nor `cluster` is set, `RAYQUEUE_BOOTSTRAP` applies.",
        aliases=["metadata.broker.list"],
    )
    cluster: str = setting(
        "default", _cluster_name, "Name of the cluster to find through Ray when `bootstrap.servers` is `auto`."
    )
    token: str | None = setting(
        None,
        optional(token),
        "The cluster's access token. If it is not set, the client reads `RAYQUEUE_TOKEN` or gets the token through "
        "Ray.",
        secret=True,
    )
    sasl_username: str | None = setting(
        None,
        optional(text),
        "Name of the user as which the client logs in. The client then has only that user's permissions, and uses no "
        "token.",
        aliases=["sasl.plain.username"],
    )
    sasl_password: str | None = setting(
        None,
        optional(password),
        "Password of the user in `sasl.username`.",
        aliases=["sasl.plain.password"],
        secret=True,
    )
    sasl_mechanism: str | None = setting(
        None,
        optional(_sasl_mechanism),
        "Mechanism with which a user logs in: `SCRAM-SHA-256`, `SCRAM-SHA-512`, or `PLAIN`, which sends the password. "
        "If it is not set, it is `SCRAM-SHA-256`.",
        aliases=["sasl.mechanisms"],
    )
    security_protocol: str = setting(
        "PLAINTEXT",
        _security_protocol,
        "Protocol of the connections to the cluster: `PLAINTEXT`, or `SSL` for TLS. If `bootstrap.servers` is `auto`, "
        "the client uses TLS whenever the cluster does. `SASL_PLAINTEXT` and `SASL_SSL` are synonyms.",
    )
    ssl_ca_location: str | None = setting(
        None,
        optional(path),
        "Path of the PEM file with the CA certificates that verify the brokers. If it is not set, the client uses the "
        "cluster's own CA file if `bootstrap.servers` is `auto` and the file is readable, and the system's CA "
        "certificates otherwise.",
        aliases=["ssl.cafile"],
    )
    ssl_certificate_location: str | None = setting(
        None,
        optional(path),
        "Path of the PEM file with the client's certificate chain, for a listener with `ssl.client.auth`. If it is not "
        "set, `bootstrap.servers` is `auto` and the cluster requires a certificate, the client uses that of its node. "
        "Without a token or a password, the client logs in as the user whose name is the certificate's common name. A "
        "client that finds the cluster through Ray receives the token.",
        aliases=["ssl.certfile"],
    )
    ssl_key_location: str | None = setting(
        None,
        optional(path),
        "Path of the PEM file with the client's unencrypted private key. If it is not set, the key must be in the "
        "certificate file.",
        aliases=["ssl.keyfile"],
    )
    client_id: str = setting(
        "rayqueue", text, "Name that identifies this client in broker logs and group descriptions."
    )
    request_timeout_ms: int = setting(
        10_000,
        milliseconds(1, INT32_MAX),
        "Maximum time that a request may make no progress, in milliseconds. The time restarts while the request is "
        "being sent or its response is arriving.",
        aliases=["socket.timeout.ms"],
    )
    retry_backoff_ms: int = setting(
        20, milliseconds(1, INT32_MAX), "Time to wait before the first retry of a failed request, in milliseconds."
    )
    retry_backoff_max_ms: int = setting(
        500,
        milliseconds(1, INT32_MAX),
        "Maximum time to wait between retries, in milliseconds. The wait grows with each failure.",
    )
    metadata_max_age_ms: int = setting(
        300_000,
        milliseconds(1, INT32_MAX),
        "Interval at which the client refreshes its metadata to discover new topics and partitions, in milliseconds.",
        aliases=["topic.metadata.refresh.interval.ms"],
    )
    socket_connection_setup_timeout_ms: int = setting(
        5_000,
        milliseconds(1, INT32_MAX),
        "Maximum time to wait for a new connection to be established, in milliseconds.",
    )

    def __post_init__(self) -> None:
        if (self.sasl_username is None) != (self.sasl_password is None):
            raise ConfigError("sasl.username and sasl.password must be set together.")
        if self.sasl_username is None and self.sasl_mechanism is not None:
            raise ConfigError("sasl.mechanism requires sasl.username and sasl.password.")
        if self.sasl_username is not None and self.token:
            raise ConfigError("A client logs in with either token or sasl.username. Omit one of them.")
        if self.ssl_key_location and not self.ssl_certificate_location:
            raise ConfigError("ssl.key.location requires ssl.certificate.location.")
        has_tls_files = self.ssl_ca_location or self.ssl_certificate_location
        if has_tls_files and self.security_protocol != "SSL" and self.bootstrap_servers != "auto":
            raise ConfigError("The ssl.* settings require security.protocol=SSL. Without it, nothing is encrypted.")

    def add_cluster_to(self, error: BaseException | None) -> None:
        """Makes the commands that a `RayQueueError` advises select this client's cluster. A repetition has no effect.

        Call it wherever an error leaves a client for the application.
        """
        if isinstance(error, RayQueueError):
            name, address = (self.cluster, "") if self.bootstrap_servers == "auto" else ("", self.bootstrap_servers)
            error.args = tuple(for_cluster(one, name, address) if isinstance(one, str) else one for one in error.args)


@dataclass(frozen=True)
class AdminConfig(CommonConfig, kind="admin"):
    """The settings of an admin client."""

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> AdminConfig:
        """Validates the settings and adds the defaults, or raises `ConfigError`."""
        return cls(**cls.normalize(given))


@contextmanager
def adding_cluster_to_errors(connection: Mapping[str, Any]) -> Iterator[None]:
    """Applies `add_cluster_to` to the error of a block that uses an admin client's settings outside of a driver."""
    try:
        yield
    except RayQueueError as error:
        AdminConfig.parse(connection).add_cluster_to(error)
        raise


@dataclass(frozen=True)
class ProducerConfig(CommonConfig, kind="producer"):
    """The settings of a producer.

    Attributes:
        idempotence_lost: The setting that implicitly disabled idempotence despite `acks=all`, for a warning. It is
            empty if there is none.
    """

    acks: int = setting(
        -1,
        _acks,
        "Acknowledgements that a write requires. `all` (or -1) waits for all in-sync replicas, 1 waits for the leader "
        "only, and 0 does not wait. A replica acknowledges after it has flushed the write to its disk, unless the "
        "topic's `flush.messages` is above 1.",
        aliases=["request.required.acks"],
    )
    enable_idempotence: bool = setting(
        None,
        optional(boolean),
        "Whether retries are guaranteed not to duplicate or reorder records. If it is not set, it is enabled when "
        "`acks` is `all`, `retries` is above 0 and `max.in.flight` is at most 5.",
    )
    linger_ms: float = setting(
        0.0,
        with_time_unit(number(0, 3_600_000)),
        "Time to wait for more records before sending a batch that is not full, in milliseconds. Tables stop waiting "
        "when you wait for their result.",
        aliases=["queue.buffering.max.ms"],
    )
    batch_size: int = setting(
        256 * 1024,
        byte_size(1, 64 << 20),
        "Target size of a batch for one partition, in bytes. Without compression, tables and records of 32 KiB or more "
        "that are ready together can form a batch up to max.request.size.",
    )
    max_request_size: int = setting(
        2 << 20,
        byte_size(1024, 64 << 20),
        "Maximum size of the records in one produce request, in bytes. A larger record has its own request.",
        aliases=["message.max.bytes"],
    )
    buffer_memory: int = setting(
        64 << 20,
        byte_size(1024),
        "Maximum total size of unacknowledged records, in bytes. It includes a few kilobytes for each part of a "
        "table. `produce` blocks while the buffer is full.",
        aliases=["queue.buffering.max.kbytes"],
        convert_alias=_kibibytes,
    )
    max_block_ms: int = setting(
        60_000,
        milliseconds(0, INT32_MAX),
        "Maximum time that `produce` waits for buffer space or topic metadata, in milliseconds.",
    )
    delivery_timeout_ms: int | None = setting(
        None,
        optional(milliseconds(1, INT32_MAX)),
        "Maximum time to deliver a record, including all retries, in milliseconds. It must be at least `linger.ms`. If "
        "it is not set, a record waits for the cluster without a limit. It then fails only two minutes after an "
        "attempt whose outcome is unknown, or after two minutes in a transaction.",
        aliases=["message.timeout.ms"],
        convert_alias=_zero_as_unlimited,
    )
    retries: int = setting(
        INT32_MAX,
        _retries,
        "Maximum number of times that a failed batch is sent again.",
        aliases=["message.send.max.retries"],
    )
    max_in_flight: int = setting(
        5,
        integer(1, 64),
        "Maximum number of unacknowledged requests on one connection. An idempotent producer allows at most 5.",
        aliases=["max.in.flight.requests.per.connection"],
    )
    compression_type: str = setting(
        "none",
        _compression,
        "Compression codec for batches. It applies if the topic's `compression.type` is `producer`.",
        aliases=["compression.codec"],
    )
    partitioner: str | Callable[[bytes | None, int], int] | None = setting(
        None,
        optional(_partitioner),
        "Overrides the topic's `partitioner`. It can also be a function `f(key, partition_count)` that returns a "
        "partition number.",
    )
    value_serializer: Any = setting(
        None, unchecked, "Converts values to bytes. It is `json`, `utf-8`, `numpy`, or a function that returns bytes."
    )
    key_serializer: Any = setting(
        None, unchecked, "Converts keys to bytes. It is `json`, `utf-8`, `numpy`, or a function that returns bytes."
    )
    transactional_id: str | None = setting(
        None,
        optional(_transactional_id),
        "Enables transactions, and identifies the producer across restarts. It has 1 to 255 characters. A new producer "
        "fences the previous one with the same id, and aborts its open transaction.",
    )
    transaction_timeout_ms: int = setting(
        60_000,
        milliseconds(1, INT32_MAX),
        "Time from the first write of a transaction until the cluster aborts it, in milliseconds. It must not exceed "
        "the cluster's `transaction.max.timeout.ms`.",
    )
    idempotence_lost: str = ""

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> ProducerConfig:
        """Validates the settings and adds the defaults. `enable_idempotence` is never `None` in the result.

        Raises:
            ConfigError: A name is unknown, a value is invalid, or two settings contradict each other.
        """
        config = cls(**cls.normalize(given))
        if config.delivery_timeout_ms is not None and config.delivery_timeout_ms < config.linger_ms:
            raise ConfigError(
                f"delivery.timeout.ms={config.delivery_timeout_ms} is less than linger.ms={config.linger_ms:g}, so "
                "records would expire before they are sent. Set it to at least "
                f"{config.linger_ms + config.request_timeout_ms:g} (linger.ms + request.timeout.ms)."
            )
        conflict = config._idempotence_conflict()
        if config.transactional_id is not None and (conflict or config.enable_idempotence is False):
            raise ConfigError(
                f"transactional.id cannot be combined with {conflict or 'enable.idempotence=False'}, because "
                "transactions need an idempotent producer. Omit that setting."
            )
        if config.enable_idempotence is None:
            return replace(
                config, enable_idempotence=not conflict, idempotence_lost=conflict if config.acks == -1 else ""
            )
        if config.enable_idempotence and conflict:
            raise ConfigError(
                f"enable.idempotence cannot be combined with {conflict}. Omit that setting, or set "
                "enable.idempotence=False."
            )
        return config

    @property
    def outage_timeout_s(self) -> float:
        """The time for which a call waits for a cluster that is unavailable, in seconds."""
        return (self.delivery_timeout_ms or OUTAGE_TIMEOUT_MS) / 1000

    def with_delivery_timeout(self) -> ProducerConfig:
        """Returns the settings with a `delivery.timeout.ms`, for records that must not outlast their caller's wait."""
        default_ms = OUTAGE_TIMEOUT_MS + round(self.linger_ms)
        return replace(self, delivery_timeout_ms=self.delivery_timeout_ms or default_ms)

    def _idempotence_conflict(self) -> str:
        """Returns the setting that rules out idempotence, or an empty string."""
        if self.acks != -1:
            return f"acks={self.acks}"
        if self.retries == 0:
            return "retries=0"
        if self.max_in_flight > _IDEMPOTENT_MAX_IN_FLIGHT:
            return f"max.in.flight={self.max_in_flight} (above {_IDEMPOTENT_MAX_IN_FLIGHT})"
        return ""


@dataclass(frozen=True)
class DeserializingConfig(CommonConfig, kind="client"):
    """The settings that the consumer and the share consumer use to convert records."""

    value_deserializer: Any = setting(
        None,
        unchecked,
        "Converts the values of an untyped topic. It is `json`, `utf-8`, `numpy`, or a function that takes bytes.",
    )
    value_type: Any = setting(
        None,
        unchecked,
        "The class of `message.value`, which is a dataclass, a Pydantic model, a `msgspec.Struct` or a `TypedDict`. An "
        "untyped topic also needs `value.deserializer` or `value.format`. It does not apply to tables. If it is not "
        "set, a row is a dict.",
    )
    key_deserializer: Any = setting(
        None, unchecked, "Converts keys from bytes. It is `json`, `utf-8`, `numpy`, or a function that takes bytes."
    )
    allow_pickle: bool = setting(
        False,
        boolean,
        "Whether to unpickle the Python objects in a typed topic. Unpickling can run any code, so enable it only if "
        "you trust every client that can write to the topic. If it is false, the consumer returns the pickled bytes.",
    )
    value_format: str | None = setting(
        None,
        optional(one_of("registry", "json")),
        "Decodes the values of an untyped topic into columns. It is `registry` for Avro, Protobuf and JSON from the "
        "serializers of a schema registry, or `json` for plain JSON objects. If it is not set, values remain bytes.",
    )
    key_format: str | None = setting(
        None,
        optional(one_of("registry", "json")),
        "Decodes the keys of an untyped topic into the column `key`. It is `registry` for Avro, Protobuf and JSON from "
        "the serializers of a schema registry, or `json` for plain JSON. If it is not set, keys remain bytes.",
    )
    value_schema: Any = setting(
        None,
        unchecked,
        "The columns for `value.format`, as a `pyarrow.Schema`, a dict of types or a class. Other fields are "
        "dropped. If it is not set, the columns come from the registry, or from the JSON values.",
    )
    on_bad_value: str = setting(
        "error",
        one_of("error", "rescue"),
        "What happens to a record that `value.format` or `key.format` cannot decode. `error` raises "
        "`UndecodableValue`. `rescue` returns the record with the bytes of its value in `rescued_value` and the reason "
        "in `rescued_error`.",
    )
    schema_registry_url: str | None = setting(
        None,
        optional(_registry_urls),
        "URL of an external schema registry for the format `registry`, or several URLs separated by commas. If it is "
        "not set, the client uses the cluster's own registry.",
        secret=True,
    )
    basic_auth_user_info: str | None = setting(
        None,
        optional(_user_info),
        "Credentials for the registry at `schema.registry.url`, as `name:password`.",
        aliases=["schema.registry.basic.auth.user.info"],
        secret=True,
    )
    schema_registry_ssl_ca_location: str | None = setting(
        None,
        optional(path),
        "Path of the PEM file with the CA certificates that verify the registry at `schema.registry.url`. If it is not "
        "set, the client uses the system's CA certificates.",
    )
    schema_registry_ssl_certificate_location: str | None = setting(
        None,
        optional(path),
        "Path of the PEM file with the client's certificate chain for the registry at `schema.registry.url`.",
    )
    schema_registry_ssl_key_location: str | None = setting(
        None,
        optional(path),
        "Path of the PEM file with the client's unencrypted private key for the registry at `schema.registry.url`. If "
        "it is not set, the key must be in the certificate file.",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        for attribute, required in _DECODING_REQUIREMENTS.items():
            is_default = getattr(self, attribute) in (None, "error")  # "error" is the default of `on.bad.value`.
            if not is_default and all(getattr(self, other) is None for other in required):
                name = attribute.replace("_", ".")
                other = required[0].replace("_", ".")
                raise ConfigError(f"{name} has no effect without {other}. Set {other}, or omit {name}.")
        if self.value_format is not None and self.value_deserializer is not None:
            raise ConfigError("value.format and value.deserializer both convert the values. Omit one of them.")
        if self.key_format is not None and self.key_deserializer is not None:
            raise ConfigError("key.format and key.deserializer both convert the keys. Omit one of them.")
        if self.schema_registry_url is not None and "registry" not in (self.value_format, self.key_format):
            raise ConfigError("Plain JSON needs no schema.registry.url. Omit it, or set value.format=registry.")

    @property
    def decodes(self) -> bool:
        """Whether the keys or the values of an untyped topic become columns."""
        return self.value_format is not None or self.key_format is not None


@dataclass(frozen=True)
class ConsumerConfig(DeserializingConfig, kind="consumer"):
    """The settings of a consumer.

    Attributes:
        has_reset_policy: Whether the user has set `auto.offset.reset`.
    """

    auto_offset_reset: str = setting(
        "earliest",
        offset_reset,
        "Where to start if there is no committed offset or the offset is out of range. `earliest` is the start of the "
        "log, `latest` is its end, and `none` raises an error. `by_duration:PT1H` or a `timedelta` starts that far in "
        "the past (KIP-1106). A group commits a start that depends on the time before it returns a record. If you "
        "omit the setting, a position beyond the end of the log continues at the end.",
    )
    max_poll_records: int = setting(
        500,
        integer(1),
        "Maximum number of records that `consume` returns by default, and that a loop fetches at a time.",
    )
    fetch_min_bytes: int = setting(
        1,
        byte_size(1, 1 << 30),
        "Amount of data that the consumer collects before it returns records, in bytes. A full buffer is enough too.",
    )
    fetch_max_wait_ms: int = setting(
        500,
        milliseconds(0, INT32_MAX),
        "Maximum time to wait for `fetch.min.bytes`, in milliseconds.",
        aliases=["fetch.wait.max.ms"],
    )
    fetch_max_bytes: int = setting(
        32 << 20,
        byte_size(1024),
        "Maximum amount of data that the consumer prefetches for all of its partitions, in bytes after decompression. "
        "Each connection can exceed it by 128 KiB and by one batch. The stored batches of the latest result stay in "
        "memory too, so that a seek can return to them.",
    )
    max_partition_fetch_bytes: int = setting(
        8 << 20,
        byte_size(1024),
        "Maximum amount of data to prefetch for one partition, in bytes. Prefetching starts small, and grows up to "
        "this amount while the application waits for records. The partitions with a backlog share half of "
        "`fetch.max.bytes`.",
        aliases=["fetch.message.max.bytes"],
    )
    exclude_internal_topics: bool = setting(
        True,
        boolean,
        "Whether subscription patterns skip internal topics such as `__consumer_offsets`. You can always subscribe to "
        "an internal topic by its name.",
    )
    enable_auto_offset_store: bool = setting(
        True,
        boolean,
        "Whether every record that the consumer returns counts as processed for the next commit. If it is false, the "
        "consumer commits only the offsets that you pass to `store_offsets`.",
    )
    isolation_level: str = setting(
        "read_committed",
        one_of("read_committed", "read_uncommitted"),
        "With `read_committed`, the consumer returns the records of a transaction only after it has been committed, "
        "and a partition ends before its first open transaction. With `read_uncommitted`, it also returns the records "
        "of open and aborted transactions.",
    )
    check_crcs: bool = setting(True, boolean, "Whether to verify the CRC32C checksum of each batch.")
    mapped_reads: bool = setting(
        True,
        boolean,
        "Whether to memory-map the segment files of a replica on the same host instead of reading over a socket. "
        "The asyncio consumer's default is false.",
    )
    group_id: str | None = setting(
        None,
        optional(_group_id),
        "The consumer group to join. Without a group, the consumer reads all partitions and cannot commit offsets.",
    )
    group_instance_id: str | None = setting(
        None,
        optional(_group_id),
        "Unique name that makes the consumer a static member (KIP-345). A static member that restarts within "
        "`session.timeout.ms` keeps its partitions.",
    )
    enable_auto_commit: bool = setting(
        True,
        boolean,
        "Whether to commit the offsets of returned records automatically. The consumer commits at the start of a "
        "later poll, before it gives up a partition, and when it closes.",
        aliases=["auto.commit.enable"],
    )
    auto_commit_interval_ms: int = setting(
        5_000, milliseconds(1, INT32_MAX), "Interval between automatic commits, in milliseconds."
    )
    session_timeout_ms: int = setting(
        45_000,
        milliseconds(100, INT32_MAX),
        "Time without a heartbeat after which the group removes a member, in milliseconds. A member whose connection "
        "closes is removed sooner, after the broker's `group.disconnect.grace.ms`.",
    )
    heartbeat_interval_ms: int = setting(
        3_000,
        milliseconds(10, INT32_MAX),
        "Interval between heartbeats to the group coordinator, in milliseconds. It must be at most a third of "
        "`session.timeout.ms`.",
    )
    max_poll_interval_ms: int = setting(
        300_000,
        milliseconds(1, INT32_MAX),
        "Time between polls after which a member leaves its group if another member is waiting for one of its "
        "partitions, in milliseconds. Otherwise `max.poll.interval.action` applies. `rayqueue status` reports a member "
        "that has not polled, or whose transactions have all failed, for this long.",
    )
    max_poll_interval_action: str = setting(
        "warn",
        one_of("warn", "leave"),
        "What happens when `max.poll.interval.ms` is exceeded. `warn` logs a warning, and keeps the partitions until "
        "another member is waiting for one of them. `leave` always leaves the group until the next poll, as Kafka "
        "does.",
    )
    partition_assignment: str = setting(
        "uniform",
        _assignor,
        "How the group assigns partitions. `uniform` balances all partitions and moves as few as possible. `range` "
        "gives each member the same partition numbers in every topic.",
        aliases=["group.remote.assignor", "partition.assignment.strategy"],
    )
    has_reset_policy: bool = False

    @property
    def read_committed(self) -> bool:
        """Whether `isolation.level` is `read_committed`."""
        return self.isolation_level == "read_committed"

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> ConsumerConfig:
        """Validates the settings and adds the defaults.

        Raises:
            ConfigError: A name is unknown, a value is invalid, a group setting is given without `group.id`, or the
                heartbeat interval is too long for the session timeout.
        """
        values = cls.normalize(given)
        config = cls(**values, has_reset_policy="auto_offset_reset" in values)
        if config.group_id is None:
            for attribute in _GROUP_ONLY:
                # A consumer without a group never commits, so `enable.auto.commit=false` is accurate.
                if values.get(attribute) not in (None, False):
                    name = attribute.replace("_", ".")
                    raise ConfigError(f"{name} applies only to consumer groups. Set group.id, or omit {name}.")
        longest_interval_ms = config.session_timeout_ms // 3
        if config.heartbeat_interval_ms <= longest_interval_ms:
            return config
        if "heartbeat_interval_ms" in values:
            raise ConfigError(
                f"heartbeat.interval.ms={config.heartbeat_interval_ms} is too long for session.timeout.ms="
                f"{config.session_timeout_ms}. Set it to at most {longest_interval_ms}, a third of the session timeout."
            )
        return replace(config, heartbeat_interval_ms=longest_interval_ms)


@dataclass(frozen=True)
class ShareConsumerConfig(DeserializingConfig, kind="share consumer"):
    """The settings of a share consumer. The locks, the retries and the start offsets are settings of its group."""

    group_id: str = setting(None, _group_id, "The share group to join. This setting is required.")
    max_poll_records: int = setting(
        500, integer(1, INT32_MAX), "Maximum number of records that `consume` and `consume_arrow` return by default."
    )
    fetch_max_bytes: int = setting(
        8 << 20,
        byte_size(1, INT32_MAX),
        "Size of the records at which one call stops acquiring more, in bytes. A call returns at least one record. The "
        "consumer does not prefetch, so with one call at a time this also bounds its memory.",
    )
    enable_auto_renew: bool = setting(
        False,
        boolean,
        "Whether a background thread renews the lock of every record until you acknowledge it. A record then stays "
        "locked for as long as the process runs, even if the application hangs.",
    )

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> ShareConsumerConfig:
        """Validates the settings and adds the defaults.

        Raises:
            ConfigError: A name is unknown, a value is invalid, or `group.id` is missing.
        """
        values = cls.normalize(given)
        if "group_id" not in values:
            raise ConfigError("A share consumer needs a group. Pass group_id, as in group_id='workers'.")
        return cls(**values)

    @classmethod
    def _advice(cls, name: str) -> str:
        if name == "auto.offset.reset" or name.startswith(("share.", "errors.")):
            return (
                "All members of a share group use the group's settings. Change them with "
                "AdminClient().alter_group_config(group_id, {'share.auto.offset.reset': 'earliest'})."
            )
        return super()._advice(name)
