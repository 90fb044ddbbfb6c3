"""Runs the simulations of Raft, the coordinators, partitions, groups, transactions, stages, sources, holds and backups.

The same seed always produces the same run.
"""

from __future__ import annotations

import argparse
import gc
import logging
import signal
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from multiprocessing import get_context
from typing import Any

from rayqueue.actors.runtime.cpus import usable_cpus
from tests.client.queue.simulation import mutants as shares_mutants, simulation as shares
from tests.client.queue.simulation.worker_pool import WorkerPool
from tests.pipelines.sources.simulation import mutants as sources_mutants, simulation as sources
from tests.pipelines.sources.simulation.documents import Documents
from tests.pipelines.sources.simulation.files import Files, OverwrittenFiles
from tests.pipelines.sources.simulation.kafka import Kafka
from tests.pipelines.sources.simulation.moved_files import MovedFiles, MovedObjects
from tests.pipelines.stages.simulation import mutants as stages_mutants, simulation as stages, trials
from tests.pipelines.stages.simulation.control import mutants as releases_mutants, simulation as releases
from tests.server.backlog.simulation import holds, mutants as holds_mutants, retention
from tests.server.backup.simulation import mutants as backups_mutants, simulation as backups
from tests.server.controller.simulation import simulation as coordinators
from tests.server.groups.simulation import mutants as groups_mutants, simulation as groups
from tests.server.raft.simulation import mutants as quorum_mutants, simulation as quorum
from tests.server.replication.simulation import (
    mutants as partitions_mutants,
    power_failures,
    simulation as partitions,
    two_faults,
)
from tests.server.transactions.simulation import mutants as transactions_mutants, simulation as transactions
from tests.simulation.framework import Mutants, Result, planted

SIMULATIONS: Mapping[str, Any] = {
    "quorum": quorum.Simulation,
    "coordinators": coordinators.Simulation,
    "partitions": partitions.Simulation,
    "typed-partitions": partial(partitions.Simulation, typed=True),
    "tiered-partitions": partial(partitions.Simulation, tiered=True),
    "two-faults": two_faults.TwoFaults,
    "power-failures": power_failures.PowerFailures,
    "groups": groups.Simulation,
    "kafka-groups": partial(groups.Simulation, kafka=True),
    "shares": shares.Simulation,
    "queue-workers": WorkerPool,
    "transactions": transactions.Simulation,
    "stages": stages.Simulation,
    "stage-trials": trials.Simulation,
    "stage-releases": releases.Simulation,
    "file-sources": partial(sources.Simulation, Files),
    "overwritten-file-sources": partial(sources.Simulation, OverwrittenFiles),
    "moved-file-sources": partial(sources.Simulation, MovedFiles),
    "moved-object-sources": partial(sources.Simulation, MovedObjects),
    "document-sources": partial(sources.Simulation, Documents),
    "kafka-sources": partial(sources.Simulation, Kafka),
    "holds": holds.Simulation,
    "held-partitions": retention.Simulation,
    "backups": backups.Simulation,
}
MUTANTS: Mapping[str, Mutants] = {
    "quorum": quorum_mutants.MUTANTS,
    "coordinators": coordinators.MUTANTS,
    "partitions": partitions_mutants.MUTANTS,
    "typed-partitions": partitions_mutants.TYPED_MUTANTS,
    "tiered-partitions": partitions_mutants.TIERED_MUTANTS,
    "two-faults": partitions_mutants.TWO_FAULT_MUTANTS,
    "power-failures": partitions_mutants.POWER_FAILURE_MUTANTS,
    "groups": groups_mutants.MUTANTS,
    "kafka-groups": groups_mutants.MUTANTS,
    "shares": shares_mutants.MUTANTS,
    "queue-workers": shares_mutants.WORKER_MUTANTS,
    "transactions": transactions_mutants.MUTANTS,
    "stages": stages_mutants.MUTANTS,
    "stage-trials": stages_mutants.TRIAL_MUTANTS,
    "stage-releases": releases_mutants.MUTANTS,
    "file-sources": sources_mutants.FILE_MUTANTS,
    "overwritten-file-sources": sources_mutants.OVERWRITE_MUTANTS,
    "moved-file-sources": sources_mutants.MOVE_MUTANTS,
    "moved-object-sources": sources_mutants.OBJECT_MUTANTS,
    "document-sources": sources_mutants.DOCUMENT_MUTANTS,
    "kafka-sources": sources_mutants.KAFKA_MUTANTS,
    "holds": holds_mutants.HOLD_MUTANTS,
    "held-partitions": holds_mutants.RETENTION_MUTANTS,
    "backups": backups_mutants.MUTANTS,
}


