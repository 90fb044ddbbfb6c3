"""Other programs that take the ports of stopped processes."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress

from rayqueue import AdminClient

HOST = "127.0.0.1"
HTTP_RESPONSE = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n"


def ports_of_broker(admin: AdminClient, broker_id: int) -> list[int]:
    """Returns the port of a broker, and then those of its replica actors and its group coordinator."""
    name = f"broker {broker_id}"
    processes = [one for one in admin.describe_health().processes if f"{one.name} ".startswith(f"{name} ")]
    return [int(one.endpoint.rpartition(":")[2]) for one in sorted(processes, key=lambda one: one.name != name)]


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            writer.write(data)


@contextmanager
def foreign_server(ports: Iterable[int], behaviour: bytes | int = HTTP_RESPONSE) -> Iterator[list[object]]:
    """Listens on ports until the block ends, and yields a list that gets an entry for each connection.

    Args:
        ports: The ports.
        behaviour: The bytes that the server sends before it falls silent, or the port of a server that it stands for.
    """
    writers: list[asyncio.StreamWriter] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        if isinstance(behaviour, bytes):
            writer.write(behaviour)
            return
        target_reader, target_writer = await asyncio.open_connection(HOST, behaviour)
        await asyncio.gather(_copy(reader, target_writer), _copy(target_reader, writer))

    async def stop() -> None:
        for server in servers:
            server.close()
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            for writer in writers:
                writer.transport.abort()
            await asyncio.wait(others, timeout=0.01)
        for writer in writers:
            writer.transport.abort()
        await asyncio.sleep(0)  # The transports close their sockets in the next iteration.

    with closing(asyncio.new_event_loop()) as loop:
        servers = [loop.run_until_complete(asyncio.start_server(serve, HOST, port)) for port in ports]
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield writers
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.run_until_complete(stop())
