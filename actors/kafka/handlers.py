"""The Kafka APIs that each kind of process serves."""

from __future__ import annotations

from rayqueue.actors.actor import BrokerActor
from rayqueue.actors.cluster_service import ClusterService
from rayqueue.actors.kafka.admin_apis import AdminApis
from rayqueue.actors.kafka.fetch import FetchApi
from rayqueue.actors.kafka.group_apis import GroupApis
from rayqueue.actors.kafka.log_apis import LogApis
from rayqueue.actors.kafka.metadata_apis import MetadataApis
from rayqueue.actors.kafka.partitions import LocalPartitions
from rayqueue.actors.kafka.produce import ProduceApi
from rayqueue.actors.kafka.server import KafkaServer
from rayqueue.replication.replica_manager import ReplicaManager


def serve_kafka_clients(actor: BrokerActor, cluster: ClusterService, manager: ReplicaManager | None) -> None:
    """Makes an actor's listener accept Kafka clients.

    Args:
        actor: A replica actor, which is a Kafka node, or a broker, which is only a bootstrap address.
        cluster: The actor's access to the cluster.
        manager: The partitions of a replica actor, or None for a broker.
    """
    server = KafkaServer(actor)
    MetadataApis(server, cluster)
    AdminApis(server)
    GroupApis(server)
    if manager is not None:
        partitions = LocalPartitions(manager, actor.metadata)
        ProduceApi(server, partitions)
        FetchApi(server, partitions)
        LogApis(server, partitions)
