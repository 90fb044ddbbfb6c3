"""The settings of a share group (KIP-932, KIP-1191)."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from rayqueue.common.config.clients import offset_reset
from rayqueue.common.config.names import is_topic_name
from rayqueue.common.config.settings import (
    INT32_MAX,
    Config,
    Setting,
    boolean,
    integer,
    milliseconds,
    one_of,
    setting,
    text,
    to_text,
)
from rayqueue.common.config.topic import split_list
from rayqueue.errors import ConfigError

# The highest value of `share.partition.max.record.locks`.
MAX_RECORD_LOCKS = 10_000
# Kafka's protocol has 16 bits for a delivery count.
MAX_DELIVERY_COUNT = 2**15 - 1
# The delivery limit of a queue and of a group with a dead-letter topic. Without a limit, a record that has failed this
# often *keeps failing*, and is reported.
DEFAULT_DELIVERY_LIMIT = 5
NO_LIMIT = -1
# The longest delay and the longest time limit.
MAX_DELAY_MS = 366 * 24 * 3600 * 1000
DELIVERY_LIMIT_SETTING = "share.delivery.count.limit"
BACKOFF_SETTING = "share.retry.backoff.ms"
DEAD_LETTER_SETTING = "errors.deadletterqueue.topic.name"
SOURCES_SETTING = "errors.deadletterqueue.source.topics"
# The cluster-wide default of a setting has this prefix before the setting's name, as in Kafka.
DEFAULT_PREFIX = "group."
# A queue needs the built-in values of these settings. It would otherwise skip items, lose the locks of running tasks,
# or delete an item after a dead letter without its content.
_NOT_INHERITED_BY_QUEUES = frozenset(
    {"share.auto.offset.reset", "share.renew.acknowledge.enable", "errors.deadletterqueue.copy.record.enable"}
)


def _start_position(value: Any) -> str:
    position = offset_reset(value)
    if position == "none":
        raise ValueError("earliest, latest, or by_duration:P1DT2H30M")
    return position


def _time_limit(value: Any) -> int:
    limit_ms: int = milliseconds(-1, MAX_DELAY_MS)(value)
    if not limit_ms:
        raise ValueError("a positive time, or -1 for no limit")
    return limit_ms


def _delivery_limit(value: Any) -> int:
    limit: int = integer(NO_LIMIT, MAX_DELIVERY_COUNT)(value)
    if not limit:
        raise ValueError("a positive number, or -1 for no limit")
    return limit


def _topic_name_or_empty(value: Any) -> str:
    if text(value) and not is_topic_name(value):
        raise ValueError("the name of a topic, or empty")
    return text(value)


def _topic_names(value: Any) -> str:
    names = split_list(text(value))
    if not all(map(is_topic_name, names)):
        raise ValueError("names of topics, separated by commas")
    return ",".join(names)


@dataclass(frozen=True)
class GroupConfig(Config, kind="group"):
    """The effective settings of a share group.

    Attributes:
        has_default_backoff: Whether no source has a value for `share.retry.backoff.ms`.
    """

    share_auto_offset_reset: str = setting(
        "earliest",
        _start_position,
        "Where the group starts in a topic that it reads for the first time. `earliest` is the start of the log, and "
        "`latest` is its end. `by_duration:PT1H` starts that far in the past. A partition that is added to the topic "
        "later is always read from its start.",
    )
    share_record_lock_duration_ms: int = setting(
        30_000,
        milliseconds(100, INT32_MAX),
        "Time that a member has to acknowledge a record or to renew its lock, in milliseconds. After this time, the "
        "record is delivered again.",
    )
    share_record_time_limit_ms: int = setting(
        -1,
        _time_limit,
        "Time after which a delivery fails even if the member renews its lock, in milliseconds. It can be up to a "
        "year, or -1 for no limit.",
    )
    share_renew_acknowledge_enable: bool = setting(True, boolean, "Whether members can renew their locks (KIP-1222).")
    share_delivery_count_limit: int = setting(
        NO_LIMIT,
        _delivery_limit,
        f"Number of failed deliveries after which the group gives up a record, up to {MAX_DELIVERY_COUNT}, or -1 for "
        "no limit. The record then goes to the dead-letter topic, or is skipped if the group has none. For a queue and "
        f"for a group with a dead-letter topic, the default is {DEFAULT_DELIVERY_LIMIT}.",
    )
    share_retry_backoff_ms: int = setting(
        1_000,
        milliseconds(0, INT32_MAX),
        "Time between the first failed delivery of a record and its next delivery, in milliseconds. The time doubles "
        "with each further failure. For a queue, the default is 0. If no value is set, a record does not wait after "
        "its first two deliveries if its member has closed, died or lost the lock.",
    )
    share_retry_backoff_max_ms: int = setting(
        300_000,
        milliseconds(0, INT32_MAX),
        "Time at which the delay between deliveries stops growing, in milliseconds. It does not shorten the first "
        "delay.",
    )
    share_partition_max_record_locks: int = setting(
        2_000,
        integer(1, MAX_RECORD_LOCKS),
        "Maximum number of records in one partition that members have locked. At this limit, the group receives no "
        "further records from the partition. Records that wait for a retry do not count.",
    )
    share_session_timeout_ms: int = setting(
        45_000,
        milliseconds(100, INT32_MAX),
        "Time without a heartbeat after which the group removes a member, in milliseconds. It does not affect the "
        "member's locks.",
    )
    share_heartbeat_interval_ms: int = setting(
        5_000,
        milliseconds(10, INT32_MAX),
        "Interval between the heartbeats of a member, in milliseconds. At most a third of `share.session.timeout.ms` "
        "is used.",
    )
    share_isolation_level: str = setting(
        "read_committed",
        one_of("read_uncommitted", "read_committed"),
        "With `read_committed`, the group receives the records of a transaction only after it has been committed. With "
        "`read_uncommitted`, which is Kafka's default, it also receives those of open and aborted transactions.",
    )
    errors_deadletterqueue_topic_name: str = setting(
        "",
        _topic_name_or_empty,
        "Topic that receives the records that a member has rejected or that have reached the delivery limit. It must "
        "be untyped and have `errors.deadletterqueue.group.enable=true`. If the name is empty, the group skips such "
        "records.",
    )
    errors_deadletterqueue_source_topics: str = setting(
        "",
        _topic_names,
        "Topics that a group with a dead-letter topic may read, and to which its dead letters may be resent, separated "
        "by commas. If the list is empty, a user who may write to a topic also needs the permission to write to the "
        "dead-letter topic, in order to read that topic with the group. It does not apply to a queue.",
    )
    errors_deadletterqueue_copy_record_enable: bool = setting(
        True,
        boolean,
        "Whether a dead letter has the key, the value and the headers of the record. If it is false, a dead letter "
        "has only the headers that name its origin and its last error.",
    )
    has_default_backoff: bool = False

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> GroupConfig:
        """Validates the settings and adds the defaults, or raises `ConfigError`."""
        values = cls.normalize(given)
        return cls(**values, has_default_backoff="share_retry_backoff_ms" not in values)

    @property
    def has_delivery_limit(self) -> bool:
        """Whether the group gives up a record that fails too often."""
        return self.share_delivery_count_limit != NO_LIMIT

    @property
    def last_delivery(self) -> int:
        """The number of a record's last delivery. Without a limit, it is a number that no delivery count reaches."""
        return self.share_delivery_count_limit if self.has_delivery_limit else INT32_MAX

    @classmethod
    def to_changes(cls, given: Mapping[str, Any]) -> dict[str, str | None]:
        """Validates changes, and returns canonical text by dotted name. `None` restores the default.

        Raises:
            ConfigError: A name is unknown or is given twice, or a value is invalid.
        """
        changes: dict[str, str | None] = {cls.lookup(key).name: None for key in given}
        if len(changes) < len(given):
            raise ConfigError("A setting is given twice, with different spellings. Remove one of them.")
        values = cls.normalize({key: value for key, value in given.items() if value is not None})
        return changes | {attribute.replace("_", "."): to_text(value) for attribute, value in values.items()}


