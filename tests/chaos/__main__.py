"""Injects faults into a three-node Ray cluster on this machine. The exit status is 1 if the run finds an anomaly."""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.chaos.features import TOKEN
from tests.chaos.interruption import INTERRUPTED_STATUS, Interrupted, Interruption
from tests.chaos.month.run import DAYS, MIN_DAYS, run_month
from tests.chaos.nemesis import FAULTS, SOURCE_FAULTS, STAGE_FAULTS, STORE_FAULTS
from tests.chaos.run import WORKLOADS, run
from tests.chaos.settings import Settings

# The faults of a store, a stage or a source are scheduled this many times as often, so they overlap with many others.
FAULT_REPEATS = 3


def log(text: str) -> None:
    """Prints a progress message."""
    print(text, file=sys.stderr, flush=True)


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    add = parser.add_argument
    add("seed", type=int, help="Determines the order of the faults and their targets.")
    add(
        "--workload",
        choices=[*WORKLOADS, "month"],
        default="log",
        help="log runs producers, consumers and consumer groups. queue runs a Queue and a share group. "
        "transaction runs transactional producers and an exactly-once loop. stage runs map_topic instead of that loop, "
        "and replaces and scales it at random. files does the same with ingest_files, while files keep arriving. "
        "tiering runs the clients of log on a tiered topic with an unreliable object store. month takes a pipeline "
        "through 30 days of ordinary events. It requires root, and uses only --out and --rounds, which counts its "
        "days. Default: log.",
    )
    add("--seconds", type=float, default=60.0, help="Time for which faults are injected. Default: 60.")
    add("--rounds", type=int, help="Number of rounds, each with at most one fault. Overrides --seconds.")
    add(
        "--clients",
        choices=["native", "kafka"],
        default="native",
        help="With kafka, confluent-kafka produces, and consumes in classic and KIP-848 groups. Default: native.",
    )
    add(
        "--all-features",
        action="store_true",
        help="Also log in as a user with ACLs and quotas, tier the topic, run the console and register schemas.",
    )
    add("--partitions", type=int, default=4, help="Number of partitions of the topic. Default: 4.")
    add("--rate", type=float, default=80.0, help="Values that each producer sends per second. Default: 80.")
    add("--faults", default="", help=f"Comma-separated faults to inject. Default: all of {', '.join(FAULTS)}.")
    add("--direct", action="store_true", help="Connect the processes without a proxy. No links can then be cut.")
    add("--disk", type=int, default=0, metavar="MB", help="Give one node a small disk that fills up. Requires root.")
    add("--standbys", type=int, default=0, help="Number of standby replica actors of each broker. Default: 0.")
    bugs = [name for workload in WORKLOADS.values() for name in workload.planted_bugs]
    add("--planted", default="", choices=bugs, help="Plant a bug that the run must find.")
    add("--out", type=Path, help="Keep report.json, the histories and the logs in this new directory.")
    return parser


def default_faults(args: argparse.Namespace) -> tuple[str, ...]:
    """Returns all faults that a run with these options can inject."""
    faults = [name for name in FAULTS if name not in STORE_FAULTS | STAGE_FAULTS | SOURCE_FAULTS]
    if WORKLOADS[args.workload].needs_store or args.all_features:
        faults += [*STORE_FAULTS] * FAULT_REPEATS
    if WORKLOADS[args.workload].has_stage:
        faults += [*STAGE_FAULTS] * FAULT_REPEATS
    if WORKLOADS[args.workload].has_files:
        faults += [*SOURCE_FAULTS] * FAULT_REPEATS
    if args.direct:
        faults = [name for name in faults if not name.startswith("cut-")]
    if not args.disk:
        faults.remove("fill-disk")
    return tuple(faults)


@contextlib.contextmanager
def workspace(out: Path | None) -> Iterator[tuple[Path, Interruption]]:
    """Yields the directory of a run. The end of the block ends all processes, and deletes a temporary directory."""
    os.environ["RAYQUEUE_VALIDATE"] = "1"  # Ray's processes and the clients inherit this variable.
    directory = out or Path(tempfile.mkdtemp(prefix="rayqueue-chaos-"))
    directory.mkdir(parents=True, exist_ok=True)
    try:
        with Interruption(log) as interruption:
            yield directory.resolve(), interruption
            interruption.raise_if_interrupted()
    finally:
        if out is None:
            shutil.rmtree(directory)


def main() -> int:
    """Performs a run and prints its report. Returns the exit status."""
    parser = build_parser()
    args = parser.parse_args()
    if args.out is not None and args.out.exists():
        parser.error(f"{args.out} already exists. Pass a new directory to --out.")
    try:
        return perform_month(parser, args) if args.workload == "month" else perform_rounds(parser, args)
    except Interrupted:
        log("The run was interrupted, so the histories were not checked.")
        return INTERRUPTED_STATUS


def perform_month(parser: argparse.ArgumentParser, args: argparse.Namespace) -> int:
    days = args.rounds or DAYS
    if days < MIN_DAYS:
        parser.error(f"The workload month needs at least {MIN_DAYS} rounds.")
    if os.geteuid() != 0:
        parser.error("The workload month mounts small disks. Run it as root.")
    with workspace(args.out) as (directory, interruption):
        return 0 if run_month(args.seed, days, directory, log, interruption.install_handlers) else 1


def perform_rounds(parser: argparse.ArgumentParser, args: argparse.Namespace) -> int:
    faults = tuple(args.faults.split(",")) if args.faults else default_faults(args)
    if unknown := set(faults) - set(FAULTS):
        parser.error(f"Unknown faults: {', '.join(sorted(unknown))}. Use --help to list the faults.")
    workload = WORKLOADS[args.workload]
    if args.clients not in workload.client_libraries:
        parser.error(f"The workload {args.workload} supports only --clients {', '.join(workload.client_libraries)}.")
    if args.planted and args.planted not in workload.planted_bugs:
        parser.error(f"The workload {args.workload} can plant only these bugs: {', '.join(workload.planted_bugs)}.")
    settings = Settings(
        seed=args.seed,
        workload=args.workload,
        seconds=args.seconds,
        rounds=args.rounds,
        partitions=args.partitions,
        rate=args.rate,
        faults=faults,
        use_proxy=not args.direct,
        disk_bytes=args.disk << 20,
        planted=args.planted,
        standbys=args.standbys,
        clients=args.clients,
        all_features=args.all_features,
    )
    if settings.all_features:
        os.environ["RAYQUEUE_TOKEN"] = TOKEN
    with workspace(args.out) as (directory, interruption):
        report = run(settings, directory, log, interruption.install_handlers)
    print(report)
    if args.out is not None:
        report.write(args.out / "report.json")
    if settings.planted:
        expected = workload.planted_bugs[settings.planted].anomaly
        if any(anomaly.kind == expected for anomaly in report.anomalies):
            log(f"The run found the planted bug {settings.planted}, as expected.")
            return 0
        log(f"The run did NOT find the planted bug {settings.planted}.")
        return 1
    return 0 if report.valid else 1


if __name__ == "__main__":
    sys.exit(main())
