"""A simulated cluster for a typed topic, whose processes learn of each schema change at different times.

The clients are the real producer and the real output of a stage. The leaders use the real validation, the real checks
of sequence numbers and of outdated batches, and a model of the notices. Each request, response and notice can be late.
The real controller decides whether a change is made and when it returns, also while a leader is cut from it.
"""

from __future__ import annotations

import os
import threading
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

import pyarrow as pa

from rayqueue.client.network.client import NetworkClient, NodeConnection
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Operation, TaskScheduler
from rayqueue.client.producer.core import ProducerCore, WouldBlock
from rayqueue.client.producer.futures import FutureContext, RecordFuture
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.batch_header import NO_PRODUCER, OPTIONAL_COLUMNS, BatchHeader
from rayqueue.common.format.schema.fields import SchemaField
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.format.schema.schema_changes import FieldChange
from rayqueue.common.network import framing
from rayqueue.common.protocol.api import HANDSHAKE, Empty, HandshakeResponse, Identity, encode
from rayqueue.common.protocol.controller import (
    INIT_PRODUCER_ID,
    METADATA,
    AlterSchemaRequest,
    InitProducerIdResponse,
    MetadataResponse,
    PartitionInfo,
    TopicInfo,
)
from rayqueue.common.protocol.groups import FIND_GROUP_COORDINATOR, GroupCoordinatorAddress
from rayqueue.common.protocol.replica import (
    NOTICE_CORRELATION_ID,
    PRODUCE,
    ProduceBatch,
    ProduceResponse,
    ProduceResult,
    SchemaNotice,
)
from rayqueue.common.protocol.transactions import (
    END_TRANSACTION,
    INIT_TRANSACTIONS,
    RENEW_TRANSACTION,
    ProducerIdAndEpoch,
)
from rayqueue.common.util.clock import wall_ms
from rayqueue.errors import BrokerNotAvailable, NotLeaderOrFollower, RayQueueError, UnknownSchemaVersion
from rayqueue.pipelines.stages.worker.output import OutputProducer
from rayqueue.producer import Producer
from rayqueue.server.controller.controller import Applied, SessionOpened
from rayqueue.server.quorum.arrow_schemas import ArrowSchemas
from rayqueue.server.replication.log_validator import LogValidator
from rayqueue.server.replication.producer_state import ProducerStateManager
from tests.client.typed_topics.simulation.model import Model
from tests.server.controller.unit.harness import OK, Harness, create, spec

TOPIC = "t"
TOPIC_ID = bytes(16)
BROKER = "broker"
LEADERS = ("a", "b")
PARTITIONS = 3
_TOPIC_CONFIG = TopicConfig.parse({})
_APIS = {
    api.key: api
    for api in (
        HANDSHAKE,
        METADATA,
        INIT_PRODUCER_ID,
        PRODUCE,
        FIND_GROUP_COORDINATOR,
        INIT_TRANSACTIONS,
        END_TRANSACTION,
        RENEW_TRANSACTION,
    )
}


@dataclass
class StoredRow:
    """A row in a log.

    Attributes:
        values: The numbers by field id, without nulls.
        leader_version: The latest version that the leader knew at the append.
        transaction: The producer id and the epoch of its transaction, or None.
    """

    id: int
    values: dict[int, float]
    leader_version: int
    transaction: tuple[int, int] | None


@dataclass
class Partition:
    leader: str
    leader_epoch: int = 0
    rows: list[StoredRow] = field(default_factory=list)
    producers: ProducerStateManager = field(default_factory=ProducerStateManager)


