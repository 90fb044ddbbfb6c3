"""Registration, sessions, deferred responses and snapshots."""

from __future__ import annotations

from contextlib import nullcontext
from typing import get_args

import pytest

from rayqueue.common.metadata.records import (
    COORDINATOR,
    GROUPS,
    NEW_TOPICS,
    BackupRecord,
    BrokerDrainRecord,
    DamageRecord,
    IntendedFactorRecord,
    LoweredMinIsrRecord,
    OlderInstantsRecord,
    ReadOnlyRemoteLogRecord,
    Record,
    ReleaseHoldRecord,
    RemoteDeletionRecord,
    RemoteLogRecord,
    RemotePointerRecord,
    RemoveSubjectVersionRecord,
    RemoveUserRecord,
    RestoreRecord,
    RetentionHoldRecord,
    SalvageRecord,
    SchemaRecord,
    UnregisterCoordinatorRecord,
    decode_record,
)
from rayqueue.common.metadata.state import MetadataImage
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.protocol import registry, security
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.controller import (
    AllocateProducerIds,
    AlterConfigRequest,
    AlterGroupConfigRequest,
    ControlledShutdownRequest,
    CreatePartitionsRequest,
    DeleteTopicsRequest,
    DrainReason,
    MetadataRequest,
    NamedError,
    Reassignment,
    ReassignPartitionsRequest,
    RegisterBroker,
    RegisterConsole,
    RegisterCoordinator,
    RegisterGroupActor,
    RegisterReplicaActor,
    TopicsResponse,
)
from rayqueue.common.schemas.schemas import SchemaType
from rayqueue.common.schemas.subjects import Compatibility, CompatibilityPolicy, StoredSchema
from rayqueue.common.security.acls import Acl, AclFilter
from rayqueue.common.security.quotas import QuotaEntity, QuotaType
from rayqueue.errors import (
    BrokerNotAvailable,
    ClusterMismatch,
    ConfigError,
    CorruptRecord,
    InvalidTopic,
    ProcessReplaced,
    ProtocolError,
    RequestTimeout,
    UnsupportedVersion,
)
from rayqueue.server.controller.brokers import RetireCoordinators, SessionTimeouts
from rayqueue.server.controller.controller import METADATA_WAIT_MS, Applied, Committed, FormatCluster, SessionOpened
from rayqueue.server.controller.drains import DrainBroker
from tests.server.controller.unit.harness import TIMEOUTS, Cluster, Harness, create, dump, spec
from tests.support.seeds import seeded_random

# --- Registration and responses ---


@pytest.fixture
def cluster() -> Harness:
    harness = Harness({"default.replication.factor": 1})
    harness.broker(0)
    harness.broker(1)
    return harness


def register(broker_id: int, incarnation: str, directory: str = "", pool: int = 2) -> RegisterBroker:
    return RegisterBroker(broker_id, directory or f"dir{broker_id}", incarnation, "127.0.0.1", 9100, "n", pool)


def test_unformatted_controller_rejects_requests() -> None:
    cluster = Harness(formatted=False)
    with pytest.raises(BrokerNotAvailable):
        cluster.call(MetadataRequest(None))
    assert cluster.call(FormatCluster("c1")) == Empty()
    assert cluster.call(MetadataRequest(None)).cluster_id == "c1"


def test_format_is_idempotent_and_checks_cluster_id(cluster: Harness) -> None:
    end = len(cluster.log)
    cluster.call(FormatCluster("c1"))
    cluster.call(FormatCluster("c2", must_match=False))
    assert len(cluster.log) == end and cluster.call(MetadataRequest(None)).cluster_id == "c1"
    with pytest.raises(ClusterMismatch):
        cluster.call(FormatCluster("c2"))


def test_unknown_request_type_is_rejected(cluster: Harness) -> None:
    with pytest.raises(ProtocolError):
        cluster.call(NamedError("x"))


def test_restart_raises_leader_epoch_of_its_partitions_only(cluster: Harness) -> None:
    cluster.create("a", 4)
    before = {(p.leader, cluster.state.slot_of(p, p.leader)): p for _, p in cluster.state.partitions()}
    assert len(before) == 4
    cluster.actor(1, 0, generation=1)
    for key, old in before.items():
        new = cluster.state.topics["a"].partitions[old.partition]
        increase = 1 if key == (1, 0) else 0
        assert (new.leader_epoch, new.partition_epoch) == (old.leader_epoch + increase, old.partition_epoch + increase)
        assert new.leader == old.leader and new.replicas == old.replicas


