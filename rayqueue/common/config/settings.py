"""Declares, validates and parses settings.

A group of settings is a frozen dataclass that derives from `Config`. Each field is declared with `setting`, and its
name with dots instead of underscores is the name of the setting.

A validator takes a value, which may also be given as text, and returns it in canonical form. It accepts its own
results. For an invalid value, it raises a `ValueError` whose message completes the sentence "The setting must be ...".
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import os
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from fractions import Fraction
from typing import Any, ClassVar

from humanize import naturalsize

from rayqueue.common.text.excerpts import excerpt, quoted
from rayqueue.common.text.passwords import without_secrets
from rayqueue.common.util.error_text import closest_name
from rayqueue.errors import ConfigError

INT32_MAX = 2**31 - 1
INT64_MAX = 2**63 - 1

Validator = Callable[[Any], Any]

DURATION_UNITS = {"ms": 1, "s": 1_000, "m": 60_000, "min": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 604_800_000}
SIZE_UNITS = {
    **{"b": 1, "kb": 10**3, "mb": 10**6, "gb": 10**9, "tb": 10**12},
    **{"kib": 2**10, "mib": 2**20, "gib": 2**30, "tib": 2**40},
}
_QUANTITY = re.compile(r"(\d+(?:\.\d+)?) ?([a-z]+)")

_PASS_TOPIC = "Pass the topic as an argument, as in Consumer('clicks') or produce('clicks', value)."
_OMIT = "rayqueue's clients do not need it. Omit the setting."
_PASS_ADDRESSES = "Pass the addresses as 'bootstrap.servers'."
_READ_METRICS = "Call the client's metrics() method."
_USE_LOGGING = "The clients log to the logger 'rayqueue'. Configure it with Python's logging module."
_USE_PEM_FILES = "Pass PEM files as ssl.ca.location, ssl.certificate.location and ssl.key.location."
# Advice for Kafka settings that have no equivalent. A key that ends with a dot matches every name with that prefix.
_UNSUPPORTED = {
    "enable.partition.eof": 'Pass stop_at="latest" to end a loop at the end of the log.',
    "consumer.timeout.ms": 'Pass stop_at="latest" to end a loop at the end of the log, or call poll() with a timeout.',
    "group.protocol": "Groups always use the consumer protocol of KIP-848. Omit the setting.",
    "num.partitions": "Pass partitions to create_topic().",
    "partitions": "Pass partitions to create_topic(), or call create_partitions() to add partitions.",
    "replication.factor": "Pass replication_factor to create_topic(), or call reassign_partitions() to change it.",
    **dict.fromkeys(["brokers", "broker.list", "servers", "address", "host", "hosts"], _PASS_ADDRESSES),
    **dict.fromkeys(["api.version", "api.version.", "broker.version.fallback", "broker.address."], _OMIT),
    **dict.fromkeys(["send.buffer.bytes", "receive.buffer.bytes", "socket.options", "socket.keepalive.enable"], _OMIT),
    **dict.fromkeys(["socket.send.buffer.bytes", "socket.receive.buffer.bytes", "socket.nagle.disable"], _OMIT),
    **dict.fromkeys(["connections.max.idle.ms", "loop"], _OMIT),
    **dict.fromkeys(["statistics.interval.ms", "stats.cb", "metric.reporters", "metrics."], _READ_METRICS),
    **dict.fromkeys(["debug", "logger", "log.level", "error.cb"], _USE_LOGGING),
    **dict.fromkeys(["ssl.context", "ssl.truststore.", "ssl.keystore.", "ssl.ca.pem"], _USE_PEM_FILES),
    **dict.fromkeys(["batch.num.messages", "max.batch.size"], "Set batch.size, in bytes."),
    **dict.fromkeys(["queued.max.messages.kbytes", "queued.min.messages"], "Set fetch.max.bytes."),
    "queue.buffering.max.messages": "Set buffer.memory, in bytes.",
    "reconnect.backoff.ms": "Set retry.backoff.ms.",
    "reconnect.backoff.max.ms": "Set retry.backoff.max.ms.",
    "default.topic.config": "Pass its entries directly as settings of the client.",
    "format": "Pass batch_format to choose the type of the batches, or set value.format to decode the values.",
    "on.delivery": "Pass on_delivery to produce().",
    "allow.auto.create.topics": "The cluster's setting auto.create.topics.enable decides that. Omit the setting.",
    "topic": _PASS_TOPIC,
    "topics": _PASS_TOPIC,
    "sasl.": "rayqueue's clients need only sasl.username, sasl.password and sasl.mechanism.",
}


# Declarations


class Scope(enum.StrEnum):
    """When a change of a broker or topic setting takes effect."""

    # Immediately, in all running processes.
    DYNAMIC = "dynamic"
    # When a broker is started again, for example by `rayqueue restart`.
    RESTART = "restart"
    # When the whole cluster is started again. These settings determine how the processes reach each other.
    NODE = "node"


@dataclasses.dataclass(frozen=True)
class Setting:
    """The declaration of one setting.

    Attributes:
        name: The name with dots, such as `linger.ms`.
        default: The value that applies if the setting is omitted.
        check: The validator.
        doc: The description in the settings reference.
        aliases: The names that other Kafka clients use for this setting.
        convert_alias: Converts a value that was given under an alias, if the alias has another unit or range.
        secret: Whether the value must never be displayed.
        scope: When a change takes effect. It has no meaning for the settings of clients.
        level: The feature level that a cluster needs to store the setting, because older releases do not know it.
    """

    name: str
    default: Any
    check: Validator
    doc: str
    aliases: Sequence[str]
    convert_alias: Validator | None
    secret: bool
    scope: Scope
    level: int

    @property
    def attribute(self) -> str:
        """The name with underscores, such as `linger_ms`."""
        return self.name.replace(".", "_")


def setting(
    default: Any,
    check: Validator,
    doc: str,
    *,
    aliases: Sequence[str] = (),
    convert_alias: Validator | None = None,
    secret: bool = False,
    scope: Scope = Scope.DYNAMIC,
    level: int = 1,
) -> Any:
    """Declares a field of a `Config` class as a `Setting`. A `secret` value does not appear in the `repr`."""
    return dataclasses.field(
        default=default,
        repr=not secret,
        metadata={"setting": (check, doc, aliases, convert_alias, secret, scope, level)},
    )


# Maps "producer", "topic" and the other kinds to their classes.
CONFIG_CLASSES: dict[str, type[Config]] = {}


@dataclasses.dataclass(frozen=True)
class Config:
    """The base class of a group of validated settings.

    A subclass passes `kind`, the word for its settings in error messages: `class TopicConfig(Config, kind="topic")`.
    """

    kind: ClassVar[str]

    def __init_subclass__(cls, kind: str) -> None:
        cls.kind = kind
        CONFIG_CLASSES.setdefault(kind, cls)

    @classmethod
    @functools.cache
    def settings(cls) -> dict[str, Setting]:
        """Returns the declarations, by dotted name."""
        declared = [
            Setting(field.name.replace("_", "."), field.default, *field.metadata["setting"])
            for field in dataclasses.fields(cls)
            if "setting" in field.metadata
        ]
        return {declaration.name: declaration for declaration in declared}

    @classmethod
    def find(cls, key: str) -> Setting | None:
        """Returns the setting that has this name or alias, in either spelling, or `None`."""
        name = key.replace("_", ".")
        settings = cls.settings()
        return settings.get(name) or next((other for other in settings.values() if name in other.aliases), None)

    @classmethod
    def lookup(cls, key: str) -> Setting:
        """Returns the setting that has this name or alias, or raises a `ConfigError` with advice."""
        if not isinstance(key, str):
            raise ConfigError(f"The name of a setting must be a string, not {quoted(key)}.")
        found = cls.find(key)
        if found is None:
            key = without_secrets(excerpt(key))
            raise ConfigError(f"Unknown {cls.kind} setting {key!r}. {cls._advice(key.replace('_', '.'))}")
        return found

    @classmethod
    def normalize(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Validates each given setting, and returns the canonical values by attribute name. It adds no defaults.

        Raises:
            ConfigError: A name is unknown, a value is invalid, or two names of one setting have different values.
        """
        values: dict[str, Any] = {}
        keys: dict[str, str] = {}
        for key, value in given.items():
            declared = cls.lookup(key)
            name = key.replace("_", ".")
            convert = declared.convert_alias if name != declared.name else None
            try:
                checked = declared.check(value if convert is None else convert(value))
            except ConfigError:
                raise
            except RecursionError:
                raise ConfigError(f"The value of {name} is nested too deeply. Pass a single value.") from None
            except ValueError as error:
                # An invalid location can be a connection string with a key.
                shown = "" if name.endswith((".uri", ".url")) else f", not {without_secrets(excerpt(quoted(value)))}"
                raise ConfigError(f"{name} must be {error}{shown}.") from None
            first_key = keys.setdefault(declared.attribute, key)
            if values.setdefault(declared.attribute, checked) != checked:
                raise ConfigError(
                    f"{first_key!r} and {key!r} are the same setting but have different values. Omit one."
                )
        return values

    @classmethod
    def _accepted_names(cls) -> list[str]:
        return list(cls.settings())

    @classmethod
    def _advice(cls, name: str) -> str:
        for prefix, advice in _UNSUPPORTED.items():
            if name == prefix or (prefix.endswith(".") and name.startswith(prefix)):
                return advice
        for kind, owner in CONFIG_CLASSES.items():
            if owner.find(name):
                return f"It is a {kind} setting."
        names = sorted(cls._accepted_names())
        similar = closest_name(name, names)
        return f"Did you mean {similar!r}?" if similar else f"The valid settings are {', '.join(names)}."


