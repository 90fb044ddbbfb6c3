"""The cluster's settings: how a start or an operator changes them, and the records that result.

The metadata log holds all settings in its newest `SettingsRecord`. `rayqueue.start` reads that record from the disks
before it starts a process, and passes `plan_start`'s result to the coordinators. The controller stores that result
before it handles any request, so no replica ever works with the previous retention. It does so only if the log has an
older version. A coordinator that Ray restarts with its original options therefore cannot undo a later change.
"""

# Decision: The nodes have no settings files. Even ports and certificate paths are in the metadata log.
# Reason: A start already reads the metadata logs to find the current voters, so the settings are stored in one place. A
#   copy on each node could be outdated, and a new node would need the cluster-wide values in any case.
# Cost: A node cannot have its own port or certificate path. A start fails if no metadata log is readable.

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal, get_args

from msgspec.structs import replace

from rayqueue.common.config.broker import DEFAULT_REPLICAS_MAX, BrokerConfig
from rayqueue.common.config.listeners import PORT_MAX
from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.common.config.protections import weakening_changes
from rayqueue.common.metadata.records import Record, SettingsRecord
from rayqueue.common.metadata.state import MIN_INSYNC_REPLICAS, ClusterState, effective_configs
from rayqueue.common.protocol.controller import (
    AlterClusterConfigRequest,
    ClusterConfigResponse,
    DescribeClusterConfigRequest,
    TokenSource,
)
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.util.commands import advised
from rayqueue.errors import ConfigError
from rayqueue.server.controller.features import check_records
from rayqueue.server.controller.partitions import check_min_insync, clear_elrs
from rayqueue.server.controller.placement import LISTENER_PORT_DISTANCE
from rayqueue.server.controller.result import ControllerResult
from rayqueue.server.controller.topics import check_effective_settings, normalize_overrides, request_limit

TOKEN = "token"
BACKUP_URI = "backup.uri"
LOOPBACK_HOSTS = frozenset({"127.0.0.1", "localhost", "::1"})

# The values of the argument `restore` of a start, apart from None.
RestoreMode = Literal["force", "previous", "copy", "salvage"]
# These modes create a separate cluster, and leave the store to its owner.
COPY_MODES = ("copy", "salvage")


@dataclass(frozen=True)
class StartSettings:
    """The arguments of `rayqueue.start` that the cluster stores. It contains no secret.

    Attributes:
        changes: The settings that the caller named, except the token.
        has_token: True if the caller passed a token, False if it asked for none, and None if it omitted the setting.
        node_selector: The labels of the nodes for brokers, or None if the caller omitted them.
        has_broker_count: Whether the caller passed the number of brokers.
        on_network: Whether the cluster listens on a network address unless `listen.host` is set.
    """

    changes: dict[str, str | None] = field(default_factory=dict)
    has_token: bool | None = None
    node_selector: dict[str, str] | None = None
    has_broker_count: bool = False
    on_network: bool = False

    @classmethod
    def parse(
        cls, config: object, node_selector: dict[str, str] | None = None, has_broker_count: bool = False
    ) -> tuple[StartSettings, str | None]:
        """Validates each setting in `config`. Returns the arguments, and separately the token if there is one.

        Raises:
            ConfigError: A name is unknown or a value is invalid.
        """
        changes = BrokerConfig.parse_changes(config)
        has_token = changes[TOKEN] is not None if TOKEN in changes else None
        token = changes.pop(TOKEN, None)
        return cls(changes, has_token, node_selector, has_broker_count), token

    def check_restore(self, mode: object, restore_at: object = None) -> None:
        """Raises `ConfigError` if the argument `restore` or `restore_at` of the start is invalid."""
        if mode is not None and mode not in get_args(RestoreMode):
            raise ConfigError(f"restore must be None, 'force', 'previous', 'copy' or 'salvage', not {mode!r}.")
        if restore_at is not None and not isinstance(restore_at, datetime):
            raise ConfigError(f"restore_at must be a datetime or None, not {restore_at!r}.")
        if restore_at is not None and mode not in COPY_MODES:
            raise ConfigError(
                "restore_at selects the instant of a copy, because a cluster continues only from its two newest "
                "backups. Pass restore='copy' (--restore copy) with it."
            )
        if mode is not None and not self.changes.get(BACKUP_URI):
            raise ConfigError(f"restore={mode!r} needs the setting backup.uri. Pass it with config or -c.")


