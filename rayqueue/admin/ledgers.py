"""Reads the ledger of a source, and writes requests to it. `rayqueue.common.protocol.ledger` describes the records."""

# Decision: `Stage.wait` writes a request to each shard, and waits until the group's offsets have passed the requests.
# Reason: A lag of zero can be older than the call. The request starts a listing at once, needs no clock, and outlasts a
#   rebalance and a new deployment.
# Cost: The caller needs the permission to write to the ledger.

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from typing import Any, NamedTuple, get_args

import msgspec

from rayqueue.admin.dead_letters import discard_dead_letters
from rayqueue.admin.runner import Session
from rayqueue.client.admin.stages import describe_stage, list_stages
from rayqueue.common.health.stages import SourceFile, StageStatus, stages_before
from rayqueue.common.protocol.client_json import decode_client_json
from rayqueue.common.protocol.ledger import (
    FILE_PREFIX,
    HEADER_PREFIX,
    POLL_KEY,
    RETRY_PREFIX,
    FileEntry,
    FileState,
    LedgerHeader,
    RetryRequest,
    RetryRows,
    file_uri,
    path_in,
    path_key,
    shard_of,
)
from rayqueue.common.util.commands import advised
from rayqueue.consumer import Consumer
from rayqueue.errors import ConfigError, RequestTimeout
from rayqueue.producer import InternalProducer, Producer

# These files need a person.
FAILED_STATES = ("failed", "changed", "missing", "held")
# A repair of documents fails if their sources write none of them for this time.
REWRITE_TIMEOUT_S = 90.0


class _StoredFile(NamedTuple):
    """The entry of a file as it is when its source has applied the requests, and the shard that stores it."""

    shard: int
    entry: FileEntry


def list_files(session: Session, name: str, states: Iterable[str] | None) -> list[SourceFile]:
    """Implements `AdminClient.list_files`."""
    stage = session.driver.run(describe_stage(session.admin, name))
    wanted = {"waiting", *FAILED_STATES} if states is None else set(_as_list(states))
    if unknown := wanted - set(get_args(FileState)):
        raise ConfigError(f"{unknown.pop()!r} is no state of a file. The states are {', '.join(get_args(FileState))}.")
    files = []
    for path, (_, entry) in sorted(_read_files(session, stage).items()):
        if entry.reported_state in wanted and entry != entry.forgotten():
            failed_rows = len(entry.failed_rows)
            files.append(
                SourceFile(path, entry.reported_state, entry.size, entry.committed_rows, failed_rows, entry.error)
            )
    return files


def retry_files(
    session: Session, name: str, paths: Iterable[str] | None, rows: RetryRows, failed_in: str | None
) -> list[str]:
    """Implements `AdminClient.retry_files`."""
    stage = session.driver.run(describe_stage(session.admin, name))
    if rows not in get_args(RetryRows):
        raise ConfigError(f"rows must be 'missing', 'all', 'none' or 'delete', not {rows!r}.")
    if failed_in is not None:
        if paths is not None or rows != "all":
            raise ConfigError("failed_in chooses whole documents. Pass it with rows='all' and without paths.")
        chosen: list[str] = []
        discard_dead_letters(session, failed_in, lambda keys: chosen.extend(_rewrite(session, stage, failed_in, keys)))
        return chosen
    files = _read_files(session, stage)
    if paths is None and rows == "delete":
        chosen = [path for path, file in sorted(files.items()) if file.entry.awaits_confirmation]
    elif paths is None:
        # The default would decide that each held file is a known one, which can lose its rows.
        states = set(FAILED_STATES) - ({"held"} if rows == "missing" else set())
        chosen = [path for path, file in sorted(files.items()) if file.entry.reported_state in states]
    else:
        chosen = [path.removeprefix(f"{stage.source}/") for path in _as_list(paths)]
    for path in chosen:
        if path not in files:
            raise ConfigError(
                f"The source {stage.label!r} knows no file {path!r}. Pass a path relative to {stage.source}, as "
                "'rayqueue ingest list' shows it."
            )
        if rows == "delete" and not files[path].entry.awaits_confirmation:
            raise ConfigError(
                f"The source {stage.label!r} cannot delete the record of {path!r}. Pass a file that a source with "
                "track_changes reports as missing."
            )
    _request_retries(session, stage, {path: files[path] for path in chosen}, rows)
    return chosen


def _rewrite(session: Session, source: StageStatus, failed_in: str, keys: list[bytes | None]) -> list[str]:
    """Makes the sources of one target write the documents with some keys again, and returns their paths."""
    uris = {(key or b"").decode(errors="replace") for key in keys}
    chosen: dict[StageStatus, dict[str, _StoredFile]] = {}
    stages = session.driver.run(list_stages(session.admin))
    reader = session.driver.run(describe_stage(session.admin, failed_in))
    for writer in stages_before(reader, stages, {stage.source for stage in stages}):
        if writer.kind == "files" and writer.target == source.target:
            chosen[writer] = _find_documents(session, writer, uris)
    if uris - {file_uri(writer.source, path) for writer, files in chosen.items() for path in files}:
        raise ConfigError(
            f"Nothing was changed, because a dead letter has expired, or is no document that has reached its stage "
            f"from a source with track_changes through {source.target}. Run "
            f"{advised('stage replay', failed_in, since='start')} instead."
        )
    live = {file_uri(one.source, path) for one, files in chosen.items() for path in files if files[path].entry.digest}
    with closing(Consumer(session.settings, source.target, auto_offset_reset="latest")) as consumer:
        for writer, files in chosen.items():
            # A source without a record of a document would write a tombstone, which deletes that of another source.
            own = [path for path in files if files[path].entry.digest or file_uri(writer.source, path) not in live]
            _request_retries(session, writer, {path: files[path] for path in own}, "all")
        _await_documents(session, consumer, source, uris)
    return sorted({path for files in chosen.values() for path in files})