class Coordinator(Harness):
    """The real controller. To it, each of the `LEADERS` is a broker with the only replica of a partition.

    Attributes:
        cut_hosts: The leaders that cannot reach the coordinator, although their clients reach them.
    """

    def __init__(self, model: Model) -> None:
        super().__init__(schemas=ArrowSchemas())
        self.cut_hosts: set[str] = set()
        self._model = model
        self._reassigning_calls: dict[int, int] = {}  # The call of each version that gives a name another meaning.
        for broker_id in range(len(LEADERS)):
            self.broker(broker_id, pool=1)
        self.change(create(spec(TOPIC, len(LEADERS), 1, schema=model.definition.first_columns)))

    def change_schema(self) -> bool:
        """Requests a random change, and returns whether it was made. Its response can come later."""
        base_version = self._model.definition.version
        calls = []

        def is_accepted(changes: tuple[FieldChange, ...]) -> bool:
            request = AlterSchemaRequest(TOPIC, self.state.topics[TOPIC].topic_id, base_version, changes, 0)
            calls.append(self.send(request))
            return self.state.topics[TOPIC].schema.version > base_version

        self._model.change(is_accepted)
        is_made = self._model.definition.version > base_version
        if is_made and self._model.reassigns_names(base_version + 1):
            self._reassigning_calls[base_version + 1] = calls[0]
        return is_made

    def confirmed_versions(self) -> list[int]:
        """Returns the versions with a new meaning of a name whose change has succeeded."""
        responses = {version: self.responses.get(call) for version, call in self._reassigning_calls.items()}
        return [version for version, response in responses.items() if response and response.results[0].error == OK]

    def report_applied(self, host: str) -> None:
        self.step(Applied(self.incarnation(LEADERS.index(host)), len(self.log)))

    def cut(self, host: str, is_fenced_at_once: bool) -> None:
        self.cut_hosts.add(host)
        if is_fenced_at_once:
            self.fence(LEADERS.index(host))
        else:
            self.disconnect(self.incarnation(LEADERS.index(host)))

    def heal(self) -> None:
        for host in sorted(self.cut_hosts):
            self.step(SessionOpened(self.incarnation(LEADERS.index(host))))
        self.cut_hosts.clear()


