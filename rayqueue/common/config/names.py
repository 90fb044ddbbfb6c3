"""The rules for topic names, the names of the internal topics, and the location of a tiered topic."""

from __future__ import annotations

import re

from rayqueue.errors import InvalidTopic

MAX_NAME_LENGTH = 249
MAX_TRANSACTIONAL_ID_CHARACTERS = 255
MAX_ID_CHARACTERS = 249  # The limit for the ids of groups, members and instances.
# Stores the members and the offsets of consumer groups. Each partition is the log of one shard of the groups.
GROUPS_TOPIC = "__consumer_offsets"
# Stores the delivery state of share groups. Each partition is the log of one shard of the share coordinator.
SHARE_STATE_TOPIC = "__share_group_state"
# Stores the state of transactions. Each partition is the log of one shard of the transaction coordinator.
TRANSACTION_STATE_TOPIC = "__transaction_state"
# Only the cluster's own processes may create these topics or write to them.
INTERNAL_TOPICS = frozenset({GROUPS_TOPIC, SHARE_STATE_TOPIC, TRANSACTION_STATE_TOPIC})
# The share groups with this prefix remember which dead letters in an ordinary topic were resent.
RESEND_GROUP_PREFIX = "resend."
# The name of an unnamed queue is this prefix and a UUID in hexadecimal digits.
UNNAMED_QUEUE_PREFIX = "queue-"

_NAME = re.compile(rf"[a-zA-Z0-9._-]{{1,{MAX_NAME_LENGTH}}}")
# The start of a list of addresses, such as "host:9092", "[::1]:9092" or "PLAINTEXT://host:9092".
_ADDRESS = re.compile(r"\s*(\w+://)?([\w.-]+|\[[\da-fA-F:.]+\]):\d{1,5}\s*(,|$)")
_MAX_ADDRESS_CHARACTERS = 1024


def dead_letter_queue_name(queue: str) -> str:
    """Returns the name of the queue that receives the dead letters of a queue. The prefix is Kafka's (KIP-1191)."""
    return f"dlq.{queue}"


def is_generated_queue_name(name: str) -> bool:
    """Returns whether a name has the form that an unnamed queue gets."""
    return re.fullmatch(rf"{UNNAMED_QUEUE_PREFIX}[0-9a-f]{{32}}", name) is not None


def split_topic_uri(uri: str) -> tuple[str, str]:
    """Splits the location of a tiered topic into the URI of its store and the name of its directory."""
    store_uri, _, directory = uri.rpartition("/")
    return store_uri, directory


def is_topic_name(name: str) -> bool:
    """Returns whether a string is a valid topic name."""
    return name not in (".", "..") and _NAME.fullmatch(name) is not None


def is_address(value: object) -> bool:
    """Returns whether a value looks like the bootstrap servers of a cluster."""
    return isinstance(value, str) and _ADDRESS.match(value, 0, _MAX_ADDRESS_CHARACTERS) is not None


def check_no_address(name: object) -> None:
    """Raises `InvalidTopic` if the caller has passed an address in the place of a topic or a queue."""
    if is_address(name):
        raise InvalidTopic(
            f"{name!r:.200} is an address, and not the name of a topic or a queue. Pass it as bootstrap_servers."
        )


def check_topic_name(name: str) -> None:
    """Raises `InvalidTopic` if the name is not a valid topic name. The rule is the same as in Kafka."""
    if not isinstance(name, str):
        raise InvalidTopic(f"A topic name must be a str, not {type(name).__name__}.")
    if name in (".", ".."):
        raise InvalidTopic(f"{name!r} is not a valid topic name. Choose a different name.")
    if not _NAME.fullmatch(name):
        check_no_address(name)
        shown = name if len(name) <= 60 else name[:57] + "..."
        hint = " A subscription pattern must start with '^'." if "*" in name else ""
        raise InvalidTopic(
            f"{shown!r} is not a valid topic name. Use 1 to {MAX_NAME_LENGTH} characters from a-z, A-Z, 0-9, "
            f"'.', '_' and '-'.{hint}"
        )