def _run(seed: int, name: str, trace: bool, kinds: list[str]) -> Result:
    logging.getLogger("rayqueue").setLevel(logging.ERROR)  # The injected faults cause many warnings.
    logging.getLogger("rayqueue.server.coordinator_runtime").setLevel(
        logging.CRITICAL
    )  # They also make loads fail repeatedly.
    result: Result = SIMULATIONS[name](seed, trace, kinds).run()
    return result


def results(name: str, seeds: range, jobs: int, trace: bool, kinds: list[str]) -> Iterator[Result]:
    """Yields the result of each seed in order. `jobs` is the number of processes, or 0 for one per core."""
    run = partial(_run, name=name, trace=trace, kinds=kinds)
    if jobs == 1 or len(seeds) == 1:
        yield from map(run, seeds)
        return
    with get_context("fork").Pool(jobs or usable_cpus()) as pool:
        yield from pool.imap(run, seeds, chunksize=4)


def _report(result: Result, args: argparse.Namespace) -> None:
    if args.verbose:
        print("\n".join(result.trace))
    if args.count == 1:
        print("\n".join(f"fault: {line}" for line in result.faults))
    if result.problem or args.count == 1:
        print(result.describe(), flush=True)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("seed", type=int)
    parser.add_argument("--only", choices=SIMULATIONS, help="run only this simulation")
    parser.add_argument("--count", type=int, default=1, help="number of consecutive seeds to run")
    parser.add_argument("--jobs", type=int, default=0, help="number of processes (default: one per core)")
    parser.add_argument("--faults", default="", help="comma-separated kinds of faults (needs --only)")
    parser.add_argument("--mutant", help="bug to plant, or `?` to list them (needs --only)")
    parser.add_argument("-v", "--verbose", action="store_true", help="print the trace")
    return parser


def main() -> int:
    """Returns the exit status, which is 1 if any run failed."""
    parser = _parser()
    args = parser.parse_args()
    if not args.only and (args.faults or args.mutant):
        parser.error("--faults and --mutant need --only, because each simulation has its own")
    if args.mutant and args.mutant not in MUTANTS[args.only]:
        parser.error(f"the bugs of {args.only} are: {'; '.join(MUTANTS[args.only])}")
    gc.set_threshold(200_000, 20, 20)  # A run creates many small objects and few cycles.
    seeds = range(args.seed, args.seed + args.count)
    kinds = [kind for kind in args.faults.split(",") if kind]
    failed = 0
    with ExitStack() as stack:
        if args.mutant:
            stack.enter_context(planted(MUTANTS[args.only], args.mutant))
        for name in [args.only] if args.only else SIMULATIONS:
            started, before = time.monotonic(), failed
            for result in results(name, seeds, args.jobs, args.verbose, kinds):
                _report(result, args)
                failed += bool(result.problem)
            if args.count > 1:
                rate = args.count / (time.monotonic() - started) * 60
                print(f"{name}: {args.count} seeds, {failed - before} failed, {rate:.0f} per minute", flush=True)
    return min(failed, 1)


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # `-v | head` must not print a traceback.
    sys.exit(main())
