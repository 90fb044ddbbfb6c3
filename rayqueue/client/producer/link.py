"""A producer's link to one replica actor: an exchange, and the thread that opens it and reads its answers."""

from __future__ import annotations

import logging
import threading
from collections import deque
from typing import Any, Protocol

import pyarrow as pa

from rayqueue.client.cluster_client import ClusterClient
from rayqueue.errors import BrokerNotAvailable, RayQueueError, RequestTimeout, StorageError, from_code
from rayqueue.net.blocking import BlockingConnection
from rayqueue.net.framing import check_version
from rayqueue.net.shared_memory import ClientMemory
from rayqueue.protocol.api import Empty
from rayqueue.protocol.controller import Endpoint
from rayqueue.protocol.replica import PRODUCE, SHARE_MEMORY, ProduceRequest, ProduceResult

log = logging.getLogger("rayqueue.producer")

Results = list[tuple[int, int, RayQueueError | None]]


class LinkListener(Protocol):
    """Is told what happens to a link, on the link's own thread."""

    def link_opened(self, link: ProduceLink, window: int) -> None: ...

    def link_answered(self, link: ProduceLink, results: Results) -> None: ...

    def link_ended(self, link: ProduceLink, opened: bool, error: RayQueueError) -> None: ...


class ProduceLink:
    """One connection, never reopened. Answers come in the order of the requests.

    Args:
        node: the replica actor.
        cluster: whose connections to use.
        listener: is told of its events.
        client_id: for the server's log.
        timeout_s: for opening.
    """

    def __init__(
        self, node: Endpoint, cluster: ClusterClient, listener: LinkListener, client_id: str, timeout_s: float
    ) -> None:
        self.node = node
        self._cluster = cluster
        self._listener = listener
        self._client_id = client_id
        self._timeout_s = timeout_s
        self.memory: ClientMemory | None = None  # Shared with the server, if it is on this host.
        self._exchange: BlockingConnection | None = None
        # Rows are kept until the server has answered their request, even if the producer has given up their batch:
        # until then the server may read them in the shared memory, and nothing else may be written there.
        self._unanswered: deque[list[pa.Buffer]] = deque()
        self._lock = threading.Lock()
        self._closed = False
        self._thread = threading.Thread(
            target=self._work, name=f"rayqueue-produce-{node.host}:{node.port}", daemon=True
        )

    def __repr__(self) -> str:
        return f"ProduceLink({self.node.host}:{self.node.port})"

    def start(self) -> None:
        """Opens the link, in the background."""
        self._thread.start()

    def send(self, request: ProduceRequest, rows: list[Any]) -> None:
        """Sends a request. BrokerNotAvailable when the link is broken or closed."""
        exchange = self._exchange
        if exchange is None:
            raise BrokerNotAvailable(f"{self!r} is not open")
        if request.acks != 0:
            self._unanswered.append(rows)
        memory = self.memory
        if memory is not None:
            rows = [row for batch, row in zip(request.batches, rows, strict=True) if not memory.refer(batch, row)]
        exchange.send(PRODUCE, request, rows)

    def close(self) -> None:
        """Ends the link; the thread ends soon after."""
        with self._lock:
            self._closed = True
            exchange = self._exchange
        if exchange is not None:
            exchange.close()

    def join(self, timeout_s: float) -> None:
        """Waits for the thread, unless it is the caller."""
        if self._thread is not threading.current_thread() and self._thread.ident is not None:
            self._thread.join(timeout_s)

    def _work(self) -> None:
        opened = False
        try:
            exchange = self._open()
            opened = True
            decode = PRODUCE.decode_response
            self._listener.link_opened(self, exchange.handshake.max_in_flight)
            while True:
                message, _ = exchange.receive()
                if self._unanswered:
                    self._unanswered.popleft()
                self._listener.link_answered(self, [_outcome(result) for result in decode(message).results])
        except RayQueueError as error:
            ended = error
        except Exception as error:
            log.exception("the link to %s:%s failed", self.node.host, self.node.port)
            ended = BrokerNotAvailable(f"the link to {self.node.host}:{self.node.port} failed: {error}")
        if self._exchange is not None:
            self._exchange.close()
        self._listener.link_ended(self, opened, ended)

    def _open(self) -> BlockingConnection:
        node = self.node
        exchange = self._cluster.channel(node.host, node.port).connect(
            self._timeout_s,
            broker_id=node.broker_id,
            incarnation=node.incarnation,
            client_id=self._client_id,
            small_requests=False,
        )
        with self._lock:
            self._exchange = exchange
            closed = self._closed
        if closed:
            raise BrokerNotAvailable("the producer was closed")
        check_version(PRODUCE, exchange.handshake)
        if exchange.is_local:
            try:
                self.memory = ClientMemory(exchange.call(SHARE_MEMORY, Empty(), self._timeout_s))
            except RequestTimeout:
                raise
            except (OSError, ValueError, StorageError) as error:
                log.debug("Failed to share memory with the server, so batches go through the socket: %s", error)
        return exchange


def _outcome(result: ProduceResult) -> tuple[int, int, RayQueueError | None]:
    return result.base_offset, result.timestamp, from_code(result.error, result.message) if result.error else None
