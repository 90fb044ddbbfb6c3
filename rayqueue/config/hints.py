"""Advice for the error about an unknown setting."""

from __future__ import annotations

import difflib
from collections.abc import Iterable

from rayqueue.config.broker import BROKER_SETTINGS
from rayqueue.config.clients import CONSUMER_SETTINGS, PRODUCER_SETTINGS
from rayqueue.config.topic import TOPIC_SETTINGS

TABLES = {
    "producer": PRODUCER_SETTINGS,
    "consumer": CONSUMER_SETTINGS,
    "topic": TOPIC_SETTINGS,
    "broker": BROKER_SETTINGS,
}

# The names that Kafka clients use for settings that rayqueue has under a different name.
OTHER_NAMES = {
    "metadata.broker.list": "bootstrap.servers",
    "brokers": "bootstrap.servers",
    "queue.buffering.max.ms": "linger.ms",
    "queue.buffering.max.kbytes": "buffer.memory",
    "message.timeout.ms": "delivery.timeout.ms",
    "message.send.max.retries": "retries",
    "request.required.acks": "acks",
    "max.in.flight.requests.per.connection": "max.in.flight",
    "partition.assignment.strategy": "partition.assignment",
}
_NO_TLS = "rayqueue's clients do not support TLS or SASL yet. They authenticate with the setting 'token'."
_TOPIC_IS_AN_ARGUMENT = "Pass the topic as an argument, as in Consumer('clicks') or produce('clicks', value)."
# Advice for Kafka settings that have no equivalent. A key that ends with a dot matches every name with that prefix.
UNSUPPORTED = {
    "enable.partition.eof": 'Pass stop_at="latest" to end a loop at the end of the log.',
    "consumer.timeout.ms": 'Pass stop_at="latest" to end a loop at the end of the log, or call poll() with a timeout.',
    "enable.auto.offset.store": "Set enable.auto.commit=false, and call commit(message) after processing.",
    "num.partitions": "Pass partitions to create_topic().",
    "partitions": "Pass partitions to create_topic(), or call create_partitions() to add partitions.",
    "replication.factor": "Pass replication_factor to create_topic(), or call reassign_partitions() to change it.",
    "topic": _TOPIC_IS_AN_ARGUMENT,
    "topics": _TOPIC_IS_AN_ARGUMENT,
    "security.": _NO_TLS,
    "sasl.": _NO_TLS,
    "ssl.": _NO_TLS,
}


def hint(name: str, known: Iterable[str], what: str) -> str:
    """Returns a sentence of advice for the error about an unknown setting.

    Args:
        name: The dotted name of the unknown setting.
        known: The names of the valid settings.
        what: The kind of setting, such as "producer" or "topic".
    """
    known = sorted({*known, *TOPIC_SETTINGS} if what == "broker" else known)  # Brokers also accept topic defaults.
    if OTHER_NAMES.get(name) in known:
        return f"The equivalent in rayqueue is {OTHER_NAMES[name]!r}."
    for prefix, advice in UNSUPPORTED.items():
        if name == prefix or (prefix.endswith(".") and name.startswith(prefix)):
            return advice
    owners = [owner for owner, table in TABLES.items() if name in table and owner != what]
    if owners:
        return f"It is a {owners[0]} setting."
    near = difflib.get_close_matches(name, known, n=1, cutoff=0.6)
    return f"Did you mean {near[0]!r}?" if near else f"The valid settings are {', '.join(known)}."