class Cluster:
    """One broker, two hosts that lead the partitions, and the connections of all clients.

    Args:
        random: Decides every event.
        has_failovers: Whether connections break and leaders change, which needs idempotent producers.

    Attributes:
        schemas: The versions that each host has applied.
        outcomes: Whether each transaction that has ended was committed.
        counts: The number of events of each kind, which show that a run has reached them.
    """

    def __init__(self, random: Random, has_failovers: bool = True) -> None:
        self.now = 0.0
        self.model = Model(random)
        self.coordinator = Coordinator(self.model)
        self._has_failovers = has_failovers
        self.schemas = {host: SchemaHistory(self.model.definition) for host in (BROKER, *LEADERS)}
        self.partitions = [Partition(LEADERS[number % 2]) for number in range(PARTITIONS)]
        self.outcomes: dict[tuple[int, int], bool] = {}
        self.counts: Counter[str] = Counter()
        self.has_faults = True
        self.drivers: list[Driver] = []
        self.links: list[Link] = []
        self._random = random
        self._last_producer_id = 0
        self._validators = {host: LogValidator(self.schemas[host], BrokerConfig.parse({})) for host in LEADERS}

    @property
    def returned_version(self) -> int:
        """The oldest version whose meanings a new write may get.

        All hosts have applied it, or it has given a name another meaning and `alter_topic_schema` has returned.
        """
        applied = min(schemas.latest for schemas in self.schemas.values())
        broker_version = self.schemas[BROKER].latest  # The admin client also waits for the broker.
        return max([applied, *(one for one in self.coordinator.confirmed_versions() if one <= broker_version)])

    def change_schema(self) -> None:
        """Makes a random change, which each host that is not cut applies. No client runs in the meantime."""
        self._request_change()
        for host in self.schemas:
            self._apply_schema(host)

    def _request_change(self) -> None:
        if not self.coordinator.change_schema():
            self.counts["rejected changes"] += 1
        elif self.coordinator.cut_hosts:
            self.counts["changes during a cut"] += 1

    def step(self) -> None:
        """Delivers a message, lets time pass, advances a schema change, or causes a fault."""
        random = self._random
        self.links = [link for link in self.links if link.requests or not link.connection.closed]
        deliveries = [link.serve for link in self.links if link.requests]
        deliveries += [link.deliver for link in self.links if link.responses and not link.connection.closed]
        weights = {"message": 70 if deliveries else 0, "time": 20, "apply": 4, "heal": 2}
        if self.has_faults:
            weights |= {"change": 0.5, "cut": 0.7}
        if self.has_faults and self._has_failovers:
            weights |= {"disconnect": 0.5, "elect": 0.3}
        (event,) = random.choices(list(weights), list(weights.values()))
        if event == "message":
            random.choice(deliveries)()
        elif event == "time":
            elapsed_ms = random.choice([1, 10, 50])
            self.now += elapsed_ms / 1000
            self.coordinator.advance(10 * elapsed_ms)  # The coordinator's timeouts are long for so short a run.
        elif event == "apply":
            self._apply_schema(random.choice(list(self.schemas)))
        elif event == "change":
            self._request_change()
        elif event == "cut":
            self.coordinator.cut(random.choice(LEADERS), is_fenced_at_once=random.random() < 0.5)
        elif event == "heal":
            self.coordinator.heal()
        elif event == "disconnect" and self.links:
            random.choice(self.links).disconnect()
        elif event == "elect":
            partition = random.choice(self.partitions)
            partition.leader = random.choice(LEADERS)
            partition.leader_epoch += 1
        for driver in self.drivers:
            driver.process()

    def _apply_schema(self, host: str) -> None:
        if host in self.coordinator.cut_hosts:
            return
        self.schemas[host].update(self.model.definition)
        if host in LEADERS:
            self.coordinator.report_applied(host)
        for link in self.links:
            link.send_notice()

    def respond(self, link: Link, key: int, request: Any, messages: list[Any]) -> Any:
        if key == HANDSHAKE.key:
            versions = {api.key: (api.min_version, api.max_version) for api in _APIS.values()}
            return HandshakeResponse(Identity("replica", "cluster", 0, link.host), versions, 64)
        if key == METADATA.key:
            partitions = [
                PartitionInfo(number, 0, partition.leader_epoch, [0], [0], partition.leader, 1, "")
                for number, partition in enumerate(self.partitions)
            ]
            topic = TopicInfo(TOPIC, TOPIC_ID, self.schemas[BROKER].definition, {}, partitions)
            return MetadataResponse("cluster", 0, [], "", 0, 0, [topic])
        if key == PRODUCE.key:
            results = [self._append(link, *batch) for batch in zip(request.batches, messages, strict=True)]
            return ProduceResponse(results)
        if key == FIND_GROUP_COORDINATOR.key:
            return GroupCoordinatorAddress(broker_id=0, host=BROKER, port=1, incarnation="", leader_epoch=0, shard=0)
        if key == END_TRANSACTION.key:
            producer_id, epoch = request.producer.producer_id, request.producer.producer_epoch
            self.outcomes[producer_id, epoch] = request.is_commit
            return ProducerIdAndEpoch(producer_id, epoch + 1)
        if key == RENEW_TRANSACTION.key:
            return Empty()
        self._last_producer_id += 1
        kind = ProducerIdAndEpoch if key == INIT_TRANSACTIONS.key else InitProducerIdResponse
        return kind(self._last_producer_id, 0)

    def _append(self, link: Link, batch: ProduceBatch, message: bytes) -> ProduceResult:
        schemas = self.schemas[link.host]
        partition = self.partitions[batch.partition]
        if batch.schema_check and link.known_version is None:
            link.known_version = batch.schema_version
            link.send_notice()
        identity = batch.producer_id, batch.producer_epoch, batch.base_sequence
        try:
            if partition.leader != link.host:
                raise NotLeaderOrFollower("Another host leads the partition.")
            self._validators[link.host].validate(batch, message, _TOPIC_CONFIG, wall_ms())
            if (original := partition.producers.check(*identity, batch.record_count)) is not None:
                self.counts["duplicates"] += 1
                return ProduceResult(original.base_offset, -1)
            if self.is_outdated(schemas, batch):
                self.counts["outdated batches"] += 1
                raise UnknownSchemaVersion("The batch is outdated.")
        except RayQueueError as error:
            return ProduceResult(-1, -1, error.code, str(error))
        schema = schemas.version(batch.schema_version)
        rows = pa.ipc.read_record_batch(pa.py_buffer(message), schema.stored(batch.attributes & OPTIONAL_COLUMNS))
        transaction = identity[:2] if batch.transactional_id else None
        start = len(partition.rows)
        for row in rows.to_pylist():
            values = _by_field_id(row, schema.root)
            partition.rows.append(StoredRow(values.pop(1), values, schemas.latest, transaction))
        end = len(partition.rows)
        if batch.producer_id != NO_PRODUCER:
            partition.producers.append(BatchHeader(start, end - 1, end - start, 0, *identity, 0, 0, 0, 0), 0, end)
        return ProduceResult(start, -1)

    def is_outdated(self, schemas: SchemaHistory, batch: ProduceBatch) -> bool:
        return schemas.is_outdated(batch.schema_version, batch.schema_check)

    def committed_rows(self) -> list[StoredRow]:
        rows = [row for partition in self.partitions for row in partition.rows]
        return [row for row in rows if row.transaction is None or self.outcomes.get(row.transaction)]


def _by_field_id(row: dict[str, Any], struct: SchemaField) -> dict[int, Any]:
    values = {}
    for child in struct.children:
        if (value := row[child.name]) is not None:
            values |= _by_field_id(value, child) if child.children else {child.id: value}
    return values