def unused_instant_error() -> ConfigError:
    """Returns the error for a start with `restore_at` that has found a cluster, and so would restore nothing."""
    return ConfigError(
        "restore_at needs empty disks, but this cluster already exists. Nothing was changed. Choose another cluster "
        "name and an empty data directory. To start the existing cluster, omit restore_at."
    )


def plan_start(state: ClusterState, request: StartSettings) -> SettingsRecord:
    """Returns the settings with which a new or a stopped cluster starts.

    Raises:
        ConfigError: The result is invalid, it would delete records or remove a protection, or the caller must pass the
            token.
        UnsupportedVersion: A setting needs a higher feature level.
    """
    stored = state.settings
    if stored.token is TokenSource.SUPPLIED and request.has_token is None:
        raise ConfigError(
            "The cluster requires a token that you supplied, and such a token is not stored. Pass it with "
            "config={'token': ...} or -c token=TOKEN."
        )
    changed = _change_by_start(state, request)
    token = TokenSource.SUPPLIED if request.has_token else stored.token
    config = changed.config()
    if token is TokenSource.NONE and (config.has_external_listener or not is_loopback(config, request.on_network)):
        token = TokenSource.GENERATED
    planned = replace(
        changed,
        token=token,
        node_selector=stored.node_selector if request.node_selector is None else request.node_selector,
        has_broker_count=stored.has_broker_count or request.has_broker_count,
    )
    check_records(state, [planned], start_level=THIS_RELEASE.min_level)
    return _next_version(stored, planned)


def is_loopback(config: BrokerConfig, on_network: bool) -> bool:
    """Returns whether the internal listener serves only its own machine. `on_network` is that of `StartSettings`."""
    return not on_network if config.listen_host is None else config.listen_host in LOOPBACK_HOSTS


# --- Handlers ---


def describe_cluster_config(state: ClusterState, _: DescribeClusterConfigRequest) -> ControllerResult:
    """Returns the stored settings."""
    return ControllerResult([], _response(state.settings))


def alter_cluster_config(state: ClusterState, request: AlterClusterConfigRequest) -> ControllerResult:
    """Changes settings atomically. The response waits until the connected replica actors have applied the change.

    Raises:
        ConfigError: A setting is unknown or invalid, or it contradicts another setting or an existing topic.
    """
    changes = BrokerConfig.parse_changes(request.configs)
    token = state.settings.token
    if TOKEN in changes:
        if changes.pop(TOKEN) is not None:
            raise ConfigError(
                "A token is never stored, so it cannot be set on a running cluster. Shut the cluster down, and start "
                "it with -c token=TOKEN."
            )
        token = TokenSource.NONE
    changed = _next_version(state.settings, replace(_change(state, changes), token=token))
    if request.validate_only:
        return ControllerResult([], _response(changed))
    return _store(state, changed, request.timeout_ms)


def start_running_cluster(state: ClusterState, request: StartSettings) -> ControllerResult:
    """Applies the settings of a `rayqueue.start` that has found the cluster running.

    Raises:
        ConfigError: The result is invalid, or it would delete records or remove a protection.
    """
    return _store(state, _next_version(state.settings, _change_by_start(state, request)))


def settings_records(state: ClusterState, settings: SettingsRecord) -> list[Record]:
    """Returns the records that store settings, or an empty list if the log already has this version or a newer one."""
    if settings.version <= state.settings.version:
        return []
    records = settings.stored_form(state.settings)
    if settings.values.get(MIN_INSYNC_REPLICAS) != state.settings.values.get(MIN_INSYNC_REPLICAS):
        defaults = settings.config().topic_defaults
        for topic in state.topics.values():
            minimum = int(effective_configs(topic.overrides, defaults, topic.smallest_factor)[MIN_INSYNC_REPLICAS])
            if minimum != state.min_insync_replicas(topic.topic_id):
                records += clear_elrs(topic.partitions, minimum)
    return records


def _store(state: ClusterState, settings: SettingsRecord, timeout_ms: int = 30_000) -> ControllerResult:
    records = settings_records(state, settings)
    actors = frozenset(state.replica_actors if records else ())
    return ControllerResult(records, _response(settings), actors.copy, timeout_ms=timeout_ms)


