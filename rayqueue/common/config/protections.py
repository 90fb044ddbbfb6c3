"""Finds the changes of settings that delete records or remove a protection.

The command line and the console ask for confirmation before the first kind. `rayqueue.start` rejects both kinds on an
existing cluster, because a job with old arguments could otherwise undo the change of an operator.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from rayqueue.common.config.broker import DEFAULT_REPLICAS_MAX, BrokerConfig
from rayqueue.common.config.listeners import TlsSettings
from rayqueue.common.config.topic import TopicConfig


def deleting_changes(before: TopicConfig, after: TopicConfig) -> list[str]:
    """Returns the names of the changed settings under which a topic loses records that it would have kept."""
    changes = {
        "cleanup.policy": after.deleted > before.deleted or after.compacted > before.compacted,
        "retention.ms": after.deleted and is_lower_limit(before.retention_ms, after.retention_ms),
        "retention.bytes": after.deleted and is_lower_limit(before.retention_bytes, after.retention_bytes),
        "retention.records": after.deleted and is_lower_limit(before.retention_records, after.retention_records),
        "retention.wait.for.stages": after.retention_wait_for_stages < before.retention_wait_for_stages,
        "remote.storage.enable": after.remote_storage_enable < before.remote_storage_enable,
        "delete.retention.ms": after.compacted and after.delete_retention_ms < before.delete_retention_ms,
        "min.compaction.lag.ms": after.compacted and after.min_compaction_lag_ms < before.min_compaction_lag_ms,
    }
    return [name for name, deletes in changes.items() if deletes]


def weakening_changes(before: BrokerConfig, after: BrokerConfig, factors: Iterable[int]) -> list[str]:
    """Returns the names of the changed cluster settings that can delete records or that remove a protection.

    Args:
        before: The current settings.
        after: The new settings.
        factors: The replication factors of the existing topics that inherit `min.insync.replicas`.
    """
    old = TopicConfig.parse(before.topic_defaults)
    new = TopicConfig.parse(after.topic_defaults)
    # A topic can have its own cleanup policy and still inherit the limits, so the limits count under every policy.
    both = {"cleanup.policy": "compact,delete"}
    limits = deleting_changes(*(TopicConfig.parse(one.topic_defaults | both) for one in (before, after)))
    changes = {
        "offsets.retention.minutes": is_lower_limit(before.offsets_retention_minutes, after.offsets_retention_minutes),
        "backup.retention.ms": bool(before.backup_uri) and after.backup_retention_ms < before.backup_retention_ms,
        "default.replication.factor": _default_factor(after) < _default_factor(before),
        "min.insync.replicas": any(
            _min_insync_replicas(after, factor) < _min_insync_replicas(before, factor)
            for factor in {_default_factor(after), *factors}
        ),
        "unclean.leader.election.enable": new.unclean_leader_election_enable > old.unclean_leader_election_enable,
        "flush.messages": new.flush_messages > old.flush_messages,
        "flush.ms": new.flush_ms > old.flush_ms,
        "security.protocol": before.security_protocol == "SSL" and after.security_protocol != "SSL",
        "external.security.protocol": after.has_external_listener
        and before.external_tls is not None
        and after.external_tls is None,
        "ssl.client.auth": _stops_requiring_certificates(before.internal_tls, after.internal_tls),
        "external.ssl.client.auth": after.has_external_listener
        and _stops_requiring_certificates(before.external_tls, after.external_tls),
        "console.read.only": after.console_read_only < before.console_read_only,
    }
    return sorted({*deleting_changes(old, new), *limits, *(name for name, weakens in changes.items() if weakens)})


def _stops_requiring_certificates(before: TlsSettings | None, after: TlsSettings | None) -> bool:
    if before is None or after is None:
        return False
    return before.client_auth == "required" and after.client_auth != "required"


def is_lower_limit(before: int, after: int) -> bool:
    """Compares two retention limits, of which -1 means no limit."""
    return (math.inf if after < 0 else after) < (math.inf if before < 0 else before)


def _default_factor(config: BrokerConfig) -> int:
    return config.default_replication_factor or DEFAULT_REPLICAS_MAX


def _min_insync_replicas(config: BrokerConfig, factor: int) -> int:
    """Returns the value that a topic with this replication factor inherits."""
    return int(config.topic_defaults.get("min.insync.replicas", max(1, factor - 1)))
