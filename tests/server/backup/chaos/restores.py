"""Repeatedly kills a pipeline together with Ray, deletes all disks, and restores the cluster from its backup."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from rayqueue.common.format.backup import BackupStore
from tests.chaos.faults.files import COMPRESSED_SEGMENTS, segment_files
from tests.chaos.interruption import INTERRUPTED_STATUS, Interrupted, Interruption
from tests.chaos.processes import ROOT, python_environment
from tests.chaos.waiting import pause
from tests.compat.s3_server import S3Server
from tests.server.backup.chaos.restore_checker import Observations, find_anomalies, summarize
from tests.support.local_ray import QUIET_RAY

STEP_TIMEOUT_S = 300.0
FILE_INTERVAL_S = 0.2
ROWS_PER_FILE = 10
MAX_WORK_S = 8.0
# This share of the rounds has an additional kill, at a random time after its restore has begun.
EARLY_KILL_SHARE = 0.3
MAX_EARLY_KILL_S = 4.0


def log(message: str) -> None:
    print(time.strftime("%H:%M:%S"), message, flush=True)


class Run:
    """Writes the files, and starts and kills the lives of the cluster.

    Attributes:
        rows: The number of rows in the files.
        lives: What each finished life has observed.
        compressed_segments: The number of compressed segments on the disks at the end of the last life.
    """

    def __init__(self, args: argparse.Namespace, directory: Path, store: str, interruption: Interruption) -> None:
        self.rows = 0
        self.lives: list[Observations] = []
        self.compressed_segments = 0
        self._args = args
        self._directory = directory
        self._store = store
        self._interruption = interruption
        self._random = random.Random(args.seed)

    @property
    def _life_directory(self) -> Path:
        return self._directory / f"life-{len(self.lives)}"

    def run(self) -> None:
        (self._directory / "files").mkdir()
        for number in range(self._args.rounds):
            if number and self._random.random() < EARLY_KILL_SHARE:
                self._live("disks/*/data", self._random.uniform(0, MAX_EARLY_KILL_S))
            self._live("backed-up.json", self._random.uniform(0, MAX_WORK_S))
        self._live("final.json", 0, is_last=True)

    def _live(self, awaited_file: str, delay_s: float, is_last: bool = False) -> None:
        """Starts a life, and kills all of its processes some time after a file has appeared."""
        directory = self._life_directory
        directory.mkdir()
        arguments = {"number": len(self.lives), "store": self._store, "is_last": is_last}
        arguments.update(nodes=self._args.nodes, brokers=self._args.brokers)
        command = [
            sys.executable,
            "-m",
            "tests.server.backup.chaos.restore_pipeline",
            str(directory),
            json.dumps(arguments),
        ]
        with tempfile.TemporaryDirectory(prefix="ray") as ray_directory, open(directory / "output.log", "w") as output:
            environment = {**os.environ, **QUIET_RAY, **python_environment()}
            environment.update(RAY_TMPDIR=ray_directory, RAYQUEUE_VALIDATE="1")
            environment.pop("RAY_ADDRESS", None)
            process = subprocess.Popen(command, cwd=ROOT, env=environment, stdout=output, stderr=output)
            try:
                self._feed_until(process, lambda: any(directory.glob(awaited_file)))
                kill_s = time.monotonic() + delay_s
                self._feed_until(process, lambda: time.monotonic() >= kill_s)
            finally:
                self._interruption.kill_processes()
        for path in directory.glob("disks/*/data/logs/*.log"):
            assert "\nAssertionError" not in path.read_text(), f"{path} has a failed assertion."
            path.rename(directory / f"{path.parents[2].name}-{path.name}")
        self.compressed_segments = len(segment_files(directory / "disks", (COMPRESSED_SEGMENTS,)))
        shutil.rmtree(directory / "disks")
        observed = {path.stem: json.loads(path.read_text()) for path in directory.glob("*.json")}
        counts = f"The files have {self.rows} rows, and {self.compressed_segments} segments are compressed."
        log(f"Life {len(self.lives)} has ended. {counts} {summarize(observed)}")
        self.lives.append(observed)

    def _feed_until(self, process: subprocess.Popen[bytes], condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + STEP_TIMEOUT_S
        while not condition():
            if process.poll() is not None or time.monotonic() > deadline:
                output = (self._life_directory / "output.log").read_text()
                raise AssertionError(f"Life {len(self.lives)} has failed or is stuck.\n{output}")
            if (self._life_directory / "deployed.json").exists():
                self._add_file()
            pause(FILE_INTERVAL_S)

    def _add_file(self) -> None:
        temporary = self._directory / "new"
        temporary.write_text("id\n" + "".join(f"{self.rows + number}\n" for number in range(ROWS_PER_FILE)))
        temporary.rename(self._directory / "files" / f"{self.rows:08}.csv")
        self.rows += ROWS_PER_FILE


def count_compressed_pieces(store: BackupStore) -> int:
    """Returns the number of pieces with a compressed slice in the newest backup."""
    index = store.read_index(store.newest().backups[0])
    return sum(piece.saved_bytes > 0 for stored in index.logs for piece in stored.pieces)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.server.backup.chaos.restores", description=__doc__)
    parser.add_argument("seed", type=int, help="The seed for the moments of the kills.")
    parser.add_argument("--rounds", type=int, default=10, help="The number of kills of a working pipeline.")
    parser.add_argument("--nodes", type=int, default=3, help="The number of Ray nodes.")
    parser.add_argument("--brokers", type=int, default=3, help="The number of brokers.")
    parser.add_argument("--s3", action="store_true", help="Use the S3 server of tests/compat instead of a directory.")
    parser.add_argument("--out", type=Path, help="A new directory in which to keep the logs and the store.")
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        directory = Path(args.out or stack.enter_context(tempfile.TemporaryDirectory())).resolve()
        (directory / "store").mkdir(parents=True)
        store = str(directory / "store")
        if args.s3:  # It starts before the block whose processes are killed.
            store = stack.enter_context(S3Server(directory / "store")).uri
        run = Run(args, directory, store, stack.enter_context(Interruption(log)))
        try:
            run.run()
        except Interrupted:
            return INTERRUPTED_STATUS
        pieces = count_compressed_pieces(BackupStore.open(f"{store}/backup"))
    anomalies = find_anomalies(run.rows, run.lives)
    if not run.compressed_segments or not pieces:
        anomalies["no-compression"] = f"Only {run.compressed_segments} segments and {pieces} pieces are compressed."
    for kind, description in anomalies.items():
        log(f"{kind}: {description}")
    if not anomalies:
        log(f"Each of the {run.rows} rows has exactly one result after {len(run.lives) - 1} losses of all disks.")
    return 1 if anomalies else 0


if __name__ == "__main__":
    sys.exit(main())
