"""A simulated cluster whose faults a test chooses one by one."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from rayqueue.common.format.batch_header import NO_PRODUCER
from rayqueue.common.protocol import replica as rpc
from rayqueue.common.protocol.controller import (
    ElectLeadersRequest,
    Reassignment,
    ReassignPartitionsRequest,
)
from rayqueue.errors import (
    RayQueueError,
)
from tests.server.replication.simulation.broker import Broker, log_directory
from tests.server.replication.simulation.checker import KeyValue
from tests.server.replication.simulation.clients import Batch
from tests.server.replication.simulation.coordinator import TOPIC_ID
from tests.server.replication.simulation.file_system import File
from tests.server.replication.simulation.world import World
from tests.simulation.framework import between

LOG = log_directory(0)
COMPACTED = {"cleanup.policy": "compact", "delete.retention.ms": 100, "segment.ms": 100, "min.cleanable.dirty.ratio": 0}


class Cluster(World):
    """A world with one partition, and methods that run until their step is complete."""

    def __init__(self, settings: dict[str, object], brokers: int, seed: int, scrubs: bool = False) -> None:
        super().__init__(Random(seed), settings, 1, brokers, scrubs=scrubs)
        self.producer = self.new_producer(0, producer_id=7)
        self.unreplicated_producer = self.new_producer(0, NO_PRODUCER)
        self._values = 0

    @property
    def record(self):
        return self.coordinator.partitions[0]

    @property
    def roles(self) -> list[Broker]:
        """The leader, followed by the other replicas."""
        return [self.brokers[one] for one in sorted(self.record.replicas, key=lambda one: one != self.record.leader)]

    def wait(self, condition: Callable[[], object]) -> None:
        assert self.run_until(condition), self.record

    def wait_for_leader(self, broker: Broker) -> None:
        self.wait(lambda: self.record.leader == broker.broker_id and self._is_led_by(broker))

    def _is_led_by(self, broker: Broker) -> bool:
        return bool(broker.leaderships) and broker.process.partitions[0].leader_epoch == self.record.leader_epoch

    def records(self, count: int) -> list[KeyValue]:
        self._values += count
        return [(b"key", b"%d" % value) for value in range(self._values - count, self._values)]

    def send(self, batch: Batch) -> int | RayQueueError:
        """Sends a batch once with `acks=all`, on a new connection."""
        self.producer.disconnect()
        return self.complete(self.producer.send([batch]))[0]

    def produce(self, records: list[KeyValue]) -> Batch:
        """Sends a batch until it is acknowledged."""
        batch = self.producer.build(records)
        for _ in range(50):
            if isinstance(self.send(batch), int):
                return batch
            self.run_for(0.1)
        raise AssertionError(f"The batch was not acknowledged: {self.record}")

    def append_to_leader_only(self, count: int) -> None:
        """Appends a batch that no follower receives, and kills the leader."""
        leader, *followers = self.roles
        producer = self.unreplicated_producer
        heal = self.network.cut(between([leader.broker_id], [one.broker_id for one in followers]))
        producer.disconnect()
        assert isinstance(self.complete(producer.send([producer.build(self.records(count))]))[0], int)
        leader.kill()
        self.run_for(1.5)  # The batch must not be retransmitted.
        heal()

    def delete_records(self, offset: int) -> None:
        self.checker.histories[0].deletable = offset
        request = rpc.DeleteRecordsRequest([rpc.DeleteRecordsQuery(TOPIC_ID, 0, offset)])
        assert self.complete(self.new_client(0).call(rpc.DELETE_RECORDS, request)).results[0].offset == offset

    def reassign(self, replicas: list[int] | None) -> None:
        self.coordinator.call(ReassignPartitionsRequest([Reassignment(TOPIC_ID, 0, replicas)]))

    def elect(self, broker: Broker) -> None:
        """Moves the leadership to a member of the ISR."""
        self.reassign(sorted(self.record.replicas, key=lambda one: one != broker.broker_id))
        self.coordinator.call(ElectLeadersRequest(None))
        self.wait_for_leader(broker)

    def stop_all(self, cleanly: bool) -> None:
        for broker in self.brokers.values():
            if cleanly and broker.alive:
                broker.process.loop.spawn(broker.process.stop())
            else:
                broker.kill()
        self.wait(lambda: not any(broker.alive for broker in self.brokers.values()))

    def start_in_order(self, brokers: list[Broker]) -> None:
        """Starts each broker after the previous one has had time to become the leader."""
        for broker in brokers:
            broker.start()
            self.run_for(2.0)

    def corrupt(self, broker: Broker, value: bytes) -> None:
        """Flips a bit in a record's value."""
        files = [node for path, node in broker.files.walk(LOG) if isinstance(node, File) and value in node.data]
        files[0].data[files[0].data.index(value)] ^= 1
        files[0].durable = bytes(files[0].data[: len(files[0].durable)])
        broker.replicas[0].damaged = True


def log_of(broker: Broker):
    return broker.process.partitions[0].log


def delete_key_and_compact(cluster: Cluster) -> None:
    """Deletes a key, and waits until the leader has removed the tombstone."""
    cluster.produce([(b"deleted", None)])
    cluster.produce(cluster.records(1))
    cluster.wait(lambda: log_of(cluster.roles[0]).tombstone_horizon)