def test_registration_is_idempotent(cluster: Harness) -> None:
    cluster.create("a", 4)
    end = len(cluster.log)
    cluster.actor(0, 0)
    cluster.broker(0, actors=False)
    assert len(cluster.log) == end


def test_superseded_process_cannot_register(cluster: Harness) -> None:
    cluster.actor(0, 0, generation=1)
    cluster.broker(1, generation=1)
    for _ in range(2):
        with pytest.raises(ClusterMismatch):
            cluster.actor(0, 0, generation=0)
        with pytest.raises(ClusterMismatch):
            cluster.call(register(1, "b1.0"))
        cluster.fail_over()


def test_delayed_unknown_registration_replaces_live_process(cluster: Harness) -> None:
    """The controller cannot distinguish it from the registration of a new process."""
    cluster.create("t")
    cluster.actor(0, 0, generation=2)
    late = cluster.registration(0, 0, "a0/0.1")
    cluster.call(late)
    with pytest.raises(ProcessReplaced):
        cluster.actor(0, 0, generation=2)
    cluster.actor(0, 0, generation=3)
    with pytest.raises(ProcessReplaced):
        cluster.call(late)
    assert cluster.state.replica_actors[0, 0].incarnation == "a0/0.3" and (0, 0) not in cluster.state.fenced_actors


@pytest.mark.parametrize(("replicas", "node", "is_accepted"), [(2, "n0", True), (1, "n0", False), (2, "other", False)])
def test_broker_may_replace_its_directory_only_on_its_node_and_if_other_copies_exist(
    replicas: int, node: str, is_accepted: bool
) -> None:
    cluster = Cluster(replicas)
    with nullcontext() if is_accepted else pytest.raises(ClusterMismatch):
        cluster.call(RegisterBroker(0, "new", "b0.1", "127.0.0.1", 9100, node, 1))
    assert cluster.state.brokers[0].directory_id == ("new" if is_accepted else "dir0")


@pytest.mark.parametrize(("broker_id", "pool"), [(-1, 2), (5, 0), (5, 257)])
def test_invalid_broker_registration_is_rejected(cluster: Harness, broker_id: int, pool: int) -> None:
    with pytest.raises(ConfigError):
        cluster.call(register(broker_id, "x", pool=pool))


def test_replica_actor_needs_registered_broker_and_valid_slot(cluster: Harness) -> None:
    with pytest.raises(BrokerNotAvailable):
        cluster.call(RegisterReplicaActor(7, 0, "x", "127.0.0.1", 1, 2))
    for slot in (-1, 2):
        with pytest.raises(ClusterMismatch):
            cluster.call(RegisterReplicaActor(0, slot, "x", "127.0.0.1", 1, 2))


def test_smaller_pool_moves_partitions_to_remaining_slots(cluster: Harness) -> None:
    cluster.create("a", 4)
    cluster.call(register(0, "b0.1", pool=1))
    cluster.actor(0, 0, generation=1)
    led = [(t, p) for t, p in cluster.state.partitions_on(0, 0) if p.leader == 0]
    assert len(led) == 2 and all(p.leader_epoch == 1 for _, p in led)
    assert (0, 1) not in cluster.state.replica_actors


def test_response_waits_for_commit(cluster: Harness) -> None:
    cluster.hold = True
    call = cluster.send(AllocateProducerIds(0))
    read = cluster.send(MetadataRequest(None))
    assert call not in cluster.responses and read not in cluster.responses
    assert cluster.published < len(cluster.log)
    cluster.commit()
    assert cluster.responses[call].first == 0 and cluster.responses[read].index == len(cluster.log) == cluster.published


def test_error_waits_for_commit_of_earlier_records(cluster: Harness) -> None:
    """Otherwise a process could exit because of a successor whose registration is never committed."""
    cluster.hold = True
    cluster.send(cluster.registration(0, 0, "a0/0.1"))
    call = cluster.send(cluster.registration(0, 0, "a0/0.0"))
    assert call not in cluster.responses
    cluster.commit()
    assert isinstance(cluster.responses[call], ProcessReplaced)


def test_metadata_response_excludes_later_uncommitted_changes(cluster: Harness) -> None:
    cluster.hold = True
    cluster.send(create(spec("a")))
    read, end = cluster.send(MetadataRequest(None)), len(cluster.log)
    cluster.send(create(spec("b")))
    cluster.step(Committed(end))
    assert [topic.name for topic in cluster.responses[read].topics] == ["a"] and cluster.responses[read].index == end


