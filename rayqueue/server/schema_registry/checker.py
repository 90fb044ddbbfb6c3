"""`SchemaChecker`, which parses and compares schemas in a child process.

The libraries hold the GIL, and a hostile schema can make them recurse, loop or allocate without bounds. The process has
limits for its time and memory, and is replaced after it has exceeded one. It starts with the first check, and exits
when it has been idle for a while. Each message on its pipes is a size and a MessagePack struct.
"""

# Decision: A broker starts a process for the checks when it needs one. Only that process and the clients that decode
#   records import the libraries for Protobuf and JSON Schema.
# Reason: A check holds the GIL, and a small schema can make it run indefinitely. A thread cannot be stopped.
# Cost: The first registration waits for the process to start.

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import struct
import subprocess
import sys
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from typing import IO
from weakref import WeakValueDictionary

import msgspec

from rayqueue.common.schemas.subjects import Compatibility, CompatibilityPolicy, LinkedSchema
from rayqueue.errors import BrokerNotAvailable, InvalidSchema, MissingDependency

log = logging.getLogger(__name__)

MAX_CPU_S = 10.0
MAX_MEMORY_BYTES = 1 << 30
# This limit ends a check that hangs, or that gets no time on an overloaded node.
TIMEOUT_S = 60.0
MAX_QUEUE_WAIT_S = 30.0
IDLE_S = 60.0
# The id of the new schema in a `CheckRequest`. No stored schema has it.
NEW_SCHEMA_ID = 0

_SIZE = struct.Struct(">I")


class CheckRequest(msgspec.Struct):
    """A new schema, and the versions with which it must be compatible.

    Attributes:
        schemas: The new schema and all the stored ones that the check needs.
        versions: The number and the schema id of each earlier version.
        rejects_flaws: Whether to reject a flaw that those versions do not have. See `ParsedSchema`.
        normalizes: Whether the client has asked for normalization.
    """

    schemas: list[LinkedSchema]
    versions: list[tuple[int, int]] = []
    level: Compatibility = Compatibility.NONE
    policy: CompatibilityPolicy = CompatibilityPolicy.STRICT
    rejects_flaws: bool = False
    normalizes: bool = False


class CheckResult(msgspec.Struct):
    """The outcome of a check. The first three fields are those of `StoredSchema`.

    Attributes:
        digest: A hash of the schema's normal form.
        problems: The reasons why the schema is not compatible.
        error: The reason why the schema is invalid, or "".
        missing_dependency: The reason why the process cannot check such a schema, or "".
    """

    text: str = ""
    descriptor: str = ""
    digest: bytes = b""
    problems: list[str] = []
    error: str = ""
    missing_dependency: str = ""


def write_message(pipe: IO[bytes], message: msgspec.Struct) -> None:
    """Sends a message."""
    data = msgspec.msgpack.encode(message)
    pipe.write(_SIZE.pack(len(data)))
    pipe.write(data)
    pipe.flush()


def read_message(pipe: IO[bytes]) -> bytes | None:
    """Returns the next message, or None if the other process has closed the pipe."""
    if len(header := pipe.read(_SIZE.size)) < _SIZE.size:
        return None
    (size,) = _SIZE.unpack(header)
    return data if len(data := pipe.read(size)) == size else None


class SchemaChecker:
    """Runs one check at a time. It must be used on the loop."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "schema-checker")
        self._worker: subprocess.Popen[bytes] | None = None
        self._turn = asyncio.Lock()
        self._user_turns: WeakValueDictionary[str | None, asyncio.Lock] = WeakValueDictionary()
        self._timer: asyncio.TimerHandle | None = None

    @contextlib.asynccontextmanager
    async def turn(self, user: str | None) -> AsyncIterator[None]:
        """Waits until the caller may use `check`. The users take turns, however many requests each of them sends.

        Raises:
            BrokerNotAvailable: Too many other checks are waiting.
        """
        async with contextlib.AsyncExitStack() as locks:
            try:
                async with asyncio.timeout(MAX_QUEUE_WAIT_S):
                    await locks.enter_async_context(self._user_turns.setdefault(user, asyncio.Lock()))
                    await locks.enter_async_context(self._turn)
            except TimeoutError:
                raise BrokerNotAvailable("The broker has too many schemas to check. Retry later.") from None
            yield

    async def check(self, request: CheckRequest) -> CheckResult:
        """Checks a schema. The caller must have the turn.

        Raises:
            InvalidSchema: The schema is invalid, or its check has exceeded a limit.
            MissingDependency: The broker's node lacks the parser.
            BrokerNotAvailable: The process has failed for another reason.
        """
        self._stop_worker_after(TIMEOUT_S)
        try:
            result = await asyncio.get_running_loop().run_in_executor(self._thread, self._exchange, request)
        finally:
            self._stop_worker_after(IDLE_S)
        if result.missing_dependency:
            self._stop_worker()  # It may have loaded a part of an old package. The next process finds the new one.
            raise MissingDependency(f"The broker's node lacks a package. {result.missing_dependency}")
        if result.error:
            raise InvalidSchema(result.error)
        return result

    def close(self) -> None:
        """Ends the process, even during a check. Call it after the last caller has ended."""
        if self._timer is not None:
            self._timer.cancel()
        self._stop_worker()
        self._thread.shutdown(wait=False)

    def _stop_worker_after(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._stop_worker)

    def _stop_worker(self) -> None:
        if (worker := self._worker) is not None:
            worker.kill()
        self._thread.submit(self._discard_worker)

    # The following methods run on the thread.

    def _exchange(self, request: CheckRequest) -> CheckResult:
        if self._worker is not None and self._worker.poll() is not None:
            self._discard_worker()
        try:
            worker = self._worker = self._worker or _start_worker()
            assert worker.stdin is not None and worker.stdout is not None
            write_message(worker.stdin, request)
            data = read_message(worker.stdout)
        except OSError as error:
            self._discard_worker()
            raise BrokerNotAvailable(f"Failed to run the process that checks schemas: {error}") from error
        if data is not None:
            return msgspec.msgpack.decode(data, type=CheckResult)
        status = self._discard_worker()
        log.warning("The process that checks schemas has exited with status %s", status)
        if status in (-signal.SIGPROF, -signal.SIGSEGV, -signal.SIGABRT):
            raise InvalidSchema(
                f"The schema cannot be checked within {MAX_CPU_S:g} s and {MAX_MEMORY_BYTES >> 20} MiB. Simplify it, "
                "or use a level of compatibility that compares fewer versions."
            )
        raise BrokerNotAvailable("The process that checks schemas has failed. See the broker's log, and retry.")

    def _discard_worker(self) -> int | None:
        """Ends the process, and returns its exit status."""
        worker, self._worker = self._worker, None
        if worker is None:
            return None
        with contextlib.suppress(BrokenPipeError), worker:  # A part of a request may be left in the buffer.
            worker.kill()
        return worker.wait()


def _start_worker() -> subprocess.Popen[bytes]:
    environment = {
        # The broker's other variables can contain credentials.
        **{name: value for name, value in os.environ.items() if name.startswith(("LD_", "DYLD_", "TMPDIR"))},
        "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path)),
    }
    command = [sys.executable, "-P", "-m", "rayqueue.server.schema_registry.worker", str(MAX_CPU_S)]
    pipe = subprocess.PIPE
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment, process_group=0)
