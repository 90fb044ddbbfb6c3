"""The controller's rules for the cluster's feature level. `protocol.features` describes the levels.

Three rules together ensure that every process can read every record:

* The controller appends no record that needs a level above the cluster's.
* It registers only processes that support the cluster's level.
* It raises the level only if every registered process supports the new one, whether or not the process is running.
  The exception is the start of a stopped cluster. Every process must register again after it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.group import GroupConfig
from rayqueue.common.metadata.records import (
    ClusterRecord,
    ConfigRecord,
    GroupConfigRecord,
    Record,
    SettingsRecord,
)
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.features import FIRST_LEVEL, Release
from rayqueue.errors import UnsupportedVersion
from rayqueue.server.controller.result import ControllerResult

# An error names at most this many processes.
MAX_NAMED = 5


@dataclass(frozen=True)
class RaiseFeatureLevel:
    """Raises the cluster's feature level to `level`. It has no effect if the cluster already has that level."""

    level: int


def raise_feature_level(state: ClusterState, request: RaiseFeatureLevel) -> ControllerResult:
    """Handles `RaiseFeatureLevel`.

    Raises:
        UnsupportedVersion: The level is below the cluster's, or a registered process does not support it.
    """
    if request.level == state.feature_level:
        return ControllerResult([], Empty())
    if request.level < state.feature_level:
        raise UnsupportedVersion(f"The cluster has feature level {state.feature_level}, and a level never falls.")
    check_support(_registered_releases(state), request.level)
    return ControllerResult([ClusterRecord(state.cluster_id, state.created_ms, request.level)], Empty())


def start_level_records(state: ClusterState, start_level: int) -> list[Record]:
    """Returns the record that raises a cluster to the level of its start, or an empty list if it has reached that."""
    if state.feature_level >= start_level:
        return []
    return [ClusterRecord(state.cluster_id, state.created_ms, start_level)]


def check_support(releases: Iterable[tuple[str, Release]], level: int) -> None:
    """Raises `UnsupportedVersion` unless the release of each named process supports a level."""
    lacking = [f"{name} (rayqueue {release.version})" for name, release in releases if not release.supports(level)]
    if lacking:
        others = f" and {len(lacking) - MAX_NAMED} more" if len(lacking) > MAX_NAMED else ""
        raise UnsupportedVersion(
            f"Cannot raise the feature level to {level}, because these processes do not support it: "
            f"{', '.join(lacking[:MAX_NAMED])}{others}. Run 'rayqueue upgrade' first. If a broker is down, start it "
            "with the new release or run 'rayqueue broker remove'."
        )


def _registered_releases(state: ClusterState) -> Iterator[tuple[str, Release]]:
    """Yields the name and the release of each process, except those of brokers that have left the cluster."""
    gone = {number for number in state.fenced_brokers & state.drains.keys() if not state.replica_counts[number]}
    for number, coordinator in sorted(state.coordinators.items()):
        yield f"coordinator {number}", coordinator.release
    for number in sorted(state.brokers.keys() - gone):
        yield f"broker {number}", state.brokers[number].release
        for slot in range(state.brokers[number].pool_size):
            if actor := state.replica_actors.get((number, slot)):
                yield f"broker {number} replica {slot}", actor.release
        if groups := state.group_actors.get(number):
            yield f"broker {number} groups", groups.release
    if state.console is not None and state.config.console_enable and state.console.broker_id not in gone:
        yield f"broker {state.console.broker_id} console", state.console.release


def check_records(state: ClusterState, records: Iterable[Record], start_level: int = FIRST_LEVEL) -> None:
    """Raises `UnsupportedVersion` if the type of a record, or a setting in it, needs a level above the cluster's.

    A start that has yet to raise the level passes it as `start_level`.
    """
    if not state.cluster_id:  # A new cluster gets the highest level of this release.
        return
    cluster_level = max(state.feature_level, start_level)
    for record in records:
        for description, level in _required_levels(record):
            if level > cluster_level:
                raise UnsupportedVersion(
                    f"{description} needs feature level {level}, but the cluster has level {cluster_level}. "
                    "Run 'rayqueue upgrade --finalize' first."
                )


def _required_levels(record: Record) -> Iterator[tuple[str, int]]:
    yield "The change", record.required_level
    if isinstance(record, ConfigRecord | SettingsRecord):
        for name in record.values if isinstance(record, SettingsRecord) else [record.name]:
            if declared := BrokerConfig.find_any(name):
                yield f"The setting {name}", declared.level
    elif isinstance(record, GroupConfigRecord):
        for name in record.overrides:
            yield f"The setting {name}", GroupConfig.lookup(name).level
