"""The admin client's operations on settings, and the preview of the records that a change deletes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from rayqueue.client.admin.core import CHANGE_TIMEOUT_MS, AdminCore, check_results
from rayqueue.client.admin.descriptions import PartitionDescription, TopicDescription
from rayqueue.client.admin.leader_queries import list_offsets
from rayqueue.client.admin.topics import check_column, describe_with_logs
from rayqueue.client.arguments import check_text
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.group import GroupConfig
from rayqueue.common.config.names import GROUPS_TOPIC
from rayqueue.common.config.protections import deleting_changes, is_lower_limit
from rayqueue.common.config.settings import Scope, Setting, to_text
from rayqueue.common.config.topic import LOCAL_RETENTION_MS, WAIT_FOR_STAGES, WEEK_MS, TopicConfig
from rayqueue.common.format.schema.log_schema import field_tree
from rayqueue.common.protocol.controller import (
    ALTER_CLUSTER_CONFIG,
    ALTER_CONFIG,
    ALTER_GROUP_CONFIG,
    DESCRIBE_CLUSTER_CONFIG,
    DESCRIBE_GROUP_CONFIG,
    AlterClusterConfigRequest,
    AlterConfigRequest,
    AlterGroupConfigRequest,
    ClusterConfigResponse,
    DescribeClusterConfigRequest,
    DescribeGroupConfigRequest,
    TokenSource,
    TopicInfo,
)
from rayqueue.common.util.clock import wall_ms
from rayqueue.errors import ConfigError

_OFFSETS_RETENTION = "offsets.retention.minutes"
# The setting whose built-in default depends on the replication factor.
_MIN_INSYNC_REPLICAS = "min.insync.replicas"


@dataclass(frozen=True)
class ConfigEntry:
    """The value of a setting of a topic, of a share group or of the cluster.

    Attributes:
        name: The dotted name.
        value: The value as a string, or `""` if the setting is not set. For `token`, it is `"<generated>"` or
            `"<supplied>"` instead of the secret.
        is_default: Whether the value is the built-in default, because nothing has set it.
        source: Where the value was set: `"topic"`, `"group"`, `"cluster"` or `"default"`.
        doc: The description of the setting.
        scope: When a change takes effect: `"dynamic"` immediately, `"restart"` after a rolling restart, and `"node"`
            after the cluster has been shut down and started.
    """

    name: str
    value: str
    is_default: bool
    source: str
    doc: str = field(default="", repr=False)
    scope: str = Scope.DYNAMIC.value

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


@dataclass(frozen=True)
class AffectedTopic:
    """A topic that would lose records through a change of settings. `str()` describes it in one line.

    Attributes:
        topic: The name of the topic.
        changes: The current and the new value of each setting that deletes records, by name.
        records: The number of records that the topic has, or `None` if a leader did not respond.
        expired_records: The number of those records that are already beyond the new retention limits. It is an
            estimate, because retention deletes whole segments. It is `None` if it is unknown, as for compaction.
        keeps_held_records: Whether the topic still keeps the records that a named stage holds, if there are any.
    """

    topic: str
    changes: dict[str, tuple[str, str]]
    records: int | None
    expired_records: int | None
    keeps_held_records: bool = False

    def __str__(self) -> str:
        changes = ", ".join(f"{name} from {before} to {after}" for name, (before, after) in self.changes.items())
        if self.records is None:
            effect = "The number of its records is unknown."
        elif self.expired_records is None:
            effect = f"It has {self.records:,} records."
        else:
            effect = f"About {self.expired_records:,} of its {self.records:,} records are already beyond the limits."
        if self.keeps_held_records:
            effect += " Records that a named stage holds stay until it has processed them."
        return f"{self.topic}: changes {changes}. {effect}"

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


def group_config_entries(
    overrides: Mapping[str, str], defaults: Mapping[str, str], built_ins: Mapping[str, str]
) -> dict[str, ConfigEntry]:
    """Returns the effective settings of a share group, sorted by dotted name. See `GroupConfigResponse`."""
    entries = {}
    for name, declared in sorted(GroupConfig.settings().items()):
        if name in overrides:
            value = overrides[name]
            source = "group"
        elif name in defaults:
            value = defaults[name]
            source = "cluster"
        else:
            value = built_ins.get(name, to_text(declared.default))
            source = "default"
        entries[name] = ConfigEntry(name, value, source == "default", source, declared.doc)
    return entries


def _is_built_in(setting: Setting, value: str) -> bool:
    """Returns whether a value that a topic inherits is a built-in default. Two of those depend on the topic."""
    is_default_local_retention = setting.name == LOCAL_RETENTION_MS and value == str(WEEK_MS)
    return value == to_text(setting.default) or setting.name == _MIN_INSYNC_REPLICAS or is_default_local_retention


def topic_config_entries(topic: TopicInfo) -> dict[str, ConfigEntry]:
    """Returns the effective settings of a topic, sorted by dotted name."""
    entries = {}
    for name, value in sorted(topic.configs.items()):
        setting = TopicConfig.find(name)  # A newer cluster can have settings that this client does not know.
        if name in topic.overrides:
            source = "topic"
        elif setting is None or _is_built_in(setting, value):
            source = "default"
        else:
            source = "cluster"
        entries[name] = ConfigEntry(name, value, source == "default", source, setting.doc if setting else "")
    return entries


@dataclass(frozen=True)
class RetentionChange:
    """The part of a change of settings that makes one topic lose records.

    Attributes:
        topic: The topic before the change.
        changes: The current and the new value of each setting that deletes records, by name.
        config: The topic's settings after the change.
    """

    topic: TopicInfo
    changes: dict[str, tuple[str, str]]
    config: TopicConfig

    @classmethod
    def of(cls, topic: TopicInfo, changes: Mapping[str, str | None], defaults: Mapping[str, str]) -> RetentionChange:
        """Applies changes to the topic's effective settings. A value of `None` falls back to `defaults`."""
        known = TopicConfig.settings()
        before = {name: value for name, value in topic.configs.items() if name in known}
        after = dict(before)
        for name, value in changes.items():
            after[name] = defaults.get(name, to_text(known[name].default)) if value is None else value
        old, new = (TopicConfig(**TopicConfig.normalize(one)) for one in (before, after))
        return cls(topic, {name: (before.get(name, ""), after[name]) for name in deleting_changes(old, new)}, new)

    @classmethod
    def of_cluster(
        cls, topic: TopicInfo, changes: Mapping[str, str | None], stored: Mapping[str, str]
    ) -> RetentionChange:
        """Applies changes of the cluster's `stored` settings to a topic, except those that the topic overrides."""
        inherited = TopicConfig.settings().keys() - set(topic.overrides)
        change = cls.of(topic, {name: value for name, value in changes.items() if name in inherited}, {})
        if topic.name == GROUPS_TOPIC and _OFFSETS_RETENTION in changes:
            default = to_text(BrokerConfig.lookup(_OFFSETS_RETENTION).default)
            before = stored.get(_OFFSETS_RETENTION, default)
            after = changes[_OFFSETS_RETENTION] or default
            if is_lower_limit(int(before), int(after)):
                change.changes[_OFFSETS_RETENTION] = before, after
        return change

    @property
    def max_age_ms(self) -> int | None:
        """The age at which the topic's records expire after the change, or `None` if they do not."""
        return self.config.retention_ms if self.config.deleted and self.config.retention_ms >= 0 else None

    def describe(self, topic: TopicDescription, first_recent: Mapping[int, int]) -> AffectedTopic:
        """Returns the effect on the topic's records.

        Args:
            topic: The description of the topic's logs.
            first_recent: For each partition, the first offset that is younger than `max_age_ms`, or -1 if none is.
        """
        # A hold stops only the retention limits.
        only_limits = self.changes.keys() <= {"retention.ms", "retention.bytes", "retention.records"}
        keeps_held = only_limits and self.topic.configs.get(WAIT_FOR_STAGES) == "true"
        if any(partition.records is None for partition in topic.partitions):
            return AffectedTopic(topic.name, self.changes, None, None, keeps_held)
        expired = None
        if not self.config.compacted:
            expired = sum(self._expired(one, first_recent.get(one.partition)) for one in topic.partitions)
        return AffectedTopic(topic.name, self.changes, topic.records, expired, keeps_held)

    def _expired(self, partition: PartitionDescription, first_recent: int | None) -> int:
        config = self.config
        records = partition.records or 0
        size = partition.size or 0
        expired = [0]
        if first_recent is not None:
            expired.append(records if first_recent < 0 else first_recent - (partition.start_offset or 0))
        if config.retention_records >= 0:
            expired.append(records - config.retention_records)
        if 0 <= config.retention_bytes < size:
            expired.append(records * (size - config.retention_bytes) // size)
        return min(records, max(expired))


async def describe_topic_config(core: AdminCore, name: str) -> dict[str, ConfigEntry]:
    return topic_config_entries(await core.topic(name))


async def alter_topic_config(core: AdminCore, name: str, config: Mapping[str, Any]) -> None:
    changes = _config_changes(config, await core.topic(name))
    response = await core.change(ALTER_CONFIG, AlterConfigRequest(name, changes, CHANGE_TIMEOUT_MS))
    check_results(response.results, "change")


async def describe_group_config(core: AdminCore, group: str) -> dict[str, ConfigEntry]:
    request = DescribeGroupConfigRequest(check_text(group, "The group id"))
    response = await core.ask_coordinator(DESCRIBE_GROUP_CONFIG, request)
    return group_config_entries(response.overrides, response.defaults, response.built_ins)


async def alter_group_config(core: AdminCore, group: str, config: Mapping[str, Any]) -> None:
    if not isinstance(config, Mapping) or not config:
        raise ConfigError("config must be a dict of group settings. A value of None restores the default.")
    request = AlterGroupConfigRequest(check_text(group, "The group id"), GroupConfig.to_changes(config))
    await core.change(ALTER_GROUP_CONFIG, request)


async def describe_cluster_config(core: AdminCore) -> dict[str, ConfigEntry]:
    """Returns all broker settings and the defaults of topics and groups, sorted by dotted name."""
    stored = await _stored_settings(core)
    values = stored.values | ({} if stored.token is TokenSource.NONE else {"token": f"<{stored.token.value}>"})
    # A newer cluster can have settings that this client does not know.
    entries = {name: ConfigEntry(name, value, False, "cluster") for name, value in values.items()}
    for name, setting in BrokerConfig.all_settings().items():
        default = "" if name == _MIN_INSYNC_REPLICAS else to_text(setting.default)
        source = "cluster" if name in values else "default"
        value = values.get(name, default)
        entries[name] = ConfigEntry(name, value, source == "default", source, setting.doc, setting.scope.value)
    return dict(sorted(entries.items()))


async def alter_cluster_config(core: AdminCore, config: Mapping[str, Any]) -> None:
    await core.change(ALTER_CLUSTER_CONFIG, AlterClusterConfigRequest(_cluster_changes(config), CHANGE_TIMEOUT_MS))


async def preview_config_change(core: AdminCore, config: Mapping[str, Any], topic: str | None) -> list[AffectedTopic]:
    if topic is None:
        stored = (await _stored_settings(core)).values
        changes = _cluster_changes(config)
        await core.ask_coordinator(ALTER_CLUSTER_CONFIG, AlterClusterConfigRequest(changes, validate_only=True))
        candidates = [RetentionChange.of_cluster(one, changes, stored) for one in (await core.refresh()).topics]
    else:
        info = await core.topic(topic)
        changes = _config_changes(config, info)
        validated = await core.ask_coordinator(ALTER_CONFIG, AlterConfigRequest(topic, changes, validate_only=True))
        check_results(validated.results, "change")
        # Only a reset needs the cluster's defaults, which the owner of a topic may not be allowed to read.
        stored = (await _stored_settings(core)).values if None in changes.values() else {}
        candidates = [RetentionChange.of(info, changes, stored)]
    deleting = [change for change in candidates if change.changes]
    described = await describe_with_logs(core, [change.topic for change in deleting])
    affected = []
    for change, description in zip(deleting, described, strict=True):
        if any(one.error or one.start_offset != one.end_offset for one in description.partitions):
            affected.append(change.describe(description, await _first_recent_offsets(core, change, description)))
    return affected


async def _first_recent_offsets(core: AdminCore, change: RetentionChange, topic: TopicDescription) -> dict[int, int]:
    if change.max_age_ms is None:
        return {}
    keys = [(topic.name, partition.partition) for partition in topic.partitions if partition.records]
    timestamp = max(0, wall_ms() - change.max_age_ms)
    offsets = await list_offsets(core, {topic.name: change.topic}, keys, timestamp)
    return {number: offset for (_, number), offset in offsets.items()}


async def _stored_settings(core: AdminCore) -> ClusterConfigResponse:
    response = await core.ask_coordinator(DESCRIBE_CLUSTER_CONFIG, DescribeClusterConfigRequest())
    core.change_index = max(core.change_index, response.index)
    return response


def _cluster_changes(config: Mapping[str, Any]) -> dict[str, str | None]:
    if not isinstance(config, Mapping) or not config:
        raise ConfigError("config must be a dict of settings. A value of None restores the default.")
    return BrokerConfig.parse_changes(config)


def _config_changes(config: Mapping[str, Any], topic: TopicInfo) -> dict[str, str | None]:
    """Validates changes of a topic's settings, and returns them as text by dotted name. `None` removes an override."""
    if not isinstance(config, Mapping) or not config:
        raise ConfigError("config must be a dict of topic settings. A value of None restores the default.")
    removed = {TopicConfig.lookup(key).name for key, value in config.items() if value is None}
    changed = TopicConfig.to_texts({key: value for key, value in config.items() if value is not None})
    if both := removed.intersection(changed):
        raise ConfigError(f"Cannot both set and reset {', '.join(sorted(both))}.")
    kept = {name: topic.configs[name] for name in topic.overrides if name in topic.configs and name not in removed}
    TopicConfig.parse_known(kept | changed)
    if changed.get("partition.by"):
        check_column(
            changed["partition.by"],
            field_tree(topic.schema).columns() if topic.typed else None,
            "partition.by",
            ConfigError,
        )
    return {**changed, **dict.fromkeys(removed)}