def test_creation_waits_for_leaders_only(cluster: Harness) -> None:
    call = cluster.send(create(spec("a", 2)))
    end = len(cluster.log)
    cluster.step(Applied("a0/0.0", end - 1))
    cluster.step(Applied("a1/1.0", end))
    assert call not in cluster.responses
    cluster.step(Applied("a0/0.0", end))
    assert cluster.responses[call].results == [NamedError("a")]


def test_creation_waits_for_restarted_leader(cluster: Harness) -> None:
    cluster.disconnect("a0/0.0")
    call = cluster.send(create(spec("a", 1)))
    cluster.advance(1_000)
    assert call not in cluster.responses
    cluster.actor(0, 0, generation=1)
    assert call not in cluster.responses
    cluster.step(Applied("a0/0.1", len(cluster.log)))
    assert cluster.responses[call].results == [NamedError("a")]


def test_creation_times_out_without_leader(cluster: Harness) -> None:
    call = cluster.send(create(spec("a", 2), spec("bad name"), timeout_ms=500))
    cluster.step(Applied("a1/0.0", len(cluster.log)))
    cluster.advance(499)
    assert call not in cluster.responses
    cluster.advance(1)
    first, second = cluster.responses[call].results
    assert first.error == RequestTimeout.code
    assert second.error == InvalidTopic.code
    assert "a" in cluster.state.topics


@pytest.mark.parametrize("request_", [AlterConfigRequest("a", {"retention.ms": "5"}), DeleteTopicsRequest(["a"])])
def test_deletion_and_config_change_skip_disconnected_actors(cluster: Harness, request_: object) -> None:
    cluster.create("a", 4)
    cluster.disconnect("a0/0.0")
    call = cluster.send(request_)
    for incarnation in ("a0/1.0", "a1/0.0"):
        cluster.step(Applied(incarnation, len(cluster.log)))
    assert call not in cluster.responses
    cluster.disconnect("a1/1.0")
    assert cluster.responses[call].results == [NamedError("a")]


def test_metadata_request_waits_for_min_index(cluster: Harness) -> None:
    call = cluster.send(MetadataRequest(None, len(cluster.log) + 1))
    assert call not in cluster.responses
    cluster.call(AllocateProducerIds(0))
    assert cluster.responses[call].index == len(cluster.log)
    call = cluster.send(MetadataRequest(None, len(cluster.log) + 1))
    cluster.advance(METADATA_WAIT_MS)
    assert cluster.responses[call].index == len(cluster.log)


def test_uncommitted_request_times_out(cluster: Harness) -> None:
    cluster.hold = True
    call = cluster.send(AllocateProducerIds(0))
    cluster.advance(60_000)
    assert isinstance(cluster.responses[call], RequestTimeout)
    cluster.commit()


def test_broker_is_fenced_and_unfenced(cluster: Harness) -> None:
    cluster.disconnect("b1.0")
    cluster.advance(TIMEOUTS.broker_ms - 1)
    assert cluster.state.fenced_brokers == set()
    cluster.advance(1)
    assert cluster.state.fenced_brokers == {1}
    cluster.create("a", 2)
    assert {p.leader for _, p in cluster.state.partitions()} == {0}
    cluster.broker(1, actors=False)
    assert cluster.state.fenced_brokers == set()


def test_brokers_have_time_to_reconnect_after_failover(cluster: Harness) -> None:
    cluster.advance(10_000)
    cluster.fail_over()
    cluster.broker(0, actors=False)
    cluster.advance(TIMEOUTS.broker_ms)
    assert cluster.state.fenced_brokers == {1}


def test_overlapping_sessions_keep_broker_unfenced(cluster: Harness) -> None:
    cluster.broker(1, actors=False)
    cluster.disconnect("b1.0")
    cluster.advance(2 * TIMEOUTS.broker_ms)
    assert cluster.state.fenced_brokers == set()


def test_producer_id_blocks_never_overlap(cluster: Harness) -> None:
    blocks = []
    for _ in range(3):
        blocks += [cluster.call(AllocateProducerIds(0)), cluster.call(AllocateProducerIds(1))]
        cluster.fail_over()
    ids = [n for block in blocks for n in range(block.first, block.first + block.count)]
    assert len(ids) == len(set(ids)) == 6_000