def merge(config: Mapping[str, Any] | None, keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Combines a client's dict of settings with its keyword arguments.

    Two different names of one setting are both kept. `Config.normalize` compares their values.

    Raises:
        ConfigError: `config` is not a mapping, or both arguments have the same key with different values.
    """
    if config is None:
        return dict(keywords)
    if not isinstance(config, Mapping):
        raise ConfigError(
            f"Settings must be a dict or keyword arguments, not {type(config).__name__}. Pass an address as "
            "bootstrap_servers, or the name of a cluster as cluster."
        )
    for key, value in keywords.items():
        if key in config and config[key] != value:
            raise ConfigError(f"The setting {key!r} is given twice with different values. Omit one.")
    return {**config, **keywords}


def to_text(value: Any) -> str:
    """Formats a validated value as it is stored in the metadata log and displayed."""
    if isinstance(value, bool):
        return "true" if value else "false"
    return "" if value is None else str(value)


# Validators


def integer(low: int, high: int = INT64_MAX) -> Validator:
    """Returns a validator for an integer from `low` to `high`."""
    expected = f"a whole number {_describe_range(low, high)}"

    def check(value: Any) -> int:
        if isinstance(value, bool) or (isinstance(value, float) and not value.is_integer()):
            raise ValueError(expected)
        try:
            result = int(value)
        except TypeError, ValueError:
            raise ValueError(expected) from None
        if not low <= result <= high:
            raise ValueError(expected if result < low else f"a whole number from {low} to {high}")
        return result

    return check


def number(low: float, high: float) -> Validator:
    """Returns a validator for a float from `low` to `high`."""
    expected = f"a number {_describe_range(low, high)}"

    def check(value: Any) -> float:
        try:
            result = float(value)
        except TypeError, ValueError:
            raise ValueError(expected) from None
        if isinstance(value, bool) or not low <= result <= high:
            raise ValueError(f"a number from {low} to {high}" if result > high else expected)
        return result

    return check


def _describe_range(low: float, high: float) -> str:
    return f"of at least {low}" if high in (INT32_MAX, INT64_MAX) else f"from {low} to {high}"


def milliseconds(low: int, high: int = INT64_MAX) -> Validator:
    """Returns a validator for an integer number of milliseconds, a `timedelta`, or a text such as `"30s"`."""
    return with_time_unit(integer(low, high))


def byte_size(low: int, high: int = INT64_MAX) -> Validator:
    """Returns a validator for an integer number of bytes, or a size such as `"64KiB"`."""
    return with_unit(parse_size, integer(low, high))


def with_unit(parse: Callable[[str], int], check: Validator) -> Validator:
    """Returns a validator that converts text with a unit suffix through `parse` before it applies `check`."""
    return lambda value: check(parse(value) if isinstance(value, str) and value.strip()[-1:].isalpha() else value)


def with_time_unit(check: Validator) -> Validator:
    """Returns a validator that converts a `timedelta` or a text with a unit to milliseconds for `check`."""
    check_text = with_unit(parse_duration, check)
    return lambda value: check_text(value / timedelta(milliseconds=1) if isinstance(value, timedelta) else value)


def parse_duration(value: str) -> int:
    """Converts a duration such as `500ms`, `90s`, `1.5h` or `7d` to milliseconds.

    Raises:
        ValueError: The text is not a duration, or not a whole number of milliseconds.
    """
    return _parse_quantity(value, DURATION_UNITS, "milliseconds, or a duration such as 7d (ms, s, m, h, d, w)")


def size_text(size: float | None) -> str:
    """Formats a number of bytes, as in "512 Bytes" or "1.5 KiB"."""
    return "-" if size is None else naturalsize(size, binary=True)


def parse_size(value: str) -> int:
    """Converts a size such as `64KiB` (powers of 1,024) or `10MB` (powers of 1,000) to bytes.

    Raises:
        ValueError: The text is not a size, or not a whole number of bytes.
    """
    return _parse_quantity(value, SIZE_UNITS, "bytes, or a size such as 1GiB (B, KB, MB, GB, TB, KiB, MiB, GiB, TiB)")


def _parse_quantity(value: str, units: Mapping[str, int], expected: str) -> int:
    match = _QUANTITY.fullmatch(value.strip().lower())
    if match and match[2] in units:
        amount = Fraction(match[1]) * units[match[2]]
        if amount.denominator == 1:
            return int(amount)
    raise ValueError(f"a whole number of {expected}")


def boolean(value: Any) -> bool:
    """Validates a `bool`, or the text `true` or `false` in any case."""
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and value.strip().lower() in ("true", "false"):
        return value.strip().lower() == "true"
    raise ValueError("true or false")


def one_of(*choices: str, synonyms: Mapping[str, str] | None = None) -> Validator:
    """Returns a validator for one of the `choices`. `synonyms` maps the words of other Kafka clients to a choice."""
    accepted = {**{choice: choice for choice in choices}, **(synonyms or {})}

    def check(value: Any) -> str:
        if not isinstance(value, str) or value not in accepted:
            raise ValueError("one of " + ", ".join(choices))
        return accepted[value]

    return check


def text(value: Any) -> str:
    """Validates a string that can be encoded as UTF-8. Command-line arguments and file names can have surrogates."""
    if not isinstance(value, str):
        raise ValueError("text")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise ValueError("valid Unicode") from None
    return value


def path(value: Any) -> str:
    """Validates a file path, given as a string or as a path object."""
    if not isinstance(value, (str, os.PathLike)):
        raise ValueError("a path")
    return text(os.fspath(value))


def check_no_secret(uri: str) -> None:
    """Raises `ConfigError` if a new URI may contain a secret, which errors, logs and the status would repeat.

    The validators below are less strict, because they must accept a stored URI that contains a secret.
    """
    if uri.startswith("postgresql"):  # A database needs the name of a user, and options such as sslmode.
        has_secret = bool(re.search("://[^/]*:.*@|[?&][^=]*(password|secret|token)", uri, re.IGNORECASE))
    else:
        has_secret = not uri.startswith("file:///") and without_secrets(uri) != uri
    if has_secret:
        raise ConfigError("A URI cannot have credentials or a query. Put the credentials into the environment.")


def storage_uri(value: Any) -> str:
    """Validates the location of an object store. A directory becomes an absolute path without a scheme."""
    uri = path(value).removeprefix("file://").rstrip("/")
    if "\0" in uri:
        raise ValueError("a location without null characters")
    if "://" not in uri and os.path.isabs(uri):
        return os.path.normpath(uri)
    if "://" in uri and ("?" in uri or re.search("://[^/]*:[^/]*@", uri)):
        raise ConfigError("The URI of a store cannot have credentials or options. Set them in the environment.")
    if not re.fullmatch("(s3|gs|az|abfss?)://[^/]+(/[^/]+)*", uri):
        raise ValueError("an absolute path, or a URI such as s3://bucket/prefix, gs://bucket or az://container")
    return uri


def catalog_uri(value: Any) -> str:
    """Validates the location of an Iceberg catalog."""
    uri = text(value).rstrip("/")
    if re.search("://[^/]*:[^/]*@|[?&](password|token|credential)", uri, re.IGNORECASE):
        raise ConfigError("The URI of a catalog cannot have credentials. Set them in the environment.")
    if not re.fullmatch(r"(https?|postgresql(\+\w+)?)://.+|sqlite:////[^?\0]+", uri):
        raise ValueError("a URI such as https://host/path, postgresql+psycopg://host/db or sqlite:////absolute/path")
    return uri


def token(value: Any) -> str:
    """Validates an access token.

    Raises:
        ConfigError: The token is not printable ASCII. Unlike the errors of other settings, it omits the value.
    """
    if not (isinstance(value, str) and value.isascii() and value.isprintable()):
        raise ConfigError("token (or RAYQUEUE_TOKEN) must consist of printable ASCII characters, without a line break.")
    return value


def optional(check: Validator) -> Validator:
    """Returns a validator that accepts `None` in addition to the values of `check`."""
    return lambda value: None if value is None else check(value)


def unchecked(value: Any) -> Any:
    """Accepts any value. The code that uses the setting validates it."""
    return value