def _response(settings: SettingsRecord) -> ClusterConfigResponse:
    return ClusterConfigResponse(-1, settings.values, settings.token)


# --- Changes ---


def _next_version(stored: SettingsRecord, changed: SettingsRecord) -> SettingsRecord:
    return stored if stored.version and changed == stored else replace(changed, version=stored.version + 1)


def _change_by_start(state: ClusterState, request: StartSettings) -> SettingsRecord:
    stored = state.settings
    changes = dict(request.changes)
    if changes.get(BACKUP_URI) == state.restore.copied_from:  # A copy restarts with the arguments that created it.
        del changes[BACKUP_URI]
    changed = _change(state, changes)
    factors = {topic.smallest_factor for topic in state.topics.values() if MIN_INSYNC_REPLICAS not in topic.overrides}
    names = weakening_changes(state.config, changed.config(), factors) if stored.version else []
    if request.has_token is False and stored.token is not TokenSource.NONE:
        names.append(TOKEN)
    if state.backup.uri and BACKUP_URI not in changed.values:
        names.append(BACKUP_URI)
    elif state.backup.seal and changed.values[BACKUP_URI] != state.backup.uri:
        names.append(BACKUP_URI)  # The old location would keep its clean mark.
    if names:
        name = names[0]
        value = changed.values.get(names[0])
        command = advised("config unset", name) if value is None else advised("config set", f"{name}={value}")
        raise ConfigError(
            f"A start cannot change {', '.join(names)} of an existing cluster in this way, because the change can "
            "delete records or removes a protection. Nothing was changed. Start the cluster without the setting. If "
            f"you want the change, then run {command}."
        )
    return changed


def _change(state: ClusterState, changes: Mapping[str, str | None]) -> SettingsRecord:
    """Returns the stored settings with the changes applied, after checking them against the existing topics."""
    values = {name: value for name, value in sorted({**state.settings.values, **changes}.items()) if value is not None}
    changed = replace(state.settings, values=values)
    if values != state.settings.values:
        config = BrokerConfig.parse(values)
        if config.backup_uri == state.restore.copied_from:
            raise ConfigError(
                f"This cluster is a copy of the backup in {config.backup_uri}. Choose another backup.uri."
            )
        _check_cluster(config)
        _check_topics(state, config)
    return changed


def _check_cluster(config: BrokerConfig) -> None:
    normalize_overrides(config.topic_defaults, config.socket_request_max_bytes)
    if config.topic_defaults.get("partition.by"):
        raise ConfigError("partition.by cannot be set for the whole cluster. Set it on the topic.")
    factor = config.default_replication_factor or DEFAULT_REPLICAS_MAX
    check_min_insync(config.topic_defaults.get(MIN_INSYNC_REPLICAS), factor, "the cluster (default.replication.factor)")
    for name, port in (("port", config.port), ("external.port", config.external_port)):
        if port > PORT_MAX:
            raise ConfigError(
                f"{name} must be at most {PORT_MAX}, not {port}, because the other processes use the ports above it."
            )
    if config.port and config.external_port and abs(config.port - config.external_port) < LISTENER_PORT_DISTANCE:
        raise ConfigError(
            f"port ({config.port}) and external.port ({config.external_port}) must differ by at least "
            f"{LISTENER_PORT_DISTANCE}, because the other processes use the ports above them."
        )


def _check_topics(state: ClusterState, config: BrokerConfig) -> None:
    """Checks that every topic is still valid. Topics with equal settings are checked once."""
    minimum = config.topic_defaults.get(MIN_INSYNC_REPLICAS)
    has_new_minimum = minimum != state.topic_defaults.get(MIN_INSYNC_REPLICAS)
    kinds = {
        (frozenset(topic.overrides.items()), topic.smallest_factor, topic.name in INTERNAL_TOPICS): topic
        for topic in state.topics.values()
    }
    for topic in kinds.values():
        try:
            overrides = normalize_overrides(topic.overrides, request_limit(topic.name, config))
            check_effective_settings(overrides, config.topic_defaults)
            if has_new_minimum and MIN_INSYNC_REPLICAS not in overrides:
                check_min_insync(minimum, topic.smallest_factor, "the topic")
        except ConfigError as error:
            raise ConfigError(f"The change conflicts with topic {topic.name!r}: {error}") from None