def test_failover_restores_same_state(cluster: Harness) -> None:
    cluster.create("a", 4, **{"retention.ms": "5"})
    cluster.create("b", 1)
    cluster.change(DeleteTopicsRequest(["b"]))
    cluster.actor(0, 1, generation=1)
    before, end, epoch = dump(cluster.state), cluster.controller.end, cluster.controller.epoch
    cluster.fail_over()
    assert dump(cluster.state) == before and cluster.controller.end == end
    assert cluster.controller.epoch == epoch + 1


def test_actor_is_ready_after_applying_its_registration(cluster: Harness) -> None:
    cluster.create("t", 2)
    actor = cluster.state.replica_actors[0, 1]
    assert cluster.controller.is_ready(actor)
    before = len(cluster.log)
    cluster.actor(0, 1, generation=1)
    successor = cluster.state.replica_actors[0, 1]
    cluster.step(Applied(successor.incarnation, before))
    assert not cluster.controller.is_ready(successor) and not cluster.controller.is_ready(actor)
    cluster.step(Applied(successor.incarnation, len(cluster.log)))
    assert cluster.controller.is_ready(successor)
    cluster.disconnect(successor.incarnation)
    assert not cluster.controller.is_ready(successor)


def test_actor_must_report_readiness_again_after_failover(cluster: Harness) -> None:
    cluster.apply_all()
    actor = cluster.state.replica_actors[1, 0]
    assert cluster.controller.is_ready(actor)
    cluster.fail_over()
    assert not cluster.controller.is_ready(actor)
    cluster.step(SessionOpened(actor.incarnation))
    cluster.step(Applied(actor.incarnation, len(cluster.log)))
    assert cluster.controller.is_ready(actor)


def test_session_timeouts_are_configurable() -> None:
    cluster = Harness(timeouts=SessionTimeouts(broker_ms=20_000, reconnect_ms=10_000))
    cluster.broker(0, pool=1)
    cluster.disconnect("b0.0")
    cluster.disconnect("a0/0.0")
    cluster.advance(9_999)
    assert not cluster.state.fenced_actors
    cluster.advance(1)
    assert cluster.state.fenced_actors == {(0, 0)} and not cluster.state.fenced_brokers
    cluster.advance(10_000)
    assert cluster.state.fenced_brokers == {0}


# --- Sessions after a failover ---


def expired_after(idle_ms: int) -> int:
    """Returns the time from a failover until a leader that was idle for `idle_ms` is fenced."""
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.fail_over({cluster.incarnation(first): idle_ms})
    for other in (second, third):
        cluster.step(SessionOpened(cluster.incarnation(other)))
    waited = 0
    while cluster.leadership[0] == first:
        cluster.advance(1)
        waited += 1
        assert waited <= TIMEOUTS.actor_ms
    assert cluster.leadership[0] == second
    return waited


@pytest.mark.parametrize(
    ("idle_ms", "after_ms"),
    [
        (0, TIMEOUTS.actor_ms),
        (400, TIMEOUTS.actor_ms - 400),
        (TIMEOUTS.actor_ms - TIMEOUTS.failover_ms, TIMEOUTS.failover_ms),
        (TIMEOUTS.actor_ms, TIMEOUTS.failover_ms),
        (50_000, TIMEOUTS.failover_ms),
    ],
)
def test_idle_time_before_failover_counts_towards_timeout(idle_ms: int, after_ms: int) -> None:
    assert expired_after(idle_ms) == after_ms


def test_idle_actor_that_reconnects_in_time_is_not_fenced() -> None:
    cluster = Cluster()
    before = cluster.leadership
    first, second, third = cluster.partition.replicas
    cluster.fail_over({cluster.incarnation(first): 10_000, "another": 10_000})
    cluster.advance(TIMEOUTS.failover_ms - 1)
    for replica in (first, second, third):
        cluster.step(SessionOpened(cluster.incarnation(replica)))
    cluster.advance(10 * TIMEOUTS.actor_ms)
    assert cluster.leadership == before


def test_actor_with_unknown_idle_time_gets_full_timeout() -> None:
    cluster = Cluster()
    before = cluster.leadership
    _, second, third = cluster.partition.replicas
    cluster.fail_over({cluster.incarnation(second): 0})
    for other in (second, third):
        cluster.step(SessionOpened(cluster.incarnation(other)))
    cluster.advance(TIMEOUTS.actor_ms - 1)
    assert cluster.leadership == before
    cluster.advance(1)
    assert cluster.leadership[0] == second


# --- Snapshots ---


