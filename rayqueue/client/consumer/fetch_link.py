"""One fetch exchange: a thread opens it; from then on it is read by whoever waits for records, on their own thread."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Iterator

from rayqueue.client.cluster_client import ClusterClient
from rayqueue.client.consumer.inbox import Closed, Event, Inbox, Opened, Received
from rayqueue.errors import BrokerNotAvailable, ProtocolError, RayQueueError
from rayqueue.net.addresses import is_local_directory
from rayqueue.net.blocking import BlockingConnection
from rayqueue.net.framing import check_version
from rayqueue.protocol.api import Empty
from rayqueue.protocol.controller import Endpoint
from rayqueue.protocol.replica import FETCH, LOCATE_DATA, FetchRequest

log = logging.getLogger("rayqueue.consumer")

# Taken in one go, so that the other streams have their turn.
FRAMES_MAX = 64


class FetchLink:
    """An exchange with a replica actor.

    Attributes:
        unread: there may be more of what has come, so it is to be read again before anybody sleeps.

    The thread that opens it keeps no reference to the consumer, so a consumer that is forgotten can be collected.
    """

    def __init__(
        self, client: ClusterClient, endpoint: Endpoint, inbox: Inbox, client_id: str, cluster_id: str, timeout_s: float
    ) -> None:
        self.endpoint = endpoint
        self._client = client
        self._inbox = inbox
        self._client_id = client_id
        self._cluster_id = cluster_id
        self._data_directory = ""  # The server's, if it is on this host.
        self._checked_paths: set[str] = {""}
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._exchange: BlockingConnection | None = None
        self._closed = False
        self.unread = False
        self._decode = FETCH.decode_response
        self._thread = threading.Thread(target=self._open, name=f"rayqueue-fetch-{endpoint.port}", daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:  # too many threads: this server is tried again later, the others are read on
            inbox.put(Closed(self, endpoint, self._failed(error)))

    def _open(self) -> None:
        try:
            exchange = self._connect()
        except RayQueueError as error:
            self._inbox.put(Closed(self, self.endpoint, error))
            return
        except Exception as error:
            log.exception("opening a stream to %s:%d failed", self.endpoint.host, self.endpoint.port)
            self._inbox.put(Closed(self, self.endpoint, self._failed(error)))
            return
        with self._lock:
            self._exchange = exchange
            closed = self._closed
        if closed:
            exchange.close()
        else:
            self._inbox.put(Opened(self, self.endpoint, bool(self._data_directory)))

    def _connect(self) -> BlockingConnection:
        endpoint = self.endpoint
        connection = self._client.channel(endpoint.host, endpoint.port).connect(
            self._timeout_s,
            cluster_id=self._cluster_id,
            broker_id=endpoint.broker_id,
            incarnation=endpoint.incarnation,
            client_id=self._client_id,
        )
        try:
            check_version(FETCH, connection.handshake)
            directory = connection.call(LOCATE_DATA, Empty(), self._timeout_s)
        except BaseException:
            connection.close()
            raise
        if is_local_directory(directory.path, directory.nonce):
            self._data_directory = directory.path
        return connection

    def _check_path(self, path: str) -> None:
        """Rejects a log directory outside the server's data directory, because the consumer maps the files in it."""
        partitions = os.path.join(self._data_directory, "partitions")
        parent, name = os.path.split(path)
        if not self._data_directory or parent != partitions or name in ("", ".", ".."):
            raise ProtocolError(f"The server named {path!r}, which is outside its data directory.")
        self._checked_paths.add(path)

    def _failed(self, error: Exception) -> RayQueueError:
        return BrokerNotAvailable(f"reading from {self.endpoint.host}:{self.endpoint.port} failed: {error}")

    def fileno(self) -> int:
        """For `select`; -1 when it is not open."""
        return -1 if self._exchange is None else self._exchange.fileno()

    def read(self) -> Iterator[Event]:
        """What has come, without waiting, but not too much at once: see `unread`. `Closed` is the last there is."""
        assert self._exchange is not None, "it is read after Opened"
        self.unread = False
        try:
            for _ in range(FRAMES_MAX):
                received = self._exchange.receive_nowait()
                if received is None:
                    return
                message, rows = received
                response = self._decode(message)
                for part in response.parts:
                    if part.path not in self._checked_paths:
                        self._check_path(part.path)
                yield Received(self, self.endpoint, response, rows)
                if not rows and not self._exchange.buffered:
                    return  # behind a watermark there is seldom more, and the next look finds it
            self.unread = True
        except RayQueueError as error:
            yield self._end(error)
        except Exception as error:
            log.exception("reading from %s:%d failed", self.endpoint.host, self.endpoint.port)
            yield self._end(self._failed(error))

    def interrupted(self) -> None:
        """Gives it up in the middle of a message, whether read or sent."""
        self._inbox.put(self._end(BrokerNotAvailable("an interrupt came while the stream was in use")))

    def _end(self, error: RayQueueError) -> Closed:
        self.close()
        return Closed(self, self.endpoint, error)

    def send(self, request: FetchRequest) -> None:
        """Sends a request; if the stream is broken, its next reader is told."""
        assert self._exchange is not None, "a request follows Opened"
        try:
            self._exchange.send(FETCH, request)
        except RayQueueError as error:
            log.debug("a fetch request to %s:%d was not sent: %s", self.endpoint.host, self.endpoint.port, error)
            self._inbox.put(self._end(error))
        except BaseException:
            self.interrupted()
            raise

    def close(self) -> None:
        """Ends the stream."""
        with self._lock:
            self._closed = True
            exchange = self._exchange
        self._inbox.unwatch(self)
        if exchange is not None:
            exchange.close()

    def join(self, timeout_s: float) -> None:
        """Waits for the thread that opens it to end."""
        if self._thread.ident is not None:
            self._thread.join(timeout_s)
