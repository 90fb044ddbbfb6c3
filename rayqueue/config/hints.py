"""What is said of a setting that there is not: which one was meant, or where it belongs."""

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

# What Kafka's clients call otherwise.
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
# What is no setting here: by name, or by what the name begins with.
WITHOUT = {
    "enable.partition.eof": 'poll gives None at the end; iteration ends there with stop_at="latest"',
    "consumer.timeout.ms": 'iteration ends at the end of the log with stop_at="latest"; poll takes a timeout',
    "enable.auto.offset.store": "with enable.auto.commit=false, commit(message) commits when you say so",
    "num.partitions": "a topic's are create_topic(name, partitions=...)",
    "partitions": "a topic's are create_topic(name, partitions=...), and create_partitions(name, total) adds some",
    "replication.factor": "a topic's is create_topic(name, replication_factor=...), and reassign_partitions changes it",
    "topic": "topics are no settings: Consumer('clicks', ...), produce('clicks', value)",
    "topics": "topics are no settings: Consumer('clicks', ...), produce('clicks', value)",
    "security.": "there is no TLS or SASL yet; a cluster asks for a token at most (token=)",
    "sasl.": "there is no TLS or SASL yet; a cluster asks for a token at most (token=)",
    "ssl.": "there is no TLS or SASL yet; a cluster asks for a token at most (token=)",
}


def hint(name: str, known: Iterable[str], what: str) -> str:
    """The end of the message about a setting that is not among those known.

    Args:
        name: dotted.
        known: the names that there are.
        what: whose settings they are: "producer", "topic", ...
    """
    known = sorted({*known, *TOPIC_SETTINGS} if what == "broker" else known)  # a cluster takes defaults of topics
    if OTHER_NAMES.get(name) in known:
        return f"here it is {OTHER_NAMES[name]!r}"
    for start, instead in WITHOUT.items():
        if name == start or (start.endswith(".") and name.startswith(start)):
            return instead
    owners = [owner for owner, table in TABLES.items() if name in table and owner != what]
    if owners:
        return f"that is a setting of a {owners[0]}"
    near = difflib.get_close_matches(name, known, n=1, cutoff=0.6)
    return f"did you mean {near[0]!r}?" if near else f"known are {', '.join(known)}"
