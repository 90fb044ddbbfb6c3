"""The samples that the releases wrote, each as one archive. `write_sample.py` shows their content."""

from __future__ import annotations

import atexit
import functools
import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tests.support.env import Env


@dataclass(frozen=True)
class Sample:
    """The sample of a minor release, such as "0.7"."""

    release: str

    def __str__(self) -> str:
        return self.release

    @property
    def archive(self) -> Path:
        return Path(__file__).resolve().with_name("archives") / f"{self.release}.zip"

    @property
    def directory(self) -> Path:
        """The unpacked files, which all tests of this process share. A test must change only a copy of them."""
        return Path(_unpack(self.archive).name)


def damaged_replicas(env: Env) -> list[int]:
    """Returns the brokers with a damaged replica in a sample's crashed cluster."""
    return next(topic for topic in env.admin.describe_health().topics if topic.name == "damaged").partitions[0].damaged


@functools.cache
def _unpack(archive: Path) -> tempfile.TemporaryDirectory[str]:
    directory = tempfile.TemporaryDirectory(prefix="rayqueue-sample-")
    atexit.register(directory.cleanup)
    shutil.unpack_archive(archive, directory.name)
    return directory
