"""Test drivers for the controller. They keep the log in memory and check the invariants after every event."""

from __future__ import annotations

from collections import Counter
from itertools import count
from typing import Any

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.format.schema.schema_changes import RenameField, SchemaDefinition
from rayqueue.common.metadata.records import PartitionRecord, SettingsRecord, decode_record, encode_record
from rayqueue.common.metadata.state import ClusterState, MetadataImage
from rayqueue.common.protocol.controller import (
    AlterPartition,
    AlterPartitionsRequest,
    CreateTopicsRequest,
    LogEnd,
    Reassignment,
    ReassignPartitionsRequest,
    RegisterBroker,
    RegisterReplicaActor,
    ReportLogEnds,
    Resignation,
    ResignReason,
    ResignRequest,
    TopicSpec,
    TopicsResponse,
)
from rayqueue.errors import SchemaMismatch
from rayqueue.server.controller.brokers import SessionTimeouts
from rayqueue.server.controller.controller import (
    Append,
    Applied,
    Call,
    Committed,
    Controller,
    Effect,
    Event,
    FormatCluster,
    Publish,
    Reply,
    SessionClosed,
    SessionOpened,
    Tick,
)
from rayqueue.server.controller.topics import ControllerContext

OK = 0
TIMEOUTS = SessionTimeouts()


class FakeSchemas:
    """Treats a schema as comma-separated column names. A name that ends with `!` cannot be hashed."""

    def first_columns(self, user_schema: bytes, is_restored: bool = False) -> bytes:
        if user_schema == b"bad":
            raise SchemaMismatch("The schema is invalid.")
        return user_schema

    def columns(self, schema: SchemaDefinition) -> dict[str, bool]:
        return {name.rstrip("!"): not name.endswith("!") for name in schema.first_columns.decode().split(",")}

    def evolve(self, schema: SchemaDefinition, changes: Any, max_record_bytes: float) -> dict[str, str]:
        return {name: name for name in self.columns(schema)}

    def reassigns_names(self, schema: SchemaDefinition) -> bool:
        """Takes every rename for an exchange of two names."""
        return any(isinstance(change, RenameField) for change in schema.updates[-1].changes)


def dump(state: ClusterState) -> dict[str, Any]:
    """Returns the part of the state that comes from the log, in a form that can be compared."""
    derived = ("sessions", "descriptions", "revocations", "quota_changes", "on_progress", "_placement")
    replayed = {name: value for name, value in vars(state).items() if name not in derived}
    replayed["authorizer"] = list(state.authorizer.acls)
    registry = state.registry
    replayed["registry"] = registry.schemas, registry.subjects, registry.settings, registry.next_id, registry.size
    replayed["replica_counts"] = set((+state.replica_counts).items())
    return {name: repr(sorted(value) if isinstance(value, set) else value) for name, value in replayed.items()}


def spec(
    name: str,
    partitions: int = 1,
    replication_factor: int = -1,
    configs: dict[str, str] | None = None,
    schema: bytes = b"",
    key_column: str = "",
) -> TopicSpec:
    return TopicSpec(name, partitions, replication_factor, configs or {}, schema, key_column)


def create(*specs: TopicSpec, timeout_ms: int = 30_000) -> CreateTopicsRequest:
    return CreateTopicsRequest(list(specs), timeout_ms)


def stored_settings(config: dict[str, Any] | None = None) -> SettingsRecord:
    """Returns the settings of a new cluster, without checking that they fit together."""
    changes = BrokerConfig.parse_changes(config)
    return SettingsRecord(1, {name: value for name, value in changes.items() if value is not None and name != "token"})


