"""One random run of the stage simulation.

Workers process a source while they, their group, their commits and their function fail. The faults then heal, and the
workers must commit every record and every marker.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any
from unittest.mock import patch

from rayqueue.pipelines.stages.calls import CallFailed
from rayqueue.pipelines.stages.records import RESENT_LANE
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.worker import schedule, state_machine
from tests.pipelines.stages.simulation.function import RATE_LIMIT, SERVER_ERROR
from tests.pipelines.stages.simulation.source import SHARDS, Kind, Record, Source
from tests.pipelines.stages.simulation.worker import Supervisor, Worker
from tests.pipelines.stages.simulation.world import World
from tests.simulation.framework import Injected, Nemesis, Result, Scheduler, Trace, increase, problem_of

FAULTS_S = 4.0
RETRY_TIMEOUT_S = 40.0
MAX_RECOVERY_S = 1_000.0
MAX_KINDS = 7
# A worker blames an unreachable record only after another one has succeeded, so its partition gets one this often.
TRICKLE_INTERVAL_S = 15.0


def random_spec(random: Random) -> StageSpec:
    return StageSpec(
        fn=print,
        source="source",
        targets=random.choice(((), ("first",), ("first", "second"))),
        group_id="stage",
        dead_letter_topic="letters",
        max_workers=random.randint(1, 4),
        batch_size=random.choice((1, 3, 8, 64)),
        batch_wait_timeout=random.choice((0.0, 0.0, 0.05, 0.5)),
        batch_by_partition=random.random() < 0.2,
        max_batches_in_flight=random.choice((1, 1, 2, 4)),
        ordered_calls=random.random() < 0.6,
        max_retries=random.choice((0, 1, 3)),
        retry_delay=random.choice((0.0, 0.1)),
        retry_timeout=RETRY_TIMEOUT_S,
        commit_interval=random.choice((0.0, 0.1, 1.0)),
    )


class Simulation:
    """One run.

    Args:
        seed: Determines everything that happens.
        trace: Whether to keep a trace. It does not change the run.
        kinds: The kinds of faults. By default, the seed selects some.
        settings: The fields of the `StageSpec` that the seed does not select.
    """

    NAME = "stages"
    SUPERVISOR = Supervisor

    def __init__(
        self, seed: int, trace: bool = False, kinds: Sequence[str] = (), settings: Mapping[str, Any] | None = None
    ) -> None:
        self._seed = seed
        random = self._random = Random(seed)
        spec = replace(random_spec(random), **(settings or {}))
        self._partitions = random.choice((1, 2, 3, 8, 32))
        self._key_count = random.choice((0, 3, 20))
        self._max_burst = random.choice((2, 8, 30))
        self._tombstone_rate = random.choice((0.0, 0.2)) if self._key_count else 0.0
        # Low limits let a short run reach them.
        self._delayed_runs = random.choice((24, schedule.MAX_DELAYED_RUNS))
        if spec.keeps_key_order:  # One read would fill the low limit with records that wait for their keys.
            self._delayed_runs = schedule.MAX_DELAYED_RUNS
        self._read_records = random.choice((2, state_machine.MIN_READ_RECORDS))
        self._checkpoint_bytes = random.choice((100, state_machine.MAX_CHECKPOINT_BYTES))
        record_size = random.choice((100, 100, 1 << 20))
        forwards_tombstones = bool(spec.targets) and random.random() < 0.7
        source = Source([RESENT_LANE, *range(self._partitions)], record_size, spec.targets, forwards_tombstones)
        scheduler = Scheduler(random)
        world = self._world = World(random, scheduler, Trace(scheduler, trace), spec, source)
        self._supervisor = self.SUPERVISOR(world)
        self._checker = self._supervisor.checker
        self._group = self._supervisor.group
        self._function = self._supervisor.function
        self._unreachable: list[Record] = []
        self._used_errors: list[CallFailed] = []
        faults = self._faults()
        chosen = list(kinds) or random.sample(list(faults), random.randint(1, MAX_KINDS))
        world.trace.add("settings", f"{spec}, {self._partitions} partitions, faults {chosen}")
        world.trace.add("settings", f"{self._delayed_runs} delayed runs, records of {record_size} bytes")
        chosen_faults = {kind: faults[kind] for kind in chosen}
        self._nemesis = Nemesis(scheduler, random, world.trace, chosen_faults, 500_000, 1_500_000)

    def run(self) -> Result:
        """Runs all phases. A failure of the simulated code is reported in the result."""
        world = self._world
        with (
            patch.object(schedule, "MAX_DELAYED_RUNS", self._delayed_runs),
            patch.object(state_machine, "MIN_READ_RECORDS", self._read_records),
            patch.object(state_machine, "MAX_CHECKPOINT_BYTES", self._checkpoint_bytes),
        ):
            problem = problem_of(world.trace, self._inject_faults, self._recover)
        return Result(
            simulation=self.NAME,
            seed=self._seed,
            problem=problem,
            counts=dict(self._checker.counts),
            faults=self._nemesis.in_effect,
            events=world.scheduler.steps,
            virtual_s=world.now_s,
            trace=world.trace.lines,
        )

    def _inject_faults(self) -> None:
        for slot in range(self._world.spec.max_workers):
            self._world.after(self._random.uniform(0, 0.2), self._supervisor.start_worker, slot)
        self._produce()
        self._nemesis.start()
        self._world.scheduler.run(int(FAULTS_S * 1e6))

    def _recover(self) -> None:
        world = self._world
        world.trace.add("phase", "recovery")
        self._nemesis.heal()
        world.after(TRICKLE_INTERVAL_S, self._trickle)
        world.scheduler.run(int(MAX_RECOVERY_S * 1e6), lambda: not self._unfinished())
        assert not self._unfinished(), f"stall: the lanes have stopped at {self._unfinished()}"

    def _unfinished(self) -> dict[int, int]:
        logs = self._world.source.logs
        return {lane: position for lane, position in self._checker.committed.items() if position < logs[lane].end}

    # The source

    def _append(self, lane: int, kind: Kind) -> Record:
        key = b"%d" % self._random.randrange(self._key_count) if self._key_count else None
        return self._world.source.append(lane, kind, key, self._random.randrange(SHARDS), self._world.now_s)

    def _produce(self) -> None:
        random = self._random
        for _ in range(random.randint(1, self._max_burst)):
            partition = random.randrange(self._partitions)
            if random.random() < 0.1:
                self._world.source.logs[partition].end += 1  # A marker.
            else:
                self._append(partition, Kind.TOMBSTONE if random.random() < self._tombstone_rate else Kind.GOOD)
        self._notify()
        if self._world.now_s < FAULTS_S:
            self._world.after(random.uniform(0, 0.3), self._produce)

    def _trickle(self) -> None:
        for record in self._unreachable:
            if not self._checker.is_committed(record):
                self._world.source.append(max(record.lane, 0), Kind.GOOD, None, 0, self._world.now_s)
        self._notify()
        self._world.after(TRICKLE_INTERVAL_S, self._trickle)

    def _notify(self) -> None:
        for worker in self._supervisor.workers.values():
            worker.member.wake()

    # Faults

    def _faults(self) -> dict[str, Callable[[], Injected | None]]:
        return {
            "rebalance": self._rebalance,
            "lost session": partial(self._with_worker, self._lose_session),
            "crash": partial(self._with_worker, self._crash),
            "stop": partial(self._with_worker, self._stop),
            "held GIL": partial(self._with_worker, self._hold_gil),
            "aborted commits": partial(self._disturb_commits, "aborted"),
            "unknown commits": partial(self._disturb_commits, "unknown"),
            "slow commits": partial(self._disturb_commits, "slow"),
            "slow call": self._slow_call,
            "invalid result": self._invalid_result,
            "bad record": partial(self._add_faulty_record, Kind.BAD),
            "unreadable record": partial(self._add_faulty_record, Kind.UNREADABLE),
            "unreachable record": partial(self._add_faulty_record, Kind.UNREACHABLE),
            "killer record": partial(self._add_faulty_record, Kind.KILLER),
            "poison record": partial(self._add_faulty_record, Kind.POISON),
            "broken worker": partial(self._with_worker, self._break),
            "server errors": partial(self._reject_calls, SERVER_ERROR),
            "rate limit": partial(self._reject_calls, RATE_LIMIT),
            "resend": self._resend,
            "outage": partial(self._outage, range(SHARDS)),
            "outage of a shard": partial(self._outage, [0]),
            "long outage": self._long_outage,
            **self._supervisor.grants.faults(),
        }

    def _with_worker(self, inject: Callable[[Worker], Injected | None]) -> Injected | None:
        workers = list(self._supervisor.workers.values())
        return inject(self._random.choice(workers)) if workers else None

    def _rebalance(self) -> Injected:
        self._group.rebalance()
        return Injected("rebalance")

    def _lose_session(self, worker: Worker) -> Injected | None:
        if worker.member.is_lost:
            return None
        worker.lose_session()
        self._world.after(self._random.choice((0.01, 0.1, 1.0)) * self._random.random(), worker.member.notice_loss)
        return Injected(f"removed {worker.name} from the group")

    def _crash(self, worker: Worker) -> Injected:
        self._checker.blamed_for_crash.update(worker.announced)
        worker.kill()
        return Injected(f"killed {worker.name}")

    def _excuse_triggers(self) -> None:
        """A record at whose call a second fault begins cannot be distinguished from one that breaks its process."""
        self._supervisor.allow_letters(self._supervisor.policy.triggers)

    def _break(self, worker: Worker) -> Injected:
        self._excuse_triggers()
        self._function.broken.add(worker.name)
        return Injected(f"broke {worker.name}")

    def _reject_calls(self, error: CallFailed) -> Injected | None:
        """Starts one such outage at most. Two with a single success between them can cost some records."""
        if error in self._used_errors:
            return None
        self._used_errors.append(error)
        self._excuse_triggers()
        self._function.service = lambda _: error
        return Injected(
            f"all calls fail with {error.reason}", partial(setattr, self._function, "service", lambda _: None)
        )

    def _stop(self, worker: Worker) -> Injected:
        worker.stop()
        return Injected(f"stopped {worker.name}")

    def _hold_gil(self, _: Worker) -> Injected | None:
        for worker in self._supervisor.workers.values():
            if worker.hold_gil(self._random.uniform(1, 2)):
                return Injected(f"a call holds the GIL of {worker.name}")
        return None

    def _disturb_commits(self, fault: str) -> Injected:
        group = self._group
        group.commit_faults[fault] += 1
        proof = increase(lambda: group.affected_commits[fault], "commits")
        return Injected(f"{fault} commits", partial(group.commit_faults.subtract, [fault]), proof)

    def _slow_call(self) -> Injected:
        self._function.slow_calls = 1
        return Injected("a slow call")

    def _invalid_result(self) -> Injected:
        self._function.invalid_results = 1
        return Injected("an invalid result")

    def _add_faulty_record(self, kind: Kind) -> Injected:
        has_letters = self._world.source.logs[RESENT_LANE].end > 0
        record = self._append(self._random.randrange(RESENT_LANE if has_letters else 0, self._partitions), kind)
        if kind is Kind.UNREACHABLE:
            self._unreachable.append(record)
        self._notify()
        return Injected(f"added the record {record}")

    def _resend(self) -> Injected:
        for _ in range(self._random.randint(0, 5)):
            self._append(RESENT_LANE, Kind.GOOD)
        self._world.source.logs[RESENT_LANE].end += 1  # A letter of another stage.
        self._notify()
        return Injected("resent letters")

    def _outage(self, shards: Sequence[int]) -> Injected:
        function = self._function
        function.outages.update(shards)
        proof = increase(lambda: function.outage_failures, "failed calls")
        return Injected(f"outage of the shards {list(shards)}", partial(function.outages.subtract, shards), proof)

    def _long_outage(self) -> Injected | None:
        """Starts an outage that lasts longer than `retry_timeout`, and so continues into the recovery."""
        if self._world.now_s < FAULTS_S / 2:
            return None
        outage = self._outage(range(SHARDS))
        self._world.after(1.5 * RETRY_TIMEOUT_S, outage.heal)
        return Injected(f"long {outage.text}", proof=outage.proof)
