"""The Kafka APIs that both brokers and replica actors serve.

A replica actor adds the APIs that need its logs. They are not registered here, so that a broker does not load Arrow.
"""

from __future__ import annotations

from rayqueue.common.config.names import TRANSACTION_STATE_TOPIC
from rayqueue.server.cluster.cluster_service import ClusterService
from rayqueue.server.cluster.peers import PeerConnections
from rayqueue.server.kafka.admin_apis import AdminApis
from rayqueue.server.kafka.group_apis import GroupApis, LocalGroupCoordinator
from rayqueue.server.kafka.local_coordinator import LocalCoordinator
from rayqueue.server.kafka.metadata_apis import MetadataApis
from rayqueue.server.kafka.security_apis import SecurityApis
from rayqueue.server.kafka.server import KafkaServer
from rayqueue.server.kafka.share_group_apis import ShareGroupApis
from rayqueue.server.kafka.transaction_apis import TransactionApis


def serve_kafka_clients(server: KafkaServer, cluster: ClusterService) -> None:
    """Registers the handlers with the Kafka server of a broker or a replica actor."""
    actor = server.actor
    MetadataApis(server, cluster)
    AdminApis(server)
    SecurityApis(server)
    peers = PeerConnections(actor)
    coordinator = LocalGroupCoordinator(actor, peers)
    GroupApis(server, coordinator)
    ShareGroupApis(server, coordinator, peers)
    TransactionApis(server, cluster, LocalCoordinator(actor, peers, TRANSACTION_STATE_TOPIC))