def change_topics(harness: Harness, request: object) -> None:
    """Sends a topic request and waits for its response, which may be a timeout."""
    call = harness.send(request)
    harness.apply_all()
    harness.advance(60_000 if call in harness.pending else 0)
    assert isinstance(harness.responses[call], TopicsResponse)


def change_registry(harness: Harness, subject: str, number: int) -> None:
    schema = StoredSchema(SchemaType.AVRO, f"text{number % 5}", "", (), b"%d" % (number % 5), "guid")
    level, policy = Compatibility.FULL if number % 3 else None, CompatibilityPolicy.LENIENT if number % 2 else None
    harness.send(registry.SetCompatibilityRequest(subject, level, policy, sets_policy=True))
    harness.send(registry.RegisterSchemaRequest(subject, schema, harness.state.registry.digest_of_check(subject, ())))
    for is_permanent in (True, False):
        harness.send(registry.DeleteVersionsRequest(subject, [1, 3], is_permanent))


def random_cluster(seed: int, steps: int = 40) -> Harness:
    """Returns a cluster with a random history of all kinds of changes."""
    rng = seeded_random(seed)
    harness = Harness()
    for broker_id in range(3):
        harness.broker(broker_id)
        harness.call(RegisterCoordinator(broker_id, f"d{broker_id}", f"c{broker_id}", "h", 1, "n"))
    for number in range(1, steps):
        names = list(harness.state.topics)
        match rng.randrange(12):
            case 0:
                harness.broker(rng.randrange(3), generation=number)
            case 1 | 2:
                topic_spec = spec(f"t{number}", rng.randint(1, 3), rng.randint(1, 3), {"retention.ms": "77"})
                change_topics(harness, create(topic_spec))
            case 3:
                harness.call(RegisterGroupActor(rng.randrange(3), f"g{number}", "h", 1))
                if (console_broker := harness.state.console_broker()) is not None:
                    harness.call(RegisterConsole(console_broker, f"c{number}", "h", 2))
                harness.call(AllocateProducerIds(0))
                changes = {"share.delivery.count.limit": str(number) if number % 3 else None}
                harness.send(AlterGroupConfigRequest(f"workers{number % 2}", changes))
                user, other = f"user{number % 3}", f"user{number % 5}"
                harness.send(security.AlterUserRequest(user))
                harness.send(security.CreateAclsRequest([Acl(user, "read", "topic", f"t{number}")]))
                harness.send(security.AlterQuotaRequest(QuotaEntity(user), {QuotaType.FETCH: number % 4 * 1.0 or None}))
                harness.send(security.DeleteUserRequest(other))
                harness.send(security.DeleteAclsRequest(AclFilter(other)))
                change_registry(harness, f"s{number % 2}", number)
            case 4 if names:
                change_topics(harness, DeleteTopicsRequest([rng.choice(names)]))
            case 5 if names:
                value = rng.choice([None, str(number)])
                change_topics(harness, AlterConfigRequest(rng.choice(names), {"retention.ms": value}))
            case 6 if names:
                topic = harness.state.topics[rng.choice(names)]
                change_topics(harness, CreatePartitionsRequest(topic.name, len(topic.partitions) + 1))
            case 7 if names:
                topic = harness.state.topics[rng.choice(names)]
                change = Reassignment(topic.topic_id, 0, rng.sample(range(3), rng.randint(1, 3)))
                harness.call(ReassignPartitionsRequest([change], rng.choice([0, 1_000])))
            case 8:
                broker = rng.choice(list(harness.state.brokers.values()))
                harness.send(ControlledShutdownRequest(broker.broker_id, broker.incarnation, 0))
            case 9:
                broker = rng.choice(list(harness.state.brokers.values()))
                harness.call(DrainBroker(BrokerDrainRecord(broker.broker_id, DrainReason.NODE_DRAIN), broker.node_id))
            case 10:
                number = rng.randrange(3)
                harness.call(RetireCoordinators([Voter(number, f"d{number}")], have_left=rng.random() < 0.5))
            case _:
                connected = [
                    process
                    for process in [*harness.state.replica_actors.values(), *harness.state.brokers.values()]
                    if harness.controller.has_session(process.incarnation)
                ]
                if connected:
                    harness.disconnect(rng.choice(connected).incarnation)
                    harness.advance(rng.choice([50, 500, 10_000]))
    return harness


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(25))
def test_snapshot_is_equivalent_to_log(seed: int) -> None:
    harness = random_cluster(seed)
    replayed = MetadataImage()
    for data in harness.log:
        replayed.replay(decode_record(data))
    loaded = MetadataImage.load(replayed.dump())
    assert dump(loaded.state) == dump(replayed.state) == dump(harness.state)
    loaded.state.validate()
    assert (loaded.end, loaded.registered) == (replayed.end, replayed.registered)
    assert len(replayed.records()) <= len(harness.log)
    for broker_id in range(3):
        for generation in range(40):
            process, incarnation = (broker_id, -1), f"b{broker_id}.{generation}"
            assert loaded.is_superseded(process, incarnation) == replayed.is_superseded(process, incarnation)
            process, incarnation = (broker_id, GROUPS), f"g{generation}"
            assert loaded.is_superseded(process, incarnation) == replayed.is_superseded(process, incarnation)
    seen = len(harness.log)
    harness.broker(9)
    for data in harness.log[seen:]:
        loaded.replay(decode_record(data))
    assert dump(loaded.state) == dump(harness.state) and loaded.end == len(harness.log)