@functools.cache
def default_settings() -> dict[str, Setting]:
    """Returns the declarations of the cluster's settings that are the defaults of group settings, by dotted name.

    The dead-letter topic and its sources have no default, because their permissions are checked for one group's user.
    """
    declarations = {}
    for name, declared in GroupConfig.settings().items():
        if name not in (DEAD_LETTER_SETTING, SOURCES_SETTING):
            doc = f"Default of `{name}` for all share groups. {declared.doc}"
            if name in _NOT_INHERITED_BY_QUEUES:
                doc += " The default does not apply to queues."
            declarations[DEFAULT_PREFIX + name] = replace(declared, name=DEFAULT_PREFIX + name, doc=doc)
    return declarations


def built_in_defaults(overrides: Mapping[str, str], is_queue: bool) -> dict[str, str]:
    """Returns the built-in values that differ from the declared ones for a group with the given settings.

    They are not stored, so they also apply to existing groups. The cluster's defaults take precedence over them.
    """
    limit = {DELIVERY_LIMIT_SETTING: str(DEFAULT_DELIVERY_LIMIT)}
    if is_queue:
        return limit | {BACKOFF_SETTING: "0"}
    return limit if overrides.get(DEAD_LETTER_SETTING) else {}


def queue_defaults(defaults: Mapping[str, str], queue: str, overrides: Mapping[str, str]) -> dict[str, str]:
    """Returns those of the cluster's group defaults that apply to a queue with the given group settings.

    Only a queue that moves its failed items to another topic inherits any. Without such a topic, a lower limit would
    delete items. A dead-letter queue is its own target, and its items must stay available for resending.
    """
    if overrides.get(DEAD_LETTER_SETTING, "") in ("", queue):
        return {}
    return {name: value for name, value in defaults.items() if name not in _NOT_INHERITED_BY_QUEUES}