class Harness:
    """A controller with its log and its responses. Records are committed immediately unless `hold` is set."""

    def __init__(
        self,
        config: dict[str, Any] | None = None,
        formatted: bool = True,
        timeouts: SessionTimeouts = TIMEOUTS,
        schemas: Any = None,
    ) -> None:
        self._schemas = schemas or FakeSchemas()
        self.settings = stored_settings(config)
        self.now_ms = 1_000
        self.log: list[bytes] = []
        self.published = 0
        self.responses: dict[int, Any] = {}
        self.pending: set[int] = set()
        self.hold = False
        self.epoch = 0
        self._timeouts = timeouts
        self._calls = count(1)
        self._ids = count(1)
        self._restarts: Counter[int] = Counter()
        self.fail_over()
        if formatted:
            self.call(FormatCluster("c1"))

    def fail_over(self, idle_ms: dict[str, int] | None = None) -> None:
        """Starts a new controller on the same log. All sessions and pending calls are lost."""
        self.epoch += 1
        self.pending.clear()
        context = ControllerContext(
            self.settings, self._schemas, lambda: next(self._ids).to_bytes(16, "big"), lambda _: self._timeouts
        )
        image = MetadataImage()
        for data in self.log:
            image.replay(decode_record(data))
        self.controller = Controller(context, image, self.epoch, ("127.0.0.1", 9000), self.now_ms, idle_ms)
        self.published = len(self.log)
        self.controller.validate()

    @property
    def state(self) -> ClusterState:
        return self.controller.state

    def step(self, event: Event) -> list[Effect]:
        effects = self.controller.step(event, self.now_ms, 1_700_000_000_000 + self.now_ms)
        self.controller.validate()
        for effect in effects:
            if isinstance(effect, Append):
                self.log += [encode_record(record) for record in effect.records]
            elif isinstance(effect, Publish):
                assert self.published < effect.end <= len(self.log)
                self.published = effect.end
            elif isinstance(effect, Reply):
                self.pending.remove(effect.call)
                self.responses[effect.call] = effect.response
        assert self.controller.end == len(self.log), "A record was replayed but not appended."
        if not self.hold and self.controller.committed < len(self.log):
            effects += self.commit()
        return effects

    def commit(self) -> list[Effect]:
        return self.step(Committed(len(self.log)))

    def send(self, request: Any) -> int:
        """Sends a request and returns its call number."""
        call = next(self._calls)
        self.pending.add(call)
        self.step(Call(call, request))
        return call

    def call(self, request: Any) -> Any:
        """Sends a request that must complete immediately. Returns its response or raises its error."""
        response = self.responses[self.send(request)]
        if isinstance(response, Exception):
            raise response
        return response

    def change(self, request: Any) -> TopicsResponse:
        """Sends a topic request, and lets all connected replica actors apply it."""
        call = self.send(request)
        self.apply_all()
        response = self.responses[call]
        assert isinstance(response, TopicsResponse)
        return response

    def create(self, name: str, partitions: int = 1, **configs: str) -> TopicsResponse:
        return self.change(create(spec(name, partitions, configs=configs)))

    def advance(self, ms: int) -> None:
        """Advances the time, with a tick at each deadline."""
        end = self.now_ms + ms
        while (deadline := self.controller.next_deadline_ms()) is not None and deadline <= end:
            self.now_ms = max(self.now_ms, deadline)
            self.step(Tick())
        self.now_ms = end

    def broker(self, broker_id: int, node: str = "", pool: int = 2, generation: int = 0, actors: bool = True) -> None:
        """Registers a broker and its replica actors, and opens their sessions."""
        incarnation, node_id = f"b{broker_id}.{generation}", node or f"n{broker_id}"
        self.call(
            RegisterBroker(broker_id, f"dir{broker_id}", incarnation, "127.0.0.1", 9100 + broker_id, node_id, pool)
        )
        self.step(SessionOpened(incarnation))
        for slot in range(pool if actors else 0):
            self.actor(broker_id, slot, generation)

    def registration(self, broker_id: int, slot: int, incarnation: str) -> RegisterReplicaActor:
        """Returns the registration for a clean start on the directory of the registered process."""
        port, pool_size = 9200 + 100 * broker_id + slot, self.state.brokers[broker_id].pool_size
        previous = self.state.incarnation_of((broker_id, slot))
        return RegisterReplicaActor(broker_id, slot, incarnation, "127.0.0.1", port, pool_size, False, previous)

    def actor(self, broker_id: int, slot: int, generation: int = 0, **changes: Any) -> None:
        """Registers a replica actor and opens its session. `changes` overrides fields of the request."""
        request = self.registration(broker_id, slot, f"a{broker_id}/{slot}.{generation}")
        for name, value in changes.items():
            setattr(request, name, value)
        self.call(request)
        self.step(SessionOpened(request.incarnation))

    def apply_all(self) -> None:
        """Makes every connected replica actor report that it has applied the whole log."""
        for actor in list(self.state.replica_actors.values()):
            if self.controller.has_session(actor.incarnation):
                self.step(Applied(actor.incarnation, len(self.log)))

    def disconnect(self, incarnation: str) -> None:
        self.step(SessionClosed(incarnation))

    # The following methods act on slot 0 of a broker.

    def incarnation(self, broker_id: int) -> str:
        return self.state.replica_actors[broker_id, 0].incarnation

    def fence(self, broker_id: int) -> None:
        self.disconnect(self.incarnation(broker_id))
        self.advance(self._timeouts.reconnect_ms)

    def restart_actor(self, broker_id: int, **changes: Any) -> None:
        self._restarts[broker_id] += 1
        self.actor(broker_id, 0, self._restarts[broker_id], **changes)


