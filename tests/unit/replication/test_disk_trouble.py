"""A disk that is full, or has failed, under one of several replicas: that one gives way to the others."""

from __future__ import annotations

from rayqueue.replication import events as ev
from tests.unit.replication.harness import Cluster, Host, batch

LAG_MS = 1_000  # the harness's replica.lag.time.max.ms
FULL = "NotLeaderOrFollower"


def led(isr: list[int]) -> Cluster:
    """Broker 1 leads."""
    cluster = Cluster(**{"min.insync.replicas": 1})
    cluster.lead(1, isr)
    return cluster.run()


def resignations(host: Host) -> list[ev.Effect]:
    return [effect for effect in host.effects if isinstance(effect, ev.Resign)]


def followed(host: Host) -> list[ev.Effect]:
    return [effect for effect in host.effects if isinstance(effect, ev.Follow)]


def refused(host: Host, ref: str) -> str:
    reply = host.produce(ref)
    assert reply is not None
    return reply.error


def test_a_leader_without_room_gives_way_to_others_in_sync() -> None:
    cluster = led([1, 2, 3])
    cluster[1].disk_full = True
    assert refused(cluster[1], "a") == FULL
    assert resignations(cluster[1]) == [ev.Resign(1, disk_full=True)]
    assert refused(cluster[1], "b") == FULL, "the coordinator has not answered yet"
    assert len(resignations(cluster[1])) == 1
    cluster.lead(2, [2, 3])
    cluster.run()
    cluster.commit_isr(1, 2, 3)  # as long as nothing is produced it holds all there is
    cluster.tell(1, 2, 3)
    cluster[2].produce("a")
    cluster.run()
    assert resignations(cluster[1])[1:] == [ev.Resign(2, disk_full=True)]
    assert cluster[1].replica.trouble and not cluster[2].replica.trouble
    cluster.commit_isr(2, 3)
    cluster.tell(1, 2, 3)
    assert not cluster[2].replies["a"].error
    cluster[1].disk_full = False
    cluster.pass_ms(100)
    cluster.run()
    assert cluster.ends() == [1, 1, 1]
    assert not cluster[1].replica.trouble


def test_a_leader_that_is_not_replaced_asks_again() -> None:
    cluster = led([1, 2, 3])
    cluster[1].disk_full = True
    cluster[1].produce("a")
    cluster.now_ms += LAG_MS
    assert refused(cluster[1], "b") == FULL
    assert len(resignations(cluster[1])) == 2


def test_where_nobody_else_is_in_sync_producers_are_told_of_the_disk() -> None:
    cluster = led([1])
    cluster[1].disk_full = True
    assert refused(cluster[1], "a") == "StorageError"
    assert resignations(cluster[1]) == []
    cluster[1].disk_full = False
    cluster[1].produce("b")
    cluster.run()
    assert not cluster[1].replies["b"].error, "it leads on"


def test_where_all_disks_are_full_leaders_do_not_change_for_ever() -> None:
    cluster = led([1, 2, 3])
    for host in cluster.hosts.values():
        host.disk_full = True
    cluster[1].produce("a")
    cluster.lead(2, [2, 3])
    cluster[2].produce("a")
    cluster.lead(1, [1, 3])
    assert refused(cluster[1], "again") == "StorageError"
    assert len(resignations(cluster[1])) == 1


def test_a_follower_without_room_is_not_waited_for() -> None:
    cluster = led([1, 2, 3])
    cluster[2].disk_full = True
    cluster[1].produce("a")
    cluster.run()
    assert resignations(cluster[2]) == [ev.Resign(1, disk_full=True)]
    assert "a" not in cluster[1].replies
    cluster.commit_isr(1, 3)
    cluster.tell(1, 2, 3)
    assert not cluster[1].replies["a"].error
    cluster.pass_ms(100)
    cluster.run()
    assert len(resignations(cluster[2])) == 1, "it tries again, and is not in the ISR"


def test_a_follower_without_room_asks_less_and_less_often_and_catches_up_when_there_is() -> None:
    """All partitions of a disk are refused at once."""
    cluster = led([1, 2, 3])
    cluster[2].disk_full = True
    cluster[1].produce("a")
    cluster.run()
    before = len(followed(cluster[2]))
    for _ in range(300):
        cluster.pass_ms(100)
        cluster.run()
    assert len(followed(cluster[2])) - before == 10, "after 0.1, 0.3, 0.7, 1.5, 3.1 s, and then every 5 s"
    cluster[2].disk_full = False
    cluster.pass_ms(5_000)
    cluster.run()
    assert cluster.ends() == [1, 1, 1]


def test_a_follower_whose_log_has_failed_is_not_waited_for() -> None:
    cluster = led([1, 2, 3])
    assert ev.Resign(1) in cluster[2].step(ev.LogFailed("I/O error"))
    alone = led([1, 3])
    assert ev.Resign(1) not in alone[2].step(ev.LogFailed("I/O error")), "nobody does"


def test_a_follower_whose_log_failed_as_it_was_taken_into_the_isr_asks_out_of_it() -> None:
    """Its leader had asked for it before; it has not heard of that when it fails."""
    cluster = led([1, 3])
    cluster[2].step(ev.LogFailed("I/O error"))
    cluster.commit_isr(1, 2, 3)
    cluster.tell(2)
    assert resignations(cluster[2]) == [ev.Resign(1)]
    cluster.commit_isr(1, 3)
    cluster.tell(2)
    assert len(resignations(cluster[2])) == 1


def test_a_leader_whose_log_has_failed_sends_producers_to_the_next_where_there_may_be_one() -> None:
    cluster = led([1, 2, 3])
    cluster[1].step(ev.LogFailed("I/O error"))
    assert refused(cluster[1], "a") == "NotLeaderOrFollower"
    cluster.commit_isr(1)
    cluster.tell(1)
    reply = cluster[1].produce("b", batch())
    assert reply is not None and (reply.error, reply.message) == ("StorageError", "I/O error"), "nobody else has it"
