"""What the coordinator tells, through Ray, of the cluster as a whole."""

from __future__ import annotations

from typing import Protocol

from rayqueue.actors.names import broker_name, coordinator_name, group_coordinator_name, replica_name
from rayqueue.actors.options import ClusterOverview, CoordinatorOptions
from rayqueue.coordination.controller import Controller
from rayqueue.coordination.metadata import brokers_in_use, describe_cluster
from rayqueue.net.addresses import format_addresses
from rayqueue.protocol.controller import MetadataRequest
from rayqueue.raft.raft import QuorumStatus


class BrokerPlacer(Protocol):
    """Starts brokers where they are wanted, in threads of its own."""

    problems: dict[str, str]

    def start(self) -> None:
        """The coordinator serves: begin."""
        ...

    def stop(self) -> None:
        """Start nothing more."""
        ...

    def want(self, brokers: int | None) -> None:
        """At least so many brokers are wanted; None: one on every node."""
        ...

    def missing_coordinators(self, voters: set[int]) -> dict[int, str]:
        """Coordinators that should vote and do not, by id."""
        ...

    def missing(self, running: set[int]) -> dict[int, str]:
        """Brokers that are wanted and do not run, by id; -1: it has not looked yet."""
        ...


def describe(
    machine: Controller,
    quorum: QuorumStatus,
    options: CoordinatorOptions,
    token: str | None,
    placer: BrokerPlacer | None,
) -> ClusterOverview:
    """The cluster as the coordinator's machine and placer see it; called between two events."""
    state = machine.state
    brokers = brokers_in_use(state)
    actors = [actor for _, actor in sorted(state.replica_actors.items())]
    request = MetadataRequest(None)
    incarnations = [broker.incarnation for broker in brokers] + [actor.incarnation for actor in actors]
    return ClusterOverview(
        bootstrap_servers=format_addresses([(broker.host, broker.port) for broker in brokers]),
        token=token,
        options=options,
        metadata=describe_cluster(state, request, machine.end, machine.address, machine.epoch),
        brokers=brokers,
        replica_actors=actors,
        watching=[incarnation for incarnation in incarnations if machine.has_session(incarnation)],
        missing=_missing(machine, quorum, options.name, placer),
        problems=sorted(placer.problems.values()) if placer else [],
        coordinators=[record for _, record in sorted(state.coordinators.items())],
        quorum=quorum,
    )


def _missing(machine: Controller, quorum: QuorumStatus, name: str, placer: BrokerPlacer | None) -> dict[str, str]:
    """Actors that are wanted and do not serve yet, with the reason."""
    state = machine.state
    running = {broker.broker_id for broker in state.brokers.values() if machine.has_session(broker.incarnation)}
    missing: dict[str, str] = {}
    if placer is not None:
        voters = {voter.coordinator_id for voter in quorum.membership.voters}
        missing |= {broker_name(name, one): why for one, why in placer.missing(running).items()}
        missing |= {coordinator_name(name, one): why for one, why in placer.missing_coordinators(voters).items()}
    for broker_id in sorted(running):
        for slot in range(state.brokers[broker_id].pool_size):
            actor = state.replica_actors.get((broker_id, slot))
            if actor is None or not machine.has_session(actor.incarnation):
                missing[replica_name(name, broker_id, slot)] = "has not registered"
            elif not machine.is_ready(actor):
                missing[replica_name(name, broker_id, slot)] = "is opening its partitions"
    for broker_id in sorted(running & state.group_brokers()):
        serves = state.group_actors.get(broker_id)
        if serves is None or not machine.has_session(serves.incarnation):
            missing[group_coordinator_name(name, broker_id)] = "has not registered"
    return missing
