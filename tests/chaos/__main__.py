"""Injects faults into a three-node Ray cluster on this machine. The exit status is 1 if the run finds an anomaly."""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from pathlib import Path

from tests.chaos.clients import ROLES
from tests.chaos.interruption import STATUS, Interrupted, Interruption
from tests.chaos.nemesis import FAULTS
from tests.chaos.run import PLANTED, Settings, run


def say(text: str) -> None:
    """Prints a progress message."""
    print(text, file=sys.stderr, flush=True)


def arguments() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    add = parser.add_argument
    add("seed", type=int, help="Determines the order of the faults and their targets.")
    add("--seconds", type=float, default=60.0, help="Time for which faults are injected. Default: 60.")
    add("--rounds", type=int, help="Number of rounds, each with at most one fault. Overrides --seconds.")
    add(
        "--clients",
        choices=[*ROLES],
        default="native",
        help="With kafka, confluent-kafka produces, and consumes in classic and KIP-848 groups. Default: native.",
    )
    add("--partitions", type=int, default=4, help="Number of partitions of the topic. Default: 4.")
    add("--rate", type=float, default=80.0, help="Values that each producer sends per second. Default: 80.")
    add("--faults", default="", help=f"Comma-separated faults to inject. Default: all of {', '.join(FAULTS)}.")
    add("--direct", action="store_true", help="Connect the processes without a proxy. No links can then be cut.")
    add("--disk", type=int, default=0, metavar="MB", help="Give one node a small disk that fills up. Requires root.")
    add("--standbys", type=int, default=0, help="Number of standby replica actors of each broker. Default: 0.")
    add("--planted", default="", choices=[*PLANTED], help="Plant a bug that the run must find.")
    add("--out", type=Path, help="Keep report.json, the histories and the logs in this new directory.")
    return parser


def possible(args: argparse.Namespace) -> tuple[str, ...]:
    """The faults that can be injected in such a run."""
    return tuple(
        name
        for name in FAULTS
        if not (name.startswith("cut-") and args.direct) and not (name == "fill-disk" and not args.disk)
    )


def main() -> int:
    """Exit status."""
    parser = arguments()
    args = parser.parse_args()
    faults = tuple(args.faults.split(",")) if args.faults else possible(args)
    if unknown := set(faults) - set(FAULTS):
        parser.error(f"no such fault: {', '.join(sorted(unknown))}")
    if args.out is not None and args.out.exists():
        parser.error(f"{args.out} is there already")
    settings = Settings(
        args.seed,
        args.seconds,
        args.rounds,
        args.partitions,
        args.rate,
        faults,
        not args.direct,
        args.disk << 20,
        args.planted,
        args.standbys,
        args.clients,
    )
    os.environ["RAYQUEUE_VALIDATE"] = "1"  # in all of Ray's processes, and in clients
    directory = args.out or Path(tempfile.mkdtemp(prefix="rayqueue-chaos-"))
    directory.mkdir(parents=True, exist_ok=True)
    try:
        with Interruption(say) as interruption:
            report = run(settings, directory.resolve(), say, interruption.arm)
            interruption.check()
    except Interrupted:
        say("stopped; nothing was judged")
        return STATUS
    finally:
        if args.out is None:
            shutil.rmtree(directory)
    print(report)
    if args.out is not None:
        report.write(args.out / "report.json")
    if settings.planted:
        found = bool(report.anomalies)
        say(f"the planted bug {settings.planted} was {'found, as it must be' if found else 'NOT found'}")
        return 0 if found else 1
    return 0 if report.good else 1


if __name__ == "__main__":
    sys.exit(main())
