"""The machinery of settings: a table of `Setting`s, and how a mapping of names to values becomes a checked dict."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

from rayqueue.errors import ConfigError

INT32_MAX = 2**31 - 1
INT64_MAX = 2**63 - 1

DURATION_UNITS = {"ms": 1, "s": 1_000, "m": 60_000, "min": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 604_800_000}
SIZE_UNITS = {
    **{"b": 1, "kb": 10**3, "mb": 10**6, "gb": 10**9, "tb": 10**12},
    **{"kib": 2**10, "mib": 2**20, "gib": 2**30, "tib": 2**40},
}
# Settings that are measured in bytes although their Kafka names do not contain "bytes".
_OTHER_SIZE_SETTINGS = {"batch.size", "max.request.size", "buffer.memory", "log.cleaner.dedupe.buffer.size"}
_QUANTITY = re.compile(r"(\d+(?:\.\d+)?) ?([a-z]+)")


def parse_duration(text: str) -> int:
    """Convert a duration such as `500ms`, `90s`, `1.5h` or `7d` to milliseconds.

    Raises:
        ValueError: The text is not a duration, or not a whole number of milliseconds.
    """
    return _parse_quantity(text, DURATION_UNITS, "milliseconds, or a duration such as 7d (ms, s, m, h, d, w)")


def parse_size(text: str) -> int:
    """Convert a size such as `64KiB` (powers of 1,024) or `10MB` (powers of 1,000) to bytes.

    Raises:
        ValueError: The text is not a size, or not a whole number of bytes.
    """
    return _parse_quantity(text, SIZE_UNITS, "bytes, or a size such as 1GiB (B, KB, MB, GB, TB, KiB, MiB, GiB, TiB)")


def _parse_quantity(text: str, units: Mapping[str, int], expected: str) -> int:
    match = _QUANTITY.fullmatch(text.strip().lower())
    if match and match[2] in units:
        amount = Fraction(match[1]) * units[match[2]]
        if amount.denominator == 1:
            return int(amount)
    raise ValueError(f"a whole number of {expected}")


def _convert_unit(name: str, value: Any) -> Any:
    """Convert a value with a unit suffix to the base unit of the setting. Other values are returned unchanged."""
    if not isinstance(value, str) or not value.strip()[-1:].isalpha():
        return value
    if name.endswith(".ms"):
        return parse_duration(value)
    if "bytes" in name.split(".") or name in _OTHER_SIZE_SETTINGS:
        return parse_size(value)
    return value


@dataclass(frozen=True)
class Setting:
    """One setting.

    Attributes:
        name: Kafka's dotted name.
        default: its value when nobody sets it.
        check: takes the given value (also as text), returns the value to use, raises ValueError with what is asked.
        doc: what it does, in a line.
        later: what has to be built before it works; setting it is a ConfigError.
    """

    name: str
    default: Any
    check: Callable[[Any], Any]
    doc: str
    later: str = ""

    @property
    def attribute(self) -> str:
        """The name as a keyword argument."""
        return self.name.replace(".", "_")


Table = dict[str, Setting]


def table(*settings: Setting) -> Table:
    """Settings by name."""
    return {setting.name: setting for setting in settings}


def _span(low: float, high: float) -> str:
    """A range in words; the largest numbers there are bound nothing that a reader cares for."""
    return f"of at least {low}" if high in (INT32_MAX, INT64_MAX) else f"from {low} to {high}"


def integer(low: int, high: int = INT64_MAX) -> Callable[[Any], int]:
    """A whole number in [low, high]."""
    wanted = f"a whole number {_span(low, high)}"

    def check(value: Any) -> int:
        if isinstance(value, bool) or (isinstance(value, float) and not value.is_integer()):
            raise ValueError(wanted)
        try:
            number = int(value)
        except (TypeError, ValueError):
            raise ValueError(wanted) from None
        if not low <= number <= high:
            raise ValueError(wanted if number < low else f"a whole number from {low} to {high}")
        return number

    return check


def number(low: float, high: float) -> Callable[[Any], float]:
    """A number in [low, high]."""
    wanted = f"a number {_span(low, high)}"

    def check(value: Any) -> float:
        try:
            result = float(value)
        except (TypeError, ValueError):
            raise ValueError(wanted) from None
        if isinstance(value, bool) or not low <= result <= high:
            raise ValueError(f"a number from {low} to {high}" if result > high else wanted)
        return result

    return check


def boolean(value: Any) -> bool:
    """True or False, also as text."""
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and value.lower() in ("true", "false"):
        return value.lower() == "true"
    raise ValueError("true or false")


def one_of(*choices: str) -> Callable[[Any], str]:
    """One of some words."""

    def check(value: Any) -> str:
        if not isinstance(value, str) or value not in choices:
            raise ValueError("one of " + ", ".join(choices))
        return value

    return check


def text(value: Any) -> str:
    """Any text that can be sent: what bytes of another encoding became (in `sys.argv`, or a file's name) cannot."""
    if not isinstance(value, str):
        raise ValueError("text")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise ValueError("valid Unicode") from None
    return value


def token(value: Any) -> str:
    """Parses an access token, which must be printable ASCII.

    Raises:
        ConfigError: it is none. Unlike the errors of other settings, this one does not show the value.
    """
    if not (isinstance(value, str) and value.isascii() and value.isprintable()):
        raise ConfigError("token (or RAYQUEUE_TOKEN) must consist of printable ASCII characters, without a line break.")
    return value


def optional(check: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """None, or what `check` takes."""
    return lambda value: None if value is None else check(value)


def anything(value: Any) -> Any:
    """A value that is checked where it is used."""
    return value


def resolve(settings: Table, key: str, what: str) -> Setting:
    """The setting called `key`, dotted or with underscores.

    Raises:
        ConfigError: there is none; the message has the nearest name. Or it is not built yet.
    """
    setting = settings.get(key) or settings.get(key.replace("_", "."))
    if setting is None:
        from rayqueue.config.hints import hint  # it knows all tables, which are made with this module

        raise ConfigError(f"Unknown {what} setting {key!r}. {hint(key.replace('_', '.'), settings, what)}")
    if setting.later:
        raise ConfigError(f"The {what} setting {setting.name!r} is not available, because {setting.later}.")
    return setting


def merge(config: Mapping[str, Any] | None, keywords: Mapping[str, Any]) -> dict[str, Any]:
    """One mapping of a client's dict and its keyword arguments.

    Raises:
        ConfigError: the same setting stands in both with two values.
    """
    if config is not None and not isinstance(config, Mapping):
        where = "Pass an address as bootstrap_servers, or the name of a cluster as cluster."
        raise ConfigError(f"Settings must be a dict or keyword arguments, not {type(config).__name__}. {where}")
    merged: dict[str, Any] = dict(config or {})
    spelled = {key.replace("_", "."): key for key in merged}
    for key, value in keywords.items():
        other = spelled.get(key.replace("_", "."))
        if other is not None and merged[other] != value:
            raise ConfigError(f"The setting {key!r} is given twice, as {merged[other]!r} and as {value!r}.")
        if other is None:
            merged[key] = value
    return merged


def parse(settings: Table, given: Mapping[str, Any], what: str) -> dict[str, Any]:
    """Checked values of all settings of a table, by dotted name.

    Args:
        settings: the table.
        given: what was set, by dotted or underscored name.
        what: "topic", "producer", ... for messages.

    Raises:
        ConfigError: a name is unknown, or a value is not what the setting takes.
    """
    values = {name: setting.default for name, setting in settings.items()}
    for key, value in given.items():
        setting = resolve(settings, key, what)
        try:
            values[setting.name] = setting.check(_convert_unit(setting.name, value))
        except ConfigError:
            raise
        except ValueError as error:
            raise ConfigError(f"{setting.name} must be {error}, not {value!r}.") from None
    return values


def checked_text(settings: Table, key: str, value: Any, what: str) -> str:
    """A setting's value in its one spelling, however it was given ("True", 6e4). Args, Raises: as `parse`."""
    return to_text(parse(settings, {key: value}, what)[resolve(settings, key, what).name])


def to_text(value: Any) -> str:
    """A value as it is kept in the metadata log and shown."""
    if isinstance(value, bool):
        return "true" if value else "false"
    return "" if value is None else str(value)
