"""Producer ids that follow from the work: who does it again, or at the same time, is the same producer to the logs.

::

    bit 62  61  60  59                21  20            0
         0   1   0  write id (39 bits)    task (21 bits)     a task of a write job
         0   1   1  hash of a name (60 bits)                 work that has a name of its own

A write id is a producer id that a broker gave for it, so no two jobs of a cluster have the same.
"""

from __future__ import annotations

import hashlib

from rayqueue.errors import ConfigError
from rayqueue.protocol.replica import WRITER_PRODUCER_BASE

TASK_BITS = 21
WRITE_BITS = 39
_NAMED = WRITER_PRODUCER_BASE | 1 << 60


def task_producer(write_id: int, task: int) -> int:
    """The producer id of a task (numbered from 0) of a write job.

    Raises:
        ConfigError: there is no such write id, or a job cannot have so many tasks.
    """
    first, last = producers_of(write_id)
    if not 0 <= task <= last - first:
        raise ConfigError(
            f"A write supports at most {last - first + 1} tasks, but this is task {task}. Use larger blocks."
        )
    return first + task


def named_producer(name: str) -> int:
    """The producer id of work with this name."""
    digest = hashlib.blake2b(name.encode(), digest_size=8).digest()
    return _NAMED | int.from_bytes(digest, "big") >> 4


def producers_of(write_id: int) -> tuple[int, int]:
    """The first and the last producer id of a write job.

    Raises:
        ConfigError: there is no such write id.
    """
    if isinstance(write_id, bool) or not isinstance(write_id, int) or not 0 <= write_id < 1 << WRITE_BITS:
        raise ConfigError(f"{write_id!r} is not a write id. Use the id that write_topic returned or logged.")
    first = WRITER_PRODUCER_BASE | write_id << TASK_BITS
    return first, first | (1 << TASK_BITS) - 1