class Link:
    """A connection in memory. Its requests can still arrive after the client has closed it.

    Attributes:
        known_version: The schema version that the producer knows of, or None if the connection gets no notices.
    """

    in_foreground = False
    written_bytes = 0
    unsent_bytes = 0

    def __init__(self, cluster: Cluster, driver: Driver, connection: NodeConnection) -> None:
        self.connection = connection
        self.host = connection.endpoint.host
        self.known_version: int | None = None
        self.requests: deque[bytes] = deque()
        self.responses: deque[bytes] = deque()
        self._cluster = cluster
        self._driver = driver
        cluster.links.append(self)

    def peer_uid(self) -> int:
        return os.geteuid()

    def delivered_bytes(self) -> int:
        return self.written_bytes

    def write(self, pieces: list[Any]) -> None:
        self.written_bytes += sum(map(len, pieces))
        self.requests.append(b"".join(pieces))

    def close(self) -> None:
        pass

    def serve(self) -> None:
        frame = memoryview(self.requests.popleft())
        key, _, correlation_id, name_length = framing.REQUEST_HEADER.unpack_from(frame, framing.SIZE.size)
        body, messages = framing.split_body(frame, framing.REQUEST_HEADER_END + max(0, name_length), True)
        self._respond(correlation_id, self._cluster.respond(self, key, _APIS[key].decode_request(body), messages))

    def send_notice(self) -> None:
        version = self._cluster.schemas[self.host].latest
        if self.known_version is not None and version > self.known_version:
            self.known_version = version
            self._respond(NOTICE_CORRELATION_ID, ProduceResponse([], notice=SchemaNotice(TOPIC_ID, version)))

    def _respond(self, correlation_id: int, response: Any) -> None:
        self.responses += framing.build_frame(framing.RESPONSE_HEADER.pack(correlation_id, 0), encode(response))

    def deliver(self) -> None:
        frame = self.responses.popleft()
        self.connection.receive_buffer[: len(frame)] = frame
        self._driver.process(partial(self.connection.bytes_received, len(frame)))

    def disconnect(self) -> None:
        self._driver.process(partial(self.connection.close, BrokerNotAvailable("The connection was reset.")))


class Driver:
    """Runs one client on the simulated cluster. While the client waits, all other clients and hosts continue."""

    forked = False
    started = False  # The clients have no callbacks.

    def __init__(self, cluster: Cluster, producer: Producer) -> None:
        self.scheduler = TaskScheduler(lambda: cluster.now)
        self.lock = threading.RLock()
        self._cluster = cluster
        network = NetworkClient(producer._config, self.scheduler, partial(Link, cluster, self), seed=0)
        core = ProducerCore(producer._config, ClusterMetadata(network), self.lock, FutureContext(self, lambda: None))
        producer._driver, producer._core, producer._topics = self, core, core.topics
        producer._future_type = RecordFuture
        cluster.drivers.append(self)

    def process(self, event: Callable[[], object] = lambda: None) -> None:
        self.scheduler.busy = True
        event()
        self.scheduler.run_due()
        self.scheduler.busy = False

    def submit(self, operation: Operation[Any]) -> None:
        self.scheduler.spawn(operation)

    def run(self, operation: Operation[Any]) -> Any:
        task = self.scheduler.start(operation)
        deadline = self._cluster.now + 1000
        while not task.done:
            assert self._cluster.now < deadline, "A client is stuck."
            self._cluster.step()
        return task.result()


class SimulatedProducer(Producer):
    def __init__(self, cluster: Cluster, **settings: Any) -> None:
        self._cluster = cluster
        super().__init__(bootstrap_servers=f"{BROKER}:1", **settings)

    def _open(self) -> None:
        Driver(self._cluster, self)

    def _call(self, call: Callable[..., Any], *arguments: Any, bounded: bool = True) -> Any:
        """Waits without the real clock, which would make the run depend on the machine."""
        while True:
            try:
                return call(*arguments)
            except WouldBlock as blocked:
                self._driver.run(blocked.wait(None))

    def flush(self, timeout: Any = None) -> int:
        if timeout == 0:
            self._driver.submit(self._core.flush(0))
            return len(self)
        return self._driver.run(self._core.flush(timeout))

    def __del__(self) -> None:
        """A run that has found a problem leaves its records behind."""


class SimulatedOutput(OutputProducer):
    _open, _call, flush, __del__ = (vars(SimulatedProducer)[name] for name in ("_open", "_call", "flush", "__del__"))

    def __init__(self, cluster: Cluster, spec: Any) -> None:
        self._cluster = cluster
        super().__init__(spec, {"bootstrap_servers": f"{BROKER}:1", "transactional_id": "stage"})
