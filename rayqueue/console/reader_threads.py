"""Runs the work of a request that reads records on a dedicated thread.

Decoding and filtering take too long for the event loop. The thread runs a generator one step at a time, so a client
that reads slowly slows the generator down, and the memory stays bounded.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from aiohttp import web

from rayqueue.console.reader import TopicReader
from rayqueue.console.visitor import Visitor
from rayqueue.errors import BrokerNotAvailable

log = logging.getLogger(__name__)

T = TypeVar("T")

# Each reader buffers up to about 50 MB.
MAX_READERS = 16
# A live tail never ends, so it starts only while this many readers remain for searches and exports.
RESERVED_READERS = 4


class ReaderThreads:
    """Limits the number of concurrent readers, and stops a reader when its request ends.

    Attributes:
        active: The number of readers that have not been closed yet.
    """

    def __init__(self) -> None:
        self.active = 0
        self._closing: set[asyncio.Future[None]] = set()

    async def run(
        self, visitor: Visitor, work: Callable[[TopicReader], Generator[T]], is_endless: bool = False
    ) -> AsyncGenerator[T]:
        """Yields the results of a generator, which must not yield None. The caller must close the result.

        The generator receives a reader that has the visitor's permissions.

        Raises:
            BrokerNotAvailable: There are too many readers.
        """
        if self.active >= MAX_READERS - (RESERVED_READERS if is_endless else 0):
            raise BrokerNotAvailable(
                f"The console is already serving {self.active} readers. Close a tab, or retry later."
            )
        loop = asyncio.get_running_loop()
        reader = TopicReader(visitor.client_settings())
        steps, thread = work(reader), ThreadPoolExecutor(1, "console-reader")

        def close() -> None:
            with reader:
                steps.close()

        self.active += 1
        try:
            while (result := await loop.run_in_executor(thread, next, steps, None)) is not None:
                yield result
        finally:
            reader.stop()
            closing = loop.run_in_executor(thread, close)
            closing.add_done_callback(self._closed)
            self._closing.add(closing)
            thread.shutdown(wait=False)

    async def wait_closed(self, app: web.Application) -> None:
        """Waits for the readers of the requests that have ended. The application calls it when it stops."""
        if self._closing:
            await asyncio.wait(self._closing)

    def _closed(self, result: asyncio.Future[None]) -> None:
        self.active -= 1
        self._closing.discard(result)
        if (error := result.exception()) is not None:
            log.warning("Failed to close a reader: %r", error)


READERS = web.AppKey("readers", ReaderThreads)