def _await_documents(session: Session, target: Consumer, source: StageStatus, uris: set[str]) -> None:
    """Waits for a new record of each document. A request has no effect if no source reads its file."""
    deadline_s = time.monotonic() + REWRITE_TIMEOUT_S
    while uris:
        session.driver.check_usable()
        records = target.consume_arrow(timeout=0.2, columns=["path", "tombstone"])
        if written := uris.intersection(records["path"].to_pylist()):
            uris = uris - written
            deadline_s = time.monotonic() + REWRITE_TIMEOUT_S
        elif time.monotonic() > deadline_s:
            raise RequestTimeout(
                f"The dead letters remain, because no source has written {min(uris)!r} within {REWRITE_TIMEOUT_S:g} s. "
                "The source must be running, its pattern must match the file, and "
                f"{advised('ingest list', source.label)} must not report the file. Check that, and repeat the request."
            )


def _find_documents(session: Session, source: StageStatus, uris: set[str]) -> dict[str, _StoredFile]:
    """Returns the documents in a source's directory, including the deleted ones that its ledger has forgotten."""
    headers = [value for _, key, value in _read_records(session, source.ledger) if key.startswith(HEADER_PREFIX)]
    header = msgspec.json.decode(headers[0], type=LedgerHeader) if headers else None
    if header is None or not header.fixed_options.get("track_changes"):
        return {}
    files = _read_files(session, source)
    known = {file_uri(source.source, path): path for path in files}  # A key escapes a name that is not valid UTF-8.
    root = file_uri(source.source, "")
    paths = [known.get(uri, uri.removeprefix(root)) for uri in uris if uri.startswith(root)]
    return {path: files.get(path, _StoredFile(shard_of(path, header.shards), FileEntry("done"))) for path in paths}


def _request_retries(session: Session, stage: StageStatus, files: Mapping[str, _StoredFile], rows: RetryRows) -> None:
    with Producer(session.settings) as producer:
        for path, (shard, entry) in files.items():
            request = RetryRequest(entry.retries + 1, "missing" if rows == "delete" else rows, rows == "delete")
            producer.produce(stage.ledger, msgspec.json.encode(request), path_key(RETRY_PREFIX, path), partition=shard)


def request_poll(settings: Mapping[str, Any], ledger: str, partitions: int, timeout_s: float) -> dict[int, int]:
    """Asks a source to look for new input now, and returns the offset of the request in each partition.

    Raises:
        RayQueueError: The requests have not been written in time.
    """
    producer = InternalProducer({**settings, "max_block_ms": round(1000 * timeout_s)})
    try:
        futures = [producer.produce(ledger, b"", POLL_KEY, partition=partition) for partition in range(partitions)]
        return {partition: future.result(timeout_s).offset for partition, future in enumerate(futures)}
    except TimeoutError as error:
        raise RequestTimeout(f"Failed to write to the ledger {ledger!r} within {timeout_s:g} s.") from error
    finally:
        producer.close(0)


def _read_files(session: Session, stage: StageStatus) -> dict[str, _StoredFile]:
    if stage.kind != "files":
        raise ConfigError(f"The stage {stage.label!r} reads {stage.source}, not files. Pass a stage of ingest_files.")
    latest = {key: (shard, value) for shard, key, value in _read_records(session, stage.ledger)}
    files = {}
    for key, (shard, value) in latest.items():
        # The entry of a deleted document is a tombstone.
        if key.startswith(FILE_PREFIX) and value and (entry := decode_client_json(value, FileEntry)):
            path = path_in(FILE_PREFIX, key)
            _, requested = latest.get(path_key(RETRY_PREFIX, path), (shard, b""))
            if requested and (request := decode_client_json(requested, RetryRequest)):
                entry = entry.after(request)
            files[path] = _StoredFile(shard, entry)
    return files


def _read_records(session: Session, ledger: str) -> Iterator[tuple[int, bytes, bytes]]:
    """Yields the partition, the key and the value of each committed record."""
    columns = ["partition", "key", "value"]
    with closing(Consumer(session.settings, ledger, auto_offset_reset="earliest", stop_at="latest")) as consumer:
        for table in consumer.iter_batches(columns=columns):
            session.driver.check_usable()
            records = zip(*(table[name].to_pylist() for name in columns), strict=True)
            yield from ((shard, key, value) for shard, key, value in records if key is not None)


def _as_list(values: Any) -> list[str]:
    if isinstance(values, str | os.PathLike):
        values = [values]
    return [os.fspath(value) for value in values]