class Cluster(Harness):
    """Brokers with one replica actor each, and the topic `t`.

    Every partition is on brokers 0 to `replicas - 1`, and broker 0 is the leader of partition 0. The methods act on
    partition 0 by default.
    """

    def __init__(self, replicas: int = 3, partitions: int = 1, brokers: int = 3, **configs: str) -> None:
        super().__init__()
        for broker_id in range(replicas):
            self.broker(broker_id, pool=1)
        assert self.change(create(spec("t", partitions, replicas, configs))).results[0].error == OK
        for broker_id in range(replicas, brokers):
            self.broker(broker_id, pool=1)
        assert self.partition.replicas == self.partition.isr == list(range(replicas)) and self.partition.leader == 0

    def partition_at(self, number: int) -> PartitionRecord:
        return self.state.topics["t"].partitions[number]

    @property
    def partition(self) -> PartitionRecord:
        return self.partition_at(0)

    @property
    def leadership(self) -> tuple[int, list[int], list[int], int]:
        """The leader, the ISR, the ELR and the leader epoch."""
        p = self.partition
        return p.leader, p.isr, p.elr, p.leader_epoch

    @property
    def assignment(self) -> tuple[list[int], list[int], list[int]]:
        """The replicas, the replicas being added, and the ISR."""
        return self.partition.replicas, self.partition.adding, self.partition.isr

    @property
    def unclean(self) -> list[int]:
        return [replica.broker_id for replica in self.partition.unclean]

    @property
    def min_isr(self) -> int:
        return self.state.min_insync_replicas(self.partition.topic_id)

    def alter_isr(self, isr: list[int], by: int | None = None, number: int = 0, **changes: Any) -> int:
        """Proposes an ISR, by default as the leader, and returns the error code."""
        p = self.partition_at(number)
        by = p.leader if by is None else by
        members = changes.pop("members", [(broker_id, self.incarnation(broker_id)) for broker_id in isr])
        proposal = AlterPartition(p.topic_id, number, p.leader_epoch, p.partition_epoch, members)
        for name, value in changes.items():
            setattr(proposal, name, value)
        (error,) = self.call(AlterPartitionsRequest(by, 0, self.incarnation(by), [proposal])).errors
        return int(error)

    def reassign(self, replicas: list[int] | None, number: int = 0, throttle: int = -1) -> int:
        """Requests a reassignment and returns the error code."""
        change = Reassignment(self.partition.topic_id, number, replicas)
        (result,) = self.call(ReassignPartitionsRequest([change], throttle)).results
        return int(result.error)

    def resignation(self, broker_id: int, reason: ResignReason, partition_epoch: int = -1) -> ResignRequest:
        p = self.partition
        resignation = Resignation(p.topic_id, 0, p.leader_epoch, reason, partition_epoch)
        return ResignRequest(broker_id, 0, self.incarnation(broker_id), [resignation])

    def resign(self, broker_id: int, reason: ResignReason) -> None:
        self.call(self.resignation(broker_id, reason))

    def report_damage(self, broker_id: int, offset: int = 7) -> None:
        request = self.resignation(broker_id, ResignReason.DAMAGED)
        request.partitions[0].damaged_offset = offset
        self.call(request)

    def report(self, broker_id: int, last_epoch: int, log_end: int, **changes: Any) -> None:
        """Reports a log end."""
        p = self.partition
        log = LogEnd(p.topic_id, 0, p.leader_epoch, last_epoch, log_end)
        for name, value in changes.items():
            setattr(log, name, value)
        self.call(ReportLogEnds(broker_id, 0, self.incarnation(broker_id), [log]))

    def lose_power(self) -> None:
        """Restarts the controller, and then all replicas uncleanly."""
        self.fail_over()
        for broker_id in self.partition.replicas:
            self.restart_actor(broker_id, unclean=True)
