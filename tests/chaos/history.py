"""The history of a client: one file with one JSON object for each event, in the order in which the events happened.

Every event has `time` (the machine's monotonic clock in nanoseconds), `process` (the name of the client, which changes
when the client is restarted) and `event`:

    send         value, partition   The value is about to be sent. Without a partition, the producer chooses one.
    ack          value, partition,  librdkafka reports no offset if it infers the success of a batch from the
                 offset             acknowledgement of a later batch.
    fail         value, error       The send definitely failed, so no consumer may read the value.
    unknown      value, error       The outcome of the send is unknown. The value may have been written.
    assign       offsets            The consumer continues from these offsets, which are keyed by partition.
    read         records            The consumer received these [partition, offset, value] triples, in this order.
    error        error              The consumer raised an error or did not reach the end of the topic.
    done                            The consumer has reached the end of the topic.

The events of a group member also have `group`:

    partitions-assigned  partitions   A rebalance assigned these partitions to the member.
    partitions-revoked   partitions   The member gave up these partitions in a rebalance.
    partitions-lost      partitions   The member lost these partitions without a chance to commit.
    processed            records      Like `read`. The group may deliver the records again after a rebalance.
    commit               offsets      The member is about to commit.
    committed            offsets      The preceding commit succeeded.
    commit-unknown       error        The preceding commit raised an error, but may have taken effect.

All events of the queue workload have `group`, which names a queue or a share group. The `ack` of a `put` has no
partition and no offset. A worker makes one call at a time, so each result belongs to the preceding call:

    receive                          The worker is about to lock tasks.
    received                 values  It has locked these tasks, which may be none.
    receive-failed           error   The call raised an error.
    get                              The worker is about to call `Queue.get`.
    removed                  values  The call has removed and returned these tasks, which may be none.
    get-unknown              error   The call raised an error. If it has removed a task, the process puts it back.
    accept, release, reject  values  The worker is about to send this acknowledgement.
    renew                    values  The worker is about to renew these locks.
    confirmed                        The acknowledgement or the renewal succeeded.
    refused                          It definitely failed, because a lock had ended.
    acknowledgement-unknown  error   It raised another error, and may still take effect.
    disconnected                     One of the client's connections has closed. This can happen during a call.
    dead-letter              values  The final worker has read these dead letters. `times` has the time at which
                                     each of them was written.
    error                    error   The preceding error is not retriable.
    done                             The worker has finished, and was not killed.

In the transaction workload, each producer instance is a `process`. Its events belong to its latest transaction:

    init                           The instance is about to call `init_transactions`.
    initialized                    That call has returned.
    begin                          The instance is about to begin a transaction.
    send            topic, ...     As above. It can have a `key`. An output of the stage has its input as `source`.
    ack             topic, ...     As above. It can follow the end of its transaction.
    commit                         The instance is about to commit.
    committed                      The commit succeeded.
    commit-failed                  It definitely failed.
    commit-unknown                 It may have taken effect.
    aborted                        An abort succeeded.
    abortable       error          A call has failed, so the transaction must be aborted.
    fenced          error          A call has failed, because the instance has lost its transactional id.
    error           error          A call has failed with another error that is not retriable.
    read            records        A reader received these records. Their values identify their topics.
    done            offsets        A reader has reached all high watermarks. The expiring topic starts at `offsets`.
    blocked         error          A reader did not reach them in time.

The stage workload also has these events of its operators:

    deployed, scaled, stopped, resent   This operation has succeeded. `value` describes a deployment.
    stop                                The operator is about to stop the stage.
    deploy-broken                       It is about to deploy a class that cannot be constructed, if the stage runs.
    broken-rejected                     That call has raised the error of the constructor.
    broken-accepted                     It has returned without a warning, and no other deployment has overtaken it.
    broken-stored                       After the call, the broken deployment is the stage's current one.
    operation-failed   error            An operation has failed because of a fault or of the other operator.
    error              error            An operation has failed for another reason.
    dead-letter        value, error     At the end, the dead-letter topic has this letter.
    counted            counts           The stage has reported these final numbers.

The operators of the files workload have `deployed`, `scaled`, `stop`, `stopped`, `operation-failed`, `error` and
`counted`, and also `retried`. In the further events of that workload, `value` is the name of a file:

    written      value, counts, rows   The file is complete. `counts` has its number of rows, and `rows` the bad ones.
    interrupted  value                 A fault has killed a process while the target had only a part of the file.
    rows         value, partition,     At the end, the target has the rows from `rows[0]` to `rows[1]` at consecutive
                 offset, rows          places of a partition, from this offset on.
    dead-letter  value, rows           At the end, the dead-letter topic has a letter for this row.
    listed       value, counts         At the end, `list_files` reports these numbers for the file.

In the tiering workload, the run itself records what it observes. The process `final-store` has `read` events for the
records in the Parquet files, and the process `store` has these:

    stored       partition, offset   The files have every record below this offset.
    local-start  partition, offset   Just before the preceding event, the leader's disk started at this offset.
    orphan       value               No manifest lists the file with this key, and it was not deleted in time.

Each process `restored.N` reads a copy of the store that a new cluster has restored. It also has this event:

    restored                         A copy of the store has been restored and read.

A call without a result counts as unknown. The processes named `final...` read all that remains at the end of a run.
"""

