"""Describes a cluster as its active coordinator sees it."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

from rayqueue.common.metadata.responses import describe_cluster
from rayqueue.common.network.addresses import format_addresses
from rayqueue.common.protocol import controller as rpc
from rayqueue.common.protocol.health import ControllerReport
from rayqueue.server.cluster.health_poller import broker_process
from rayqueue.server.cluster.options import (
    ClusterOverview,
    CoordinatorOptions,
    PlacementReport,
    broker_name,
    console_url,
    coordinator_name,
    group_coordinator_name,
    replica_name,
)
from rayqueue.server.controller.backup import describe_missing_replicas
from rayqueue.server.controller.controller import (
    Controller,
)
from rayqueue.server.controller.planner import UNRESPONSIVE_MS
from rayqueue.server.quorum.active_backups import ActiveBackups
from rayqueue.server.quorum.votes import leaving_votes, stacked_votes
from rayqueue.server.raft.raft import QuorumStatus


class ControllerView(NamedTuple):
    """The state of the active coordinator at one moment. `placement` is None if the caller starts the actors."""

    controller: Controller
    quorum: QuorumStatus
    placement: PlacementReport | None
    backups: ActiveBackups | None
    options: CoordinatorOptions

    def report(self) -> ControllerReport:
        """Returns the facts and the problems that only the controller knows."""
        controller, quorum = self.controller, self.quorum
        state = controller.state
        placement = self.placement or PlacementReport()
        # The metadata does not contain a process that has never registered, so only the placer knows of it.
        unregistered = [
            f"{role} {number} on node {placed[number]} has not registered yet."
            for role, placed, registered in (
                ("Broker", placement.brokers, state.brokers),
                ("Coordinator", placement.coordinators, state.coordinators),
            )
            for number in sorted(placed.keys() - registered.keys())
        ]
        voters = sorted(voter.coordinator_id for voter in quorum.membership.voters)
        problems = placement.problems + unregistered + quorum.unresponsive_voters(UNRESPONSIVE_MS)
        problems += describe_missing_replicas(state)
        obstacles = [f"{actor} {reason}" for actor, reason in self._missing_actors().items()]
        obstacles += [description for _, description, _ in quorum.lagging_voters(UNRESPONSIVE_MS)]
        obstacles += leaving_votes(voters, placement)
        for stacked in stacked_votes(state, voters, placement):
            obstacles.append(stacked)
            problems.append(f"{stacked}. A vote moves there automatically once that node's broker is in service.")
        for number, node in sorted(placement.moving.items()):
            obstacles.append(f"broker {number} is about to move to node {node}")
            problems.append(
                f"Broker {number} shares its node or is on an ineligible one, although node {node} is free. It moves "
                "there automatically once all replicas are in sync."
            )
        if self.backups is not None:
            problems += self.backups.location_problems() + self.backups.manager.history_problems()
        fenced = state.fenced_brokers - state.drains.keys()
        if placement.is_complete:  # The cluster does not wait for an empty broker whose node has left.
            fenced &= placement.brokers.keys()
        return ControllerReport(
            epoch=controller.epoch,
            metadata_index=controller.end,
            sessions=set(state.sessions),
            problems=problems,
            voters=voters,
            feature_level=state.feature_level,
            obstacles=tuple(obstacles),
            backup=None if self.backups is None else self.backups.manager.report(),
            fenced_brokers=tuple(broker_process(state.brokers[number]) for number in sorted(fenced)),
        )

    def overview(self, owner_uid: int | None) -> ClusterOverview:
        """Returns the state of the whole cluster, for a caller that has found the coordinator through Ray."""
        controller, quorum = self.controller, self.quorum
        state = controller.state
        brokers = state.brokers_in_use()
        replica_actors = [actor for _, actor in sorted(state.replica_actors.items())]
        incarnations = [broker.incarnation for broker in brokers] + [actor.incarnation for actor in replica_actors]
        everything = rpc.MetadataRequest(None)
        config = self.options.config
        console_broker = state.console_broker() if config.console_enable else None
        console = state.console if state.console and state.console.broker_id == console_broker else None
        return ClusterOverview(
            bootstrap_servers=format_addresses([(broker.host, broker.port) for broker in brokers]),
            options=dataclasses.replace(self.options, member_token="", owner_uid=owner_uid),
            metadata=describe_cluster(state, everything, controller.end, controller.address, controller.epoch),
            brokers=brokers,
            replica_actors=replica_actors,
            coordinators=[one for number, one in sorted(state.coordinators.items()) if number not in state.retiring],
            quorum=quorum,
            sessions=set(filter(controller.has_session, incarnations)),
            missing=self._missing_actors(),
            placement=self.placement or PlacementReport(),
            controller=self.report(),
            console_broker=console_broker,
            console_url=console_url(config, console.host, console.port) if console else None,
        )

    def _missing_actors(self) -> dict[str, str]:
        controller, quorum = self.controller, self.quorum
        name = self.options.name
        state = controller.state
        running = {number for number, broker in state.brokers.items() if controller.has_session(broker.incarnation)}
        missing: dict[str, str] = {}
        if (placement := self.placement) is not None:
            voters = {voter.coordinator_id for voter in quorum.membership.voters}
            if not placement.is_complete:
                missing[coordinator_name(name, self.options.coordinator_id)] = "is inspecting the nodes"
            for number in sorted(placement.brokers.keys() - running):
                missing[broker_name(name, number)] = f"on node {placement.brokers[number]} has not registered"
            for number in sorted(placement.coordinators.keys() - voters):
                missing[coordinator_name(name, number)] = f"on node {placement.coordinators[number]} is not a voter yet"
        for broker_id in sorted(running):
            for slot in range(state.brokers[broker_id].pool_size):
                actor = state.replica_actors.get((broker_id, slot))
                if actor is None or not controller.has_session(actor.incarnation):
                    missing[replica_name(name, broker_id, slot)] = "has not registered"
                elif not controller.is_ready(actor):
                    missing[replica_name(name, broker_id, slot)] = "is opening its partitions"
            group_actor = state.group_actors.get(broker_id)
            if group_actor is None or not controller.has_session(group_actor.incarnation):
                missing[group_coordinator_name(name, broker_id)] = "has not registered"
        return missing
