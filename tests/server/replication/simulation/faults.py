"""The faults of the partition simulation.

Faults that can destroy acknowledged records stay within the guarantees. They hit one replica at a time, and only while
the controller knows of another complete replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from rayqueue.common.format.log.checkpoint import read_checkpoint
from rayqueue.common.protocol.controller import (
    AlterConfigRequest,
    ElectLeadersRequest,
    Reassignment,
    ReassignPartitionsRequest,
)
from rayqueue.common.protocol.replica import DELETE_RECORDS, DeleteRecordsQuery, DeleteRecordsRequest
from rayqueue.errors import RayQueueError
from tests.server.replication.simulation.broker import FILE_LOSSES, MAX_STARTUP_US, TOPIC, Broker, log_directory
from tests.server.replication.simulation.coordinator import COORDINATOR, TOPIC_ID
from tests.server.replication.simulation.file_system import DISK_BYTES, File
from tests.server.replication.simulation.tiered_topic import MAX_DELAY_S
from tests.server.replication.simulation.world import REPLICATION_FACTOR, World
from tests.simulation.framework import Injected, between, increase

# Each kind of fault is a method of `Faults`, with underscores instead of spaces.
KINDS = (
    "kill",
    "kill all",
    "quick restart",
    "clean restart",
    "crash during write",
    "power loss",
    "lost disk",
    "pause",
    "partition",
    "delay",
    "zombie leader",
    "late acks",
    "half open connection",
    "slow disk",
    "hanging disk",
    "full disk",
    "low disk space",
    "failing disk",
    "damaged file",
    "damage while stopped",
    "lost files",
    "shortened log",
    "clock step",
    "delete records",
    "settings change",
    "reassignment",
    "preferred election",
    "unclean election",
    "coordinator partition",
    "coordinator failover",
    "coordinator pause",
    "slow commits",
    "lost responses",
    "late metadata",
    "late registration",
    "late proposal",
    "unconfirmed proposal",
)
# These faults need a tiered topic.
STORE_KINDS = ("failing store", "slow uploads", "uploader restart")


def _nothing() -> None:
    """Heals a fault that ends by itself."""


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(0.005)


class Faults:
    """Injects faults into a world. A method returns None if its fault is not possible at present."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = world.random
        self._network = world.network
        self._coordinator = world.coordinator
        self._brokers = list(world.brokers.values())
        self._flushes_every_record = world.config.flush_messages == 1

    def by_name(self, kind: str) -> Callable[[], Injected | None]:
        """Returns the function that injects one of the kinds of faults into a random broker that is running."""
        inject = getattr(self, kind.replace(" ", "_"))

        def inject_into_victim() -> Injected | None:
            running = [broker for broker in self._brokers if broker.running]
            leaders = [broker for broker in running if broker.leaderships]
            victims = leaders if leaders and self._random.random() < 0.6 else running
            return inject(self._random.choice(victims)) if victims else None

        return inject_into_victim

    def _follower(self) -> Broker:
        running = [broker for broker in self._brokers if broker.running]
        return min(running, key=lambda broker: (broker.leaderships, self._random.random()))

    def _peers(self, victim: Broker) -> list[int]:
        return [broker.broker_id for broker in self._brokers if broker is not victim]

    def _later(self, min_us: int, max_us: int, action: Callable[..., Any], *args: Any) -> None:
        self._world.scheduler.after(self._random.randint(min_us, max_us), action, *args)

    def _may_lose_records(self, victim: Broker) -> bool:
        if any(replica.recovering for broker in self._brokers if broker is not victim for replica in broker.replicas):
            return False
        return all({*record.isr, *record.elr} - {victim.broker_id} for record in self._coordinator.partitions)

    def _has_shortened_log(self) -> bool:
        """Returns whether a log is shortened. An election by log end would then accept the loss of its records."""
        return any(replica.shortened for broker in self._brokers for replica in broker.replicas)

    def _try_power_loss(self, victim: Broker) -> bool:
        # Recovery cannot distinguish damage near the end of a log from the torn tail that a power loss leaves.
        is_harmless = self._flushes_every_record and not any(replica.damaged for replica in victim.replicas)
        if self._has_shortened_log():
            return False
        allowed = is_harmless or self._may_lose_records(victim)
        if allowed:
            victim.lose_power(may_lose_acknowledged=not self._flushes_every_record)
        return allowed

    # Processes

    def kill(self, victim: Broker) -> Injected:
        victim.kill()
        return Injected(f"kill {victim}", victim.start, lambda: "killed")

    def kill_all(self, victim: Broker) -> Injected:
        for broker in self._brokers:
            broker.kill()
        return Injected("kill all", self._world.start_brokers, lambda: "killed")

    def quick_restart(self, victim: Broker) -> Injected:
        victim = self._random.choice((victim, self._follower()))
        victim.restart_soon(20_000)
        return self.kill(victim)

    def clean_restart(self, victim: Broker) -> Injected:
        process = victim.process
        victim.stop()

        def heal() -> None:
            if victim.process is process:
                victim.kill()
                victim.start()

        return Injected(f"stop {victim}", heal, lambda: "" if process.loop.alive else "stopped")

    def crash_during_write(self, victim: Broker) -> Injected:
        """Kills the process or cuts the power in the middle of an append, a recovery, a compaction or the like."""

        def crash() -> None:
            if self._random.random() < 0.5 or not self._try_power_loss(victim):
                victim.kill()
            victim.restart_soon(200_000)

        victim.files.crash_after(self._random.randint(1, 30), crash)
        proof = increase(lambda: victim.starts, "restarts")
        return Injected(f"crash {victim} during a write", lambda: victim.files.crash_after(0, None), proof)

    def power_loss(self, victim: Broker) -> Injected | None:
        """Cuts the power of some machines. Unless every record is flushed, all but one had written their page cache."""
        if not self._try_power_loss(victim):
            return None
        others = [
            broker
            for broker in self._brokers
            if broker.alive and not any(replica.damaged for replica in broker.replicas)
        ]
        others = self._random.sample(others, self._random.choice((0, len(others) // 2, len(others))))
        for broker in others:
            if not self._flushes_every_record:
                broker.files.write_back()
            broker.lose_power(may_lose_acknowledged=False)
        victims = [victim, *others]
        if self._random.random() < 0.5:  # The new processes start before the controller has fenced the old ones.
            for broker in victims:
                broker.restart_soon(100_000)

        def heal() -> None:
            for broker in victims:
                broker.start()

        return Injected(f"power loss of {', '.join(map(str, victims))}", heal, lambda: "rebooted")

    def cut_all_power(self) -> bool:
        """Cuts the power of all machines, unless that could lose acknowledged records. Returns whether it did."""
        is_damaged = any(replica.damaged for broker in self._brokers for replica in broker.replicas)
        if not self._flushes_every_record or is_damaged or self._has_shortened_log():
            return False
        for broker in self._brokers:
            broker.lose_power(may_lose_acknowledged=False)
        return True

    def lost_disk(self, victim: Broker) -> Injected | None:
        if not self._may_lose_records(victim):
            return None
        victim.lose_disk()
        return Injected(f"replace the disk of {victim}", victim.start, lambda: "erased")

    def pause(self, victim: Broker) -> Injected:
        loop = victim.process.loop
        loop.pause()
        return Injected(f"pause {victim}", loop.resume, lambda: "paused")

    # Links

    def _cut(self, text: str, links: list[Any]) -> Injected:
        return Injected(text, self._network.cut(links), increase(lambda: self._network.cut_off, "packets dropped"))

    def partition(self, victim: Broker) -> Injected:
        """Separates a broker from one peer or from all, in one direction or both, and possibly from the clients."""
        peers: list[Any] = self._peers(victim)
        if self._random.random() < 0.5:
            peers = [self._random.choice(peers)]
        if self._random.random() < 0.3:
            peers += [client.name for client in (*self._world.producers, *self._world.consumers)]
        links = between([victim.broker_id], peers)
        return self._cut(
            f"separate {victim} from {peers}", self._random.choice((links, links, links[::2], links[1::2]))
        )

    def delay(self, victim: Broker) -> Injected:
        delay_us = self._random.choice((5_000, 50_000, 300_000))
        heal = self._network.slow([(victim.broker_id, peer) for peer in (COORDINATOR, *self._peers(victim))], delay_us)
        proof = increase(lambda: self._network.sent, "packets sent")
        return Injected(f"delay the packets of {victim} by {delay_us // 1000} ms", heal, proof)

    def zombie_leader(self, victim: Broker) -> Injected:
        """Isolates a broker from the coordinator and delays its batches, while clients still reach it."""
        peers = self._peers(victim)
        links = between([victim.broker_id], [COORDINATOR])
        if self._random.random() < 0.5:
            links += [(peer, victim.broker_id) for peer in peers]
        cut = self._cut(f"make {victim} a zombie", links)
        delay_us = self._random.choice((100_000, 400_000, 900_000))
        remove_delay = self._network.slow([(victim.broker_id, peer) for peer in peers], delay_us)

        def heal() -> None:
            cut.heal()
            remove_delay()

        return Injected(cut.text, heal, cut.proof)

    def late_acks(self, victim: Broker) -> Injected:
        """Delays a follower's acknowledgements until it has lost power and restarted."""
        victim = self._follower()
        links = [(victim.broker_id, peer) for peer in self._peers(victim)]
        remove_delay = self._network.slow(links, self._random.randint(50_000, 400_000))

        def crash() -> None:
            remove_delay()
            if victim.alive and self._try_power_loss(victim):
                victim.restart_soon(20_000)

        self._later(20_000, 400_000, crash)
        return Injected(f"delay the acks of {victim}", _nothing, increase(lambda: victim.boots, "power losses"))

    def half_open_connection(self, victim: Broker) -> Injected:
        transports = self._network.transports(victim.broker_id)
        for transport in transports:
            transport.break_silently()
        proof = f"{len(transports)} connections" if transports else ""
        return Injected(f"break the connections of {victim}", _nothing, lambda: proof)

    # Disks and clocks

    def _set_disk_latency(self, victim: Broker, latency_us: int | None) -> Injected:
        def heal() -> None:
            victim.disk_latency_us = victim.normal_disk_latency_us

        victim.disk_latency_us = latency_us
        proof = increase(lambda: sum(replica.end for replica in victim.replicas), "records written")
        return Injected(f"set the disk latency of {victim} to {latency_us} us", heal, proof)

    def slow_disk(self, victim: Broker) -> Injected:
        return self._set_disk_latency(victim, self._random.choice((50_000, 400_000)))

    def hanging_disk(self, victim: Broker) -> Injected:
        return self._set_disk_latency(victim, None)

    def full_disk(self, victim: Broker) -> Injected:
        files = victim.files
        files.full = True
        proof = increase(lambda: files.errors, "writes failed")
        return Injected(f"fill the disk of {victim}", lambda: setattr(files, "full", False), proof)

    def low_disk_space(self, victim: Broker) -> Injected:
        """Makes the replicas delete single batches and copy the rest of their segments, while appends continue."""
        files = victim.files
        files.free_bytes = self._coordinator.config.log_disk_reserved_bytes * 3 // 2
        deletion = self.delete_records(victim)
        text = f"leave little space on {victim} and {deletion.text}"
        return Injected(text, lambda: setattr(files, "free_bytes", DISK_BYTES), deletion.proof)

    def failing_disk(self, victim: Broker, rate: float = 0.0) -> Injected | None:
        """Makes a share of the writes and fsyncs fail with EIO. By default, the share is random."""
        files = victim.files
        if not self._may_lose_records(victim):
            return None

        def may_fail(path: str) -> bool:
            replicas = [replica for replica in victim.replicas if path.startswith(log_directory(replica.index))]
            if self._random.random() >= rate or not self._may_lose_records(victim):
                return False
            for replica in replicas:
                replica.damaged = replica.recovering = True
            return True

        rate = rate or self._random.choice((0.05, 0.3, 1.0))
        files.has_io_error = may_fail
        proof = increase(lambda: files.errors, "operations failed")
        return Injected(f"fail the disk of {victim}", lambda: setattr(files, "has_io_error", None), proof)

    def damaged_file(self, victim: Broker) -> Injected | None:
        """Flips a bit in a file, shortens or removes a file, or removes a whole log. Consumers then read it again."""
        replica = self._random.choice(victim.replicas)
        directory = log_directory(replica.index)
        files = [(path, node) for path, node in victim.files.walk(directory) if isinstance(node, File) and node.data]
        if not files or not self._may_lose_records(victim):
            return None
        segments = [(path, node) for path, node in files if path.endswith((".arrow", ".arrow.zst"))]
        path, file = self._random.choice(self._random.choice((files, segments or files)))
        damage = self._random.choice(("flip", "flip", "flip", "shorten", "remove", "remove the log with"))
        position = self._random.randrange(len(file.data))
        if damage == "flip":
            file.data[position] ^= 1 << self._random.randrange(8)
            file.durable = bytes(file.data[: len(file.durable)])
        elif damage == "shorten":
            del file.data[position:]
            file.durable = file.durable[:position]
        else:
            victim.files.unlink_durably(path if damage == "remove" else directory)
        replica.damaged = replica.recovering = True
        for consumer in self._world.consumers:
            if consumer.index == replica.index and self._random.random() < 0.5:
                self._world.loop.call_soon(consumer.rewind)
        return Injected(f"{damage} {path} at byte {position} on {victim}", _nothing, lambda: "damaged")

    def damage_while_stopped(self, victim: Broker) -> Injected | None:
        """Damages a log while all brokers are down. The damaged broker may be the first to return."""
        injected = self.damaged_file(victim)
        if injected is None:
            return None
        for broker in self._brokers:
            broker.kill()
        self._start_in_random_order()
        return Injected(f"kill all and {injected.text}", self._world.start_brokers, injected.proof)

    def _start_in_random_order(self) -> None:
        for broker in self._brokers:
            broker.restart_soon(self._random.choice((2_000, 50_000, 2_000_000)))

    def lost_files(self, victim: Broker) -> Injected | None:
        """Kills all brokers, and removes files together with the marker by which recovery would miss them."""
        if not self._may_lose_records(victim):
            return None
        for broker in self._brokers:
            broker.kill()
        index, loss = self._random.randrange(len(victim.replicas)), self._random.choice(FILE_LOSSES)
        victim.lose_files(index, loss)
        self._start_in_random_order()
        text = f"kill all and remove the {loss} of partition {index} on {victim}"
        return Injected(text, self._world.start_brokers, lambda: "removed")

    def shortened_log(self, victim: Broker) -> Injected:
        """Stops all brokers cleanly, and removes records that the followers know as committed from a leader's log."""
        world, index = self._world, self._random.randrange(len(victim.replicas))
        shortened: list[str] = []

        async def run() -> None:
            processes = [broker.process for broker in self._brokers if broker.alive]
            for process in processes:
                process.loop.spawn(process.stop())
            await _until(lambda: not any(process.loop.alive for process in processes))
            self._start_in_random_order()
            if not (ends := self._noticeable_ends(index)):
                return
            leader, end = world.brokers[self._coordinator.partitions[index].leader], self._random.choice(ends)
            leader.shorten_log(index, end)
            shortened.append(f"{leader} ends at offset {end}")
            # Clients would notice the missing records until the leader is replaced.
            clients = [client.name for client in (*world.producers, *world.consumers)]
            reconnect = self._network.cut(between([leader.broker_id], clients))
            await _until(lambda: not leader.replicas[index].shortened)
            reconnect()

        world.loop.spawn(run())
        return Injected(f"stop all and shorten partition {index}", world.start_brokers, lambda: "".join(shortened))

    def _noticeable_ends(self, index: int) -> range:
        """Returns the ends to which the stopped leader's log can be shortened, such that every follower notices it."""
        record = self._coordinator.partitions[index]
        replicas = [self._world.brokers[broker_id] for broker_id in record.replicas]
        is_intact = not any(replica.recovering for broker in self._brokers for replica in broker.replicas)
        is_stopped = all(broker.has_stopped_cleanly for broker in replicas)
        if not is_intact or not is_stopped or record.leader not in record.isr or len(record.isr) < len(replicas):
            return range(0)
        files = self._world.brokers[record.leader].files
        checkpoints = [read_checkpoint(broker.files, log_directory(index)) for broker in replicas]
        if None in checkpoints or files.full or files.has_io_error or files.will_crash:
            return range(0)
        return range(max(one.log_start_offset for one in checkpoints), min(one.high_watermark for one in checkpoints))

    def clock_step(self, victim: Broker) -> Injected:
        step_ms = self._random.choice((-3_600_000, -5_000, 5_000, 86_400_000))
        victim.clock.step_wall(step_ms)
        return Injected(f"step the wall clock of {victim}", _nothing, lambda: f"{step_ms} ms")

    # The object store

    def failing_store(self, victim: Broker) -> Injected:
        tiering = self._world.tiering
        tiering.failure_rate = self._random.choice((0.05, 0.3, 1.0))
        text = f"fail {tiering.failure_rate:.0%} of the operations on the store"
        proof = increase(lambda: tiering.failures, "operations failed")
        return Injected(text, lambda: setattr(tiering, "failure_rate", 0.0), proof)

    def slow_uploads(self, victim: Broker) -> Injected:
        uploads = self._world.uploads[victim.broker_id]
        uploads.max_delay_s = self._random.choice((0.1, 1.0))
        proof = increase(lambda: sum(replica.end for replica in victim.replicas), "records written")
        return Injected(f"slow the uploads of {victim}", lambda: setattr(uploads, "max_delay_s", MAX_DELAY_S), proof)

    def uploader_restart(self, victim: Broker) -> Injected:
        self._world.uploads[victim.broker_id].restart()
        return Injected(f"restart the uploaders of {victim}", _nothing, lambda: "restarted")

    # Administration

    def delete_records(self, victim: Broker) -> Injected:
        world = self._world
        replica = self._random.choice(victim.replicas)
        history = world.checker.histories[replica.index]
        offset = self._random.choice((len(history.committed), self._random.randint(0, len(history.committed))))
        history.deletable = max(history.deletable, offset)

        async def delete() -> None:
            client = world.new_client(replica.index)
            try:
                request = DeleteRecordsRequest([DeleteRecordsQuery(TOPIC_ID, replica.index, offset)])
                (result,) = (await client.call(DELETE_RECORDS, request)).results
                world.trace.add("admin", str(result))
                if not result.error:
                    history.deleted = max(history.deleted, offset)
            except RayQueueError as error:
                world.trace.add("admin", f"Failed to delete records: {error}")
            client.disconnect()

        world.loop.spawn(delete())
        proof = increase(lambda: replica.start, "records deleted")
        return Injected(f"delete partition {replica.index} before offset {offset}", _nothing, proof)

    def _administer(self, text: str, request: Any) -> Injected:
        proof = increase(lambda: sum(record.partition_epoch for record in self._coordinator.partitions), "changes")
        self._coordinator.call(request)
        return Injected(text, _nothing, proof)

    def settings_change(self, victim: Broker) -> Injected:
        settings = self._random.choice(
            ({"min.insync.replicas": "3"}, {"min.insync.replicas": "2"}, {"segment.bytes": "2000"}, {"flush.ms": "20"})
        )
        proof = increase(lambda: self._coordinator.commits, "commits")
        self._coordinator.call(AlterConfigRequest(TOPIC, settings))
        return Injected(f"set {settings}", _nothing, proof)

    def reassignment(self, victim: Broker) -> Injected:
        record = self._random.choice(self._coordinator.partitions)
        target = self._random.sample(list(self._world.brokers), record.replication_factor)
        return self._reassign(record.partition, None if record.target and target[0] == 1 else target)

    def _reassign(self, index: int, target: list[int] | None) -> Injected:
        request = ReassignPartitionsRequest([Reassignment(TOPIC_ID, index, target)], self._random.choice((0, 20_000)))
        return self._administer(f"reassign partition {index} to {target}", request)

    def preferred_election(self, victim: Broker) -> Injected:
        return self._administer("elect the preferred leaders", ElectLeadersRequest(None))

    def unclean_election(self, victim: Broker) -> Injected | None:
        """Kills all replicas that can lead a partition, and elects another one."""
        record = self._random.choice(self._coordinator.partitions)
        if record.candidates >= set(record.replicas):
            return None

        def elect() -> None:
            # A damaged replica that is elected becomes the only copy, which needs an operator.
            if not any(broker.replicas[record.partition].recovering for broker in self._brokers):
                self._coordinator.call(ElectLeadersRequest([(TOPIC_ID, record.partition)], unclean=True))

        for broker_id in sorted(record.candidates):
            self._world.brokers[broker_id].kill()
        self._later(110_000, 150_000, elect)
        proof = increase(lambda: self._coordinator.partitions[record.partition].unclean_epoch, "epochs later")
        return Injected(f"unclean election in partition {record.partition}", self._world.start_brokers, proof)

    # The coordinator

    def coordinator_partition(self, victim: Broker) -> Injected:
        links = between([victim.broker_id], [COORDINATOR])
        return self._cut(f"separate {victim} from the coordinator", self._random.choice((links, links[:1], links[1:])))

    def coordinator_failover(self, victim: Broker) -> Injected | None:
        coordinator = self._coordinator
        if not coordinator.process.alive:
            return None
        coordinator.crash()
        if self._random.random() < 0.5:
            self._later(100, 50_000, coordinator.take_over)
        return Injected("kill the coordinator", coordinator.take_over, lambda: "killed")

    def coordinator_pause(self, victim: Broker) -> Injected:
        process = self._coordinator.process
        process.pause()
        proof = increase(lambda: process.waited, "events waited")
        return Injected("pause the coordinator", self._coordinator.resume, proof)

    def slow_commits(self, victim: Broker) -> Injected:
        coordinator = self._coordinator
        coordinator.commit_delay_us = self._random.choice((20_000, 200_000, 800_000))
        text = f"delay commits by {coordinator.commit_delay_us // 1000} ms"
        proof = increase(lambda: coordinator.commits, "commits")
        return Injected(text, lambda: setattr(coordinator, "commit_delay_us", 0), proof)

    def lost_responses(self, victim: Broker) -> Injected:
        coordinator = self._coordinator
        coordinator.response_loss = 0.5
        proof = increase(lambda: coordinator.lost_responses, "responses lost")
        return Injected("lose the controller's responses", lambda: setattr(coordinator, "response_loss", 0.0), proof)

    def late_metadata(self, victim: Broker) -> Injected | None:
        process = victim.process
        if process.delayed_metadata is not None:
            return None
        delayed = process.delayed_metadata = []
        proof = increase(lambda: len(delayed), "batches waited")
        return Injected(f"delay the metadata of {victim}", process.release_metadata, proof)

    def late_registration(self, victim: Broker) -> Injected:
        """Restarts a broker twice, so that the registration of the second process overtakes that of the first."""
        victim.kill()
        victim.start()
        remove_delay = self._network.slow([(victim.broker_id, COORDINATOR)], 4 * MAX_STARTUP_US)
        process = victim.process

        def restart() -> None:
            remove_delay()
            if victim.process is process and victim.alive:
                victim.kill()
                victim.start()

        self._world.scheduler.after(MAX_STARTUP_US + 1_000, restart)
        return Injected(f"delay the registration of {victim}", _nothing, increase(lambda: victim.starts, "restarts"))

    # Races around a proposal that adds a follower to the ISR

    def _during_proposal(self, leader: Broker, script: Callable[..., Any]) -> Injected | None:
        """Restarts a follower, and runs `script` when the leader is about to propose that it rejoins."""
        index, coordinator = self._random.randrange(len(leader.replicas)), self._coordinator
        record = coordinator.partitions[index]
        if record.leader != leader.broker_id or len(record.isr) < REPLICATION_FACTOR:
            return None
        followers = [self._world.brokers[broker_id] for broker_id in record.isr if broker_id != record.leader]
        follower, other = self._random.sample(followers, 2)
        undo = ExitStack()

        async def run() -> None:
            undo.callback(self._network.slow([(follower.broker_id, leader.broker_id)], 10_000))
            follower.kill()
            follower.start()
            await _until(lambda: coordinator.state.incarnation_of((follower.broker_id, 0)) == str(follower))
            await asyncio.sleep(0.005)
            await script(undo, index, follower, other)

        def heal() -> None:
            task.cancel()
            undo.close()

        task = self._world.loop.spawn(run())
        return Injected(f"race with a proposal of {leader}", heal, lambda: "completed" if task.done() else "")

    def late_proposal(self, victim: Broker) -> Injected | None:
        """Delays the proposal until the follower has lost records and has recovered."""

        async def script(undo: ExitStack, index: int, follower: Broker, other: Broker) -> None:
            undo.callback(self._network.slow([(victim.broker_id, COORDINATOR)], 300_000))
            await asyncio.sleep(0.1)
            if self._random.random() < 0.5 and (failure := self.failing_disk(follower, rate=1.0)):
                undo.callback(failure.heal)
                await _until(lambda: follower.replicas[index].damaged)
                failure.heal()
            elif follower.alive and self._try_power_loss(follower):
                follower.start()

        return self._during_proposal(victim, script)

    def unconfirmed_proposal(self, victim: Broker) -> Injected | None:
        """Hides the commit of the proposal from the leader, and changes the ISR again so that its retry is rejected."""
        coordinator, process = self._coordinator, victim.process

        async def script(undo: ExitStack, index: int, follower: Broker, other: Broker) -> None:
            process.delayed_metadata = process.delayed_metadata or []
            undo.callback(process.release_metadata)
            coordinator.response_loss = 1.0
            undo.callback(setattr, coordinator, "response_loss", 0.0)
            await _until(lambda: follower.broker_id in coordinator.partitions[index].isr)
            other.kill()
            undo.callback(other.start)
            await _until(lambda: other.broker_id not in coordinator.partitions[index].isr)
            coordinator.response_loss = 0.0

        return self._during_proposal(victim, script)
