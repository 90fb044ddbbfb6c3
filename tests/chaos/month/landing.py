"""Writes the CSV files and the documents of the month, and computes the expected database from them."""

from __future__ import annotations

import base64
import csv
import itertools
import threading
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from tests.chaos.month.pipeline import digest

ROWS_PER_FILE = 200
ROUTE_BYTES = 1200
# A row has each of the two defects with this probability. The source rejects one, and the model the other.
DEFECT_SHARE = 0.0005
DOCUMENTS = 100
MAX_DOCUMENT_BYTES = 20_000
LARGE_DOCUMENT_BYTES = 700_000
FINAL_VERSION_BYTES = 100
EDITS_PER_DELIVERY = 3


@dataclass
class Expectation:
    """What the pipeline must make of the files.

    Attributes:
        database: The value of each row of the database, by name.
        rides: The number of rows of the CSV files that fit their topic.
        malformed: The number of their other rows.
        rejected: The names of the rides that the model rejects.
    """

    database: dict[str, str] = field(default_factory=dict)
    rides: int = 0
    malformed: int = 0
    rejected: set[str] = field(default_factory=set)


class Landing:
    """The directory in which the files arrive. Several threads may call its methods."""

    def __init__(self, directory: Path, seed: int) -> None:
        self._directory = directory
        self._random = Random(seed)
        self._numbers = itertools.count()
        self._lock = threading.RLock()
        self._columns = ["ride", "km", "route"]
        self._csv_files: list[tuple[Path, int]] = []  # Each has its number of columns.
        self._documents: list[Path] = []  # Those that can still change, with the oldest one first.
        for name in ("rides", "documents"):
            (directory / name).mkdir(parents=True)
        for _ in range(DOCUMENTS):
            self._write_document(self._new_document())
        self.add_csv_file()

    def deliver(self) -> None:
        """Adds a CSV file, edits some documents, and deletes or renames the oldest one."""
        with self._lock:
            self.add_csv_file()
            for path in self._random.sample(self._documents, EDITS_PER_DELIVERY):
                self._write_document(path)
            # A later version would hide the loss of this one, so the document never changes again.
            self._write(self._documents.pop(DOCUMENTS // 2), self._random.randbytes(FINAL_VERSION_BYTES))
            self._write_document(self._new_document())
            oldest = self._documents.pop(0)
            if self._random.random() < 0.5:
                oldest.rename(self._new_document())
            else:
                oldest.unlink()
                self._write_document(self._new_document())

    def add_csv_file(self) -> None:
        with self._lock:
            path, content = self.prepare_csv_file()
            self._write(path, content)
            self._csv_files.append((path, len(self._columns)))

    def prepare_csv_file(self) -> tuple[Path, bytes]:
        """Returns the path and the content of a new file, which the caller must write."""
        with self._lock:
            text = ",".join(self._columns) + "\n" + self._rows(len(self._columns))
            return self._directory / "rides" / f"{next(self._numbers):07}.csv", text.encode()

    def add_column(self) -> None:
        with self._lock:
            self._columns.append(f"extra_{len(self._columns)}")

    def append_to_a_file(self) -> None:
        with self._lock:
            path, columns = self._random.choice(self._csv_files)
            with path.open("a", encoding="utf-8") as file:
                file.write(self._rows(columns))

    def touch_files(self) -> None:
        with self._lock:
            for path, _ in self._random.choices(self._csv_files, k=10):
                path.touch()
            for path in self._documents:
                path.touch()

    def enlarge_a_document(self) -> None:
        with self._lock:
            self._write(self._random.choice(self._documents), self._random.randbytes(LARGE_DOCUMENT_BYTES))

    def compute_expectation(self) -> Expectation:
        """Reads the files with the standard library."""
        expected = Expectation({str(path): digest(path.read_bytes()) for path in self._directory.glob("documents/*")})
        for path in self._directory.glob("rides/*"):
            for row in csv.DictReader(path.read_text(encoding="utf-8").splitlines()):
                if row["km"] == "far":
                    expected.malformed += 1
                    continue
                expected.rides += 1
                if float(row["km"]) < 0:
                    expected.rejected.add(row["ride"])
                else:
                    expected.database[row["ride"]] = digest(f"{float(row['km'])} {row['route']}".encode())
        return expected

    def _rows(self, columns: int) -> str:
        lines = []
        for _ in range(ROWS_PER_FILE):
            distances = ["far", "-1", repr(self._random.uniform(0, 50))]
            (km,) = self._random.choices(distances, [DEFECT_SHARE, DEFECT_SHARE, 1])
            route = base64.b64encode(self._random.randbytes(ROUTE_BYTES)).decode()
            fields = [f"{next(self._numbers):07}", km, f'"Zürich, {route}"']
            lines.append(",".join(fields + ["1"] * (columns - len(fields))) + "\n")
        return "".join(lines)

    def _new_document(self) -> Path:
        self._documents.append(self._directory / "documents" / f"{next(self._numbers):07}.pdf")
        return self._documents[-1]

    def _write_document(self, path: Path) -> None:
        self._write(path, self._random.randbytes(self._random.randint(1, MAX_DOCUMENT_BYTES)))

    def _write(self, path: Path, content: bytes) -> None:
        temporary = self._directory / "upload"
        temporary.write_bytes(content)
        temporary.rename(path)
