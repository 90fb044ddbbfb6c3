"""Writes the files of the files workload. A row has the name of its file and its own number, from 1."""

from __future__ import annotations

import gzip
import itertools
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pyarrow as pa
import pyarrow.parquet as pq

from tests.chaos.history import Recorder
from tests.chaos.waiting import pause

SCHEMA = pa.schema({"file": pa.string(), "row": pa.int32()})
# The column `row` of a bad row is too large for the target. Every format can store that.
BAD_NUMBER = 1 << 40
SUFFIXES = ("csv", "jsonl", "csv.gz", "parquet")
MAX_SMALL_ROWS = 50
MEAN_SMALL_INTERVAL_S = 0.2
BAD_FILE_PROBABILITY = 0.1
LARGE_ROWS = 500_000
LARGE_BAD_ROWS = 10
LARGE_INTERVAL_S = 8.0
# A file that is written in place grows in this many steps. After the longest pause, the source may take it as complete.
GROWTH_STEPS = 4
GROWTH_PAUSES_S = (0.1, 0.5, 1.0, 1.0, 5.0)


class FileWriter:
    """Keeps adding small files, large files and growing files to a directory, on a thread for each kind.

    Args:
        rows_read: Returns the number of rows that the source has read, or 0 if that is unknown. The large files wait
            for the source, so that it can catch up on a busy machine.
    """

    def __init__(self, directory: Path, history: Recorder, seed: int, rows_read: Callable[[], int]) -> None:
        self._rows_read = rows_read
        self._large_files = 0
        self._directory = directory
        self._history = history
        self._stopping = threading.Event()
        kinds = {"small": self._add_small, "large": self._add_large, "growing": self._add_growing}
        self._threads = ThreadPoolExecutor(len(kinds), "file-writer")
        self._writing = [
            self._threads.submit(self._repeat, add, Random(f"{kind} {seed}")) for kind, add in kinds.items()
        ]

    def stop(self) -> None:
        """Completes the current files, and raises the error of a thread."""
        self._stopping.set()
        self._threads.shutdown()
        for writing in self._writing:
            writing.result()

    def _repeat(self, add: Callable[[int, Random], float], random: Random) -> None:
        """Calls `add`, which returns the time until its next call."""
        for number in itertools.count():
            if self._stopping.wait(add(number, random)):
                return

    def _add_small(self, number: int, random: Random) -> float:
        rows = random.randint(1, MAX_SMALL_ROWS)
        bad_rows = [random.randint(1, rows)] if random.random() < BAD_FILE_PROBABILITY else []
        # The names do not arrive in order.
        self._add_by_rename(f"{random.randrange(100)}-{number}.{random.choice(SUFFIXES)}", rows, bad_rows)
        return random.expovariate(1 / MEAN_SMALL_INTERVAL_S)

    def _add_large(self, number: int, random: Random) -> float:
        if self._rows_read() < (self._large_files - 1) * LARGE_ROWS:
            return LARGE_INTERVAL_S
        self._large_files += 1
        bad_rows = random.sample(range(1, LARGE_ROWS + 1), LARGE_BAD_ROWS)
        self._add_by_rename(f"large-{number}.{random.choice(SUFFIXES)}", LARGE_ROWS, bad_rows)
        return LARGE_INTERVAL_S

    def _add_by_rename(self, name: str, rows: int, bad_rows: list[int]) -> None:
        temporary = self._directory / f"{name}.tmp"
        numbers = _row_numbers(rows, bad_rows)
        if name.endswith(".parquet"):
            pq.write_table(pa.table({"file": [name] * rows, "row": numbers}), temporary, row_group_size=50_000)
        else:
            content = b"".join(_lines(name, numbers))
            # A file of less than 1 MB would be read at once, so gzip only wraps the content.
            temporary.write_bytes(gzip.compress(content, compresslevel=0) if name.endswith(".gz") else content)
        temporary.rename(self._directory / name)
        self._history.add("written", value=name, counts={"rows": rows}, rows=bad_rows)

    def _add_growing(self, number: int, random: Random) -> float:
        name = f"growing-{number}.{random.choice(['csv', 'jsonl'])}"
        rows = GROWTH_STEPS * MAX_SMALL_ROWS
        bad_rows = [random.randint(1, rows)]
        lines = _lines(name, _row_numbers(rows, bad_rows))
        with (self._directory / name).open("wb", buffering=0) as file:
            for start in range(0, len(lines), MAX_SMALL_ROWS):
                pause(random.choice(GROWTH_PAUSES_S))
                file.write(b"".join(lines[start : start + MAX_SMALL_ROWS]))
        self._history.add("written", value=name, counts={"rows": rows}, rows=bad_rows)
        return 0.0


def _row_numbers(rows: int, bad_rows: list[int]) -> list[int]:
    numbers = list(range(1, rows + 1))
    for row in bad_rows:
        numbers[row - 1] = BAD_NUMBER
    return numbers


def _lines(name: str, numbers: list[int]) -> list[bytes]:
    encoded = name.encode()
    if name.endswith(".jsonl"):
        return [b'{"file": "%s", "row": %d}\n' % (encoded, number) for number in numbers]
    return [b"file,row\n", *(b"%s,%d\n" % (encoded, number) for number in numbers)]