from __future__ import annotations

import copy
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec

FINAL_READER_PREFIX = "final"
NS_PER_S = 1_000_000_000


class Position(NamedTuple):
    """The place of a record in the topic. Reports show it as `partition/offset`."""

    partition: int
    offset: int

    def __str__(self) -> str:
        return f"{self.partition}/{self.offset}"


@dataclass(frozen=True)
class Anomaly:
    """A violation of a guarantee. `kind` is a key of the workload's `anomaly_kinds`."""

    kind: str
    text: str


class Event(msgspec.Struct, frozen=True, omit_defaults=True):
    """One line of a history. The module docstring lists the fields of each event."""

    time: int
    process: str
    event: str
    value: str | None = None
    values: list[str] | None = None
    partition: int | None = None
    partitions: list[int] | None = None
    offset: int | None = None
    error: str | None = None
    offsets: dict[str, int] | None = None
    records: list[tuple[int, int, str]] | None = None
    group: str | None = None
    topic: str | None = None
    key: str | None = None
    source: str | None = None
    times: list[int] | None = None
    counts: dict[str, int] | None = None
    rows: list[int] | None = None


class Recorder:
    """Writes the history of one client. The file is unbuffered, so the history survives a kill of the client."""

    def __init__(self, path: Path, process: str, group: str | None = None) -> None:
        self._file = path.open("ab", buffering=0)
        self._process = process
        self._group = group
        self._encoder = msgspec.json.Encoder()
        self._lock = threading.Lock()

    def for_process(self, process: str) -> Recorder:
        """Returns a recorder that writes to the same file under another name."""
        recorder = copy.copy(self)
        recorder._process = process
        return recorder

    def add(self, event: str, **fields: object) -> None:
        """Appends an event with the current time. Any thread may call this method."""
        with self._lock:
            line = Event(time.monotonic_ns(), self._process, event, group=self._group, **fields)  # type: ignore[arg-type]
            self._file.write(self._encoder.encode(line) + b"\n")


def load(paths: Iterable[Path]) -> Iterator[Event]:
    """Yields the events of each file in order. Skips the incomplete last line of a client that was killed."""
    decoder = msgspec.json.Decoder(Event)
    for path in paths:
        for line in path.read_bytes().splitlines(keepends=True):
            if line.endswith(b"\n"):
                yield decoder.decode(line)


def load_directory(directory: Path) -> Iterator[Event]:
    """Yields the events of all histories in a directory."""
    return load(sorted(directory.glob("*.jsonl")))
