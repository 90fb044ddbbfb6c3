"""Which port each process of a cluster takes, and how the cluster's settings must fit together."""

from __future__ import annotations

from rayqueue.config.broker import DEFAULT_REPLICAS_MAX, BrokerConfig
from rayqueue.coordination.topic_rules import check_min_insync, checked_overrides
from rayqueue.errors import ConfigError

# Where `port` is set: broker i listens on port + i, its group coordinator on port + 500 + i, coordinator i on
# port + 1,000 + i, replica actors above them.
GROUPS_PORT_OFFSET = 500
COORDINATOR_PORT_OFFSET = 1_000
REPLICA_PORT_OFFSET = 1_016
PORT_MAX = 60_000
# Replica actors of a broker, where their number follows from the cores: it may differ from broker to broker.
DEFAULT_POOL_SIZE_MAX = 16


def check_cluster_config(config: BrokerConfig) -> None:
    """Raises ConfigError when settings contradict each other."""
    checked_overrides(config.topic_defaults, config.socket_request_max_bytes)
    if config.topic_defaults.get("partition.by"):
        raise ConfigError("partition.by cannot be set for the whole cluster. Set it on the topic.")
    insync = config.topic_defaults.get("min.insync.replicas")
    replicas = config.default_replication_factor or DEFAULT_REPLICAS_MAX
    check_min_insync(insync, replicas, "the cluster (default.replication.factor)")
    if config.port > PORT_MAX:
        raise ConfigError(
            f"port must be at most {PORT_MAX}, not {config.port}, because the other processes use the ports above it."
        )
