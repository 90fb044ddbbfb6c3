"""The simulator's time, network, disks, processes and fault injection."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any

from tests.server.replication.simulation.file_system import SimulatedFiles
from tests.simulation.framework import Clock, Disk, Injected, Nemesis, Network, Process, Scheduler, Trace, between


def order_of_ties(seed: int) -> tuple[str, ...]:
    """Returns the order of three simultaneous actions and an earlier one."""
    scheduler = Scheduler(Random(seed))
    seen: list[str] = []
    for name in "abc":
        scheduler.at(10, partial(seen.append, name))
    scheduler.after(5, partial(seen.append, "first"))
    assert not scheduler.run(9) and seen == ["first"] and scheduler.now_us == 9
    scheduler.run(20)
    assert scheduler.now_us == 20 and sorted(seen[1:]) == ["a", "b", "c"]
    return tuple(seen)


def test_actions_run_in_time_order_and_ties_are_random() -> None:
    assert len({order_of_ties(seed) for seed in range(20)}) > 3


def test_run_stops_when_its_condition_is_true() -> None:
    scheduler = Scheduler(Random(1))
    for time_us in range(100):
        scheduler.at(time_us, lambda: None)
    assert scheduler.run(1_000, lambda: scheduler.steps >= 10)
    assert 10 <= scheduler.steps < 50


# Network


def net(seed: int = 1) -> tuple[Scheduler, Network, list[Any]]:
    """Returns a network with the addresses 1 and 2, and the list of delivered messages."""
    random = Random(seed)
    scheduler, arrived = Scheduler(random), []
    network = Network(scheduler, random)
    for address in (1, 2):
        network.attach(address, lambda message, address=address: arrived.append((address, message)))
    return scheduler, network, arrived


def test_messages_are_reordered() -> None:
    scheduler, network, arrived = net()
    for number in range(50):
        network.send(1, 2, number)
    scheduler.run(network.delay_us_max)
    numbers = [message for _, message in arrived]
    assert sorted(numbers) == list(range(50)) and numbers != sorted(numbers)


def test_messages_are_lost_and_duplicated() -> None:
    scheduler, network, arrived = net()
    network.loss, network.duplication = 0.3, 0.3
    for number in range(200):
        network.send(1, 2, number)
    scheduler.run(network.delay_us_max)
    soon = len(arrived)
    scheduler.run(10 * network.late_us_max)
    assert network.lost > 20 and network.duplicated > 20
    assert soon < len(arrived) == network.delivered == 200 - network.lost + network.duplicated


def test_cuts_are_directed_overlap_and_drop_messages_in_flight() -> None:
    scheduler, network, arrived = net()
    network.send(1, 2, "in flight")
    heal = network.cut([(1, 2)])
    heal_too = network.cut(between([1], [2]))
    network.send(1, 2, "lost")
    heal_too()
    network.send(2, 1, "through")
    scheduler.run(10_000)
    assert arrived == [(1, "through")] and network.cut_off == 2
    heal()
    network.send(1, 2, "healed")
    scheduler.run(20_000)
    assert arrived[1:] == [(2, "healed")]


def test_slow_link_delays_messages() -> None:
    scheduler, network, arrived = net()
    heal = network.slow([(1, 2)], 50_000)
    network.send(1, 2, "slow")
    heal()
    network.send(1, 2, "fast")
    scheduler.run(50_000)
    assert arrived == [(2, "fast")]
    scheduler.run(60_000)
    assert arrived == [(2, "fast"), (2, "slow")]


# Disk


class Letters:
    """A store with one file for uppercase text and one for lowercase text."""

    def __init__(self) -> None:
        self.files: dict[bool, str] = {True: "", False: ""}

    def apply(self, operation: str) -> None:
        self.files[operation.isupper()] += operation

    def file_of(self, operation: str) -> bool:
        return operation.isupper()

    def torn(self, operation: str, random: Random) -> str | None:
        return operation[: random.randrange(len(operation))] or None


def disk(seed: int = 1) -> tuple[Scheduler, Letters, Disk, list[Any]]:
    """Returns a disk and the list of its notifications."""
    random = Random(seed)
    scheduler, store, notifications = Scheduler(random), Letters(), []
    return (
        scheduler,
        store,
        Disk(scheduler, random, store, notifications.append, lambda: notifications.append("failed")),
        notifications,
    )


def test_sync_makes_writes_durable_in_groups() -> None:
    scheduler, store, d, notifications = disk()
    d.latency_us_min = d.latency_us_max
    d.write(1, "ab")
    d.sync()
    d.write(2, "cd")
    d.write(3, "ef")
    d.sync()
    assert store.files[False] == ""
    scheduler.run(d.latency_us_max)
    assert store.files[False] == "ab" and notifications == [1]
    scheduler.run(3 * d.latency_us_max)
    assert store.files[False] == "abcdef" and notifications == [1, 3] and d.syncs == 2
    d.sync()
    assert d.syncs == 2


def test_power_loss_keeps_a_prefix_of_each_file() -> None:
    kept = set()
    for seed in range(200):
        scheduler, store, d, notifications = disk(seed)
        for number, text in enumerate(("abc", "XYZ", "def", "UVW")):
            d.write(number, text)
        d.sync()
        d.crash()
        scheduler.run(10_000)
        assert (
            notifications == [] and "abcdef".startswith(store.files[False]) and "XYZUVW".startswith(store.files[True])
        )
        kept.add((store.files[False], store.files[True]))
    assert {("abcdef", ""), ("", "XYZUVW"), ("abcdef", "XYZUVW"), ("", "")} <= kept
    assert any(low in ("ab", "abcd") for low, _ in kept), "torn in the middle of a write"


def test_kill_loses_no_write() -> None:
    scheduler, store, d, notifications = disk()
    d.write(1, "abc")
    d.sync()
    d.write(2, "def")
    d.kill()
    scheduler.run(10_000)
    assert store.files[False] == "abcdef" and notifications == []


def test_failed_sync_is_reported_once_and_writes_nothing() -> None:
    scheduler, store, d, notifications = disk()
    d.fails = True
    d.write(1, "abc")
    d.sync()
    scheduler.run(10_000)
    assert notifications == ["failed"] and store.files[False] == ""


def test_slow_disk_delays_syncs() -> None:
    scheduler, _, d, notifications = disk()
    d.extra_us = 100_000
    d.write(1, "abc")
    d.sync()
    scheduler.run(99_999)
    assert notifications == [] and d.slow_syncs == 1
    scheduler.run(110_000)
    assert notifications == [1]


def test_power_loss_keeps_synced_data_and_can_lose_everything_else() -> None:
    contents, listings = set(), set()
    for seed in range(100):
        files = SimulatedFiles(Random(seed), lambda: 0)
        files.format("/data")
        file = files.open_append("/data/synced")
        files.append(file, [b"old"], 3)
        files.sync(file)
        files.sync_directory("/data")
        files.append(file, [b"new"], 3)
        files.sync(files.open_append("/data/unsynced name"))
        files.lose_power()
        contents.add(files.read("/data/synced"))
        listings.add(len(files.list_directory("/data")))
    assert all(content.startswith(b"old") for content in contents)
    assert {b"old", b"oldn", b"oldnew"} <= contents and any(0 in content for content in contents)
    assert listings == {1, 2}


# Clocks and processes


def test_clocks_drift_and_step() -> None:
    scheduler = Scheduler(Random(1))
    clock = Clock(scheduler, rate=1.02, offset_ms=500, wall_offset_ms=1_000_000)
    scheduler.run(10_000_000)
    assert clock.now_ms() == 500 + 10_200
    clock.step_wall(-5_000)
    assert clock.wall_ms() == clock.now_ms() + 995_000
    scheduler.run(clock.virtual_us(12_345))
    assert clock.now_ms() == 12_345
    clock.run_at(3.0)
    assert clock.now_ms() == 12_345 and clock.virtual_us(12_345 + 300) - scheduler.now_us <= 100_002
    scheduler.run(scheduler.now_us + 100_000)
    assert clock.now_ms() in (12_644, 12_645)


class Alarm:
    """A state machine with a deadline every 100 ms."""

    def __init__(self) -> None:
        self.at_ms = 100
        self.events: list[tuple[str, int]] = []

    def next_deadline_ms(self) -> int | None:
        return self.at_ms

    def step(self, event: str, now_ms: int) -> list[str]:
        self.events.append((event, now_ms))
        if now_ms >= self.at_ms:
            self.at_ms = now_ms + 100
        return [f"effect of {event}"]


def process() -> tuple[Scheduler, Alarm, Process, list[Any]]:
    """Returns a process that drives an `Alarm`, and the list of performed effects."""
    scheduler, alarm, performed = Scheduler(Random(1)), Alarm(), []
    return (
        scheduler,
        alarm,
        Process(scheduler, Clock(scheduler), alarm, alarm.step, "tick", performed.extend),
        performed,
    )


def test_process_wakes_at_its_deadlines() -> None:
    scheduler, alarm, running, performed = process()
    running.post("start")
    scheduler.run(350_000)
    assert alarm.events == [("start", 0), ("tick", 100), ("tick", 200), ("tick", 300)]
    assert performed[0] == "effect of start"


def test_events_wait_while_a_process_is_stopped() -> None:
    scheduler, alarm, running, _ = process()
    running.post("start")
    running.pause()
    scheduler.run(250_000)
    running.post("message")
    assert alarm.events == [("start", 0)] and running.waited == 1
    running.resume()
    assert alarm.events[1:] == [("message", 250), ("tick", 250)]
    scheduler.run(351_000)
    assert alarm.events[-1] == ("tick", 350)


def test_killed_process_handles_no_events() -> None:
    scheduler, alarm, running, _ = process()
    running.post("start")
    running.end()
    running.post("message")
    scheduler.run(500_000)
    assert alarm.events == [("start", 0)]


def test_effects_can_post_events() -> None:
    scheduler, alarm, running, _ = process()
    looping = Process(
        scheduler,
        Clock(scheduler),
        alarm,
        alarm.step,
        "tick",
        lambda effects: looping.post("more") if len(alarm.events) < 3 else None,
    )
    looping.post("start")
    assert [event for event, _ in alarm.events] == ["start", "more", "more"] and running.alive


# Faults


def test_nemesis_records_effective_faults_and_heals_all() -> None:
    random = Random(3)
    scheduler = Scheduler(random)
    trace = Trace(scheduler, on=True)
    active: list[str] = []

    def hurt() -> Injected:
        active.append("hurt")
        return Injected("hurt", active.pop, lambda: "it hurt")

    def nothing() -> Injected:
        return Injected("nothing", lambda: None, lambda: "")

    nemesis = Nemesis(scheduler, random, trace, {"hurt": hurt, "nothing": nothing, "never": lambda: None}, 1_000, 5_000)
    nemesis.start()
    scheduler.run(100_000)
    nemesis.heal()
    assert active == [] and len(nemesis.in_effect) > 10 and set(nemesis.in_effect) == {"hurt: it hurt"}
    text = "\n".join(trace.lines)
    for line in ("no fault", "never: not possible now", "healed: nothing (without effect)", "hurt: hurt"):
        assert line in text
    draws, faults = nemesis.draws, sum(": hurt" in line or ": nothing" in line for line in trace.lines)
    scheduler.run(200_000)
    assert nemesis.draws == draws and faults > 0


def test_disabled_trace_keeps_no_lines() -> None:
    trace = Trace(Scheduler(Random(1)), on=False)
    trace.add("somewhere", "something")
    assert trace.lines == []
