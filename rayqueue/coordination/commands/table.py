"""All commands, by the names of their actions."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from rayqueue.coordination.commands import partitions, processes, reassignment, topics
from rayqueue.coordination.commands.result import Result, Surroundings
from rayqueue.coordination.image import BROKER, COORDINATOR, GROUPS, MetadataImage
from rayqueue.coordination.state import ClusterState
from rayqueue.protocol import controller as of_partitions
from rayqueue.protocol import controller as of_processes
from rayqueue.protocol import controller as of_topics


@dataclass(frozen=True)
class Command:
    """Attributes:
    request: its message.
    handle: see the package.
    admit: raises if the request is to be refused for what the log said earlier, which the state does not tell.
    """

    request: type
    handle: Callable[[ClusterState, Any, Surroundings], Result]
    admit: Callable[[MetadataImage, Any], None] | None = None


COMMANDS = {
    "create_topics": Command(of_topics.CreateTopicsRequest, topics.create_topics),
    "create_groups_topic": Command(of_topics.CreateGroupsTopic, topics.create_groups_topic),
    "delete_topics": Command(of_topics.DeleteTopicsRequest, topics.delete_topics),
    "create_partitions": Command(of_topics.CreatePartitionsRequest, topics.create_partitions),
    "alter_config": Command(of_topics.AlterConfigRequest, topics.alter_config),
    "alter_partitions": Command(of_partitions.AlterPartitionsRequest, partitions.alter_partitions),
    "resign": Command(of_partitions.ResignRequest, partitions.resign),
    "elect_leaders": Command(of_partitions.ElectLeadersRequest, partitions.elect_leaders),
    "controlled_shutdown": Command(of_partitions.ControlledShutdownRequest, partitions.controlled_shutdown),
    "reassign_partitions": Command(of_partitions.ReassignPartitionsRequest, reassignment.reassign_partitions),
    "register_coordinator": Command(
        of_processes.RegisterCoordinator,
        processes.register_coordinator,
        admit=lambda image, request: processes.admit(image, (request.coordinator_id, COORDINATOR), request.incarnation),
    ),
    "register_broker": Command(
        of_processes.RegisterBroker,
        processes.register_broker,
        admit=lambda image, request: processes.admit(image, (request.broker_id, BROKER), request.incarnation),
    ),
    "register_replica_actor": Command(
        of_processes.RegisterReplicaActor,
        processes.register_replica_actor,
        admit=processes.admit_replica_actor,
    ),
    "register_group_actor": Command(
        of_processes.RegisterGroupActor,
        processes.register_group_actor,
        admit=lambda image, request: processes.admit(image, (request.broker_id, GROUPS), request.incarnation),
    ),
    "report_log_ends": Command(of_processes.ReportLogEnds, processes.report_log_ends),
    "allocate_producer_ids": Command(of_processes.AllocateProducerIds, processes.allocate_producer_ids),
}
BY_REQUEST = {command.request: command for command in COMMANDS.values()}
