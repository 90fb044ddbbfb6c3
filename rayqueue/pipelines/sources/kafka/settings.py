"""Translates the settings of a topic on another cluster into settings that rayqueue accepts."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from rayqueue.common.config.settings import INT64_MAX
from rayqueue.common.config.topic import TopicConfig
from rayqueue.errors import ConfigError

log = logging.getLogger("rayqueue.stage")

# Kafka's max.message.bytes limits a batch after compression, so a record can be larger. The limit of a new target is
# this many times higher, up to a size that a broker accepts by default.
RECORD_GROWTH = 4
MAX_GROWN_BYTES = 64 << 20
_ASSUMED_MESSAGE_BYTES = 4 << 20

# The copied settings, each with the value that deletes nothing.
_UNLIMITED = {"cleanup.policy": "", "retention.ms": "-1", "delete.retention.ms": str(INT64_MAX)}
# These take the place of settings that the other cluster does not report. They also delete nothing.
_ASSUMED = _UNLIMITED | {"cleanup.policy": "delete"}


def retention_settings(reported: Mapping[str, str]) -> dict[str, str]:
    """Returns a valid value of each setting that deletes records. An unknown value becomes one that deletes nothing.

    For example, Redpanda's `delete.retention.ms=-1` becomes the largest time, and its `cleanup.policy=none` becomes
    the empty policy.
    """
    return {name: _translate(name, reported.get(name, assumed)) for name, assumed in _ASSUMED.items()}


def _translate(name: str, value: str) -> str:
    is_negative = value.startswith("-") and value[1:].isdecimal()
    if is_negative or value == "none":
        return _UNLIMITED[name]
    try:
        TopicConfig.normalize({name: value})
    except ConfigError:
        log.warning(
            "The Kafka topic has %s=%r, which rayqueue does not support. The source assumes %r, which deletes nothing. "
            "To change the setting of the target, use 'rayqueue topic alter-config'.",
            name,
            value,
            _UNLIMITED[name],
        )
        return _UNLIMITED[name]
    return value


def max_record_bytes(reported: Mapping[str, str]) -> int:
    """Returns the `max.message.bytes` of a new target."""
    value = reported.get("max.message.bytes", str(_ASSUMED_MESSAGE_BYTES))
    has_limit = value.isdecimal() and int(value) > 0
    return min(RECORD_GROWTH * int(value), MAX_GROWN_BYTES) if has_limit else MAX_GROWN_BYTES