@pytest.mark.slow
def test_random_snapshots_cover_every_record_type() -> None:
    # A snapshot omits a removed coordinator or user, and test_drains covers the snapshots of a recovery.
    # A snapshot has the schema changes of a topic in its TopicRecord.
    kinds: set[type] = {UnregisterCoordinatorRecord, LoweredMinIsrRecord, RemoveUserRecord, SchemaRecord}
    # test_tiering covers these.
    kinds |= {RemoteLogRecord, ReadOnlyRemoteLogRecord, RemotePointerRecord, RemoteDeletionRecord}
    kinds |= {RemoveSubjectVersionRecord, DamageRecord}
    kinds |= {BackupRecord, RestoreRecord, RetentionHoldRecord, ReleaseHoldRecord}  # The next tests cover these.
    kinds |= {OlderInstantsRecord, SalvageRecord, IntendedFactorRecord}
    for seed in range(25):
        kinds |= {type(record) for record in random_cluster(seed).state.snapshot_records()}
    assert {kind.__name__ for kind in get_args(Record)} == {kind.__name__ for kind in kinds}


def test_snapshot_has_the_holds_that_were_not_released() -> None:
    image = MetadataImage()
    kept = RetentionHoldRecord("kept", "stage", bytes(16), ["target"], epoch=3, offsets=[5])
    for record in (kept, RetentionHoldRecord("released", "other", bytes(16), [], 4), ReleaseHoldRecord("released")):
        image.replay(record)
    assert MetadataImage.load(image.dump()).state.holds == {"kept": kept}


def test_snapshot_has_the_older_instants_the_salvage_and_the_intended_factors() -> None:
    image = MetadataImage()
    instants, salvage = OlderInstantsRecord({"events": {0: [3]}}), SalvageRecord(group_shards=[1])
    image.state.replay_all([instants, salvage, IntendedFactorRecord(NEW_TOPICS, 3)])
    state = MetadataImage.load(image.dump()).state
    assert (state.older_instants, state.salvage, state.intended_factors) == (instants, salvage, {NEW_TOPICS: 3})


def test_snapshot_has_the_state_of_the_backup_and_of_the_last_restore() -> None:
    image = random_cluster(0).controller.image
    backup = BackupRecord("s3://state", reserved=9, sequence=7, oldest_manifests={"events": {0: 3}})
    restore = RestoreRecord("owner", epoch=5, original_stores=("s3://tiers",))
    image.replay(backup)
    image.replay(restore)

    state = MetadataImage.load(image.dump()).state

    assert (state.backup, state.restore) == (backup, restore)


def test_invalid_snapshot_is_rejected() -> None:
    assert MetadataImage.load(b"").end == 0
    for data in (b"?", MetadataImage().dump()[:-1], b"\x94\x01\x91\xc4\x01?\x90\x90"):
        with pytest.raises((CorruptRecord, UnsupportedVersion)):
            MetadataImage.load(data)


def test_superseded_coordinator_cannot_register() -> None:
    harness = Harness()
    for incarnation, directory in (("old", "d0"), ("new", "d1")):
        harness.call(RegisterCoordinator(0, directory, incarnation, "h", 1, "n"))
    for state in (harness.controller.image, MetadataImage.load(harness.controller.image.dump())):
        assert state.is_superseded((0, COORDINATOR), "old") and not state.is_superseded((0, COORDINATOR), "new")
    with pytest.raises(ClusterMismatch):
        harness.call(RegisterCoordinator(0, "d0", "old", "h", 1, "n"))
    assert harness.state.coordinators[0].directory_id == "d1"
