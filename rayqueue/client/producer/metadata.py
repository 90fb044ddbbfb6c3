"""What a producer asks the brokers: who leads its topics' partitions, and for producer ids.

If a caller needs the answer, it asks on its own thread and waits, for `max.block.ms` at most. Everything else is asked
on a background thread, so that it does not hold up sending.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import TypeVar

from rayqueue.client.cluster_client import ClusterClient
from rayqueue.config.clients import ProducerConfig
from rayqueue.errors import RayQueueError
from rayqueue.protocol.api import Empty
from rayqueue.protocol.controller import INIT_PRODUCER_ID, InitProducerIdResponse, MetadataResponse, TopicInfo

log = logging.getLogger("rayqueue.producer")

T = TypeVar("T")

# After so long without a request, the next one is sent without backoff.
_CALM_S = 1.0


class Metadata:
    """See the module. In the background there is one request at a time, with backoff between repeated ones.

    Args:
        cluster: whom to ask.
        on_topics: takes the topics that were asked for, and the answer, or None when nobody answered.
        on_producer_id: takes a new producer id.
    """

    def __init__(
        self,
        config: ProducerConfig,
        cluster: ClusterClient,
        on_topics: Callable[[list[str], MetadataResponse | None], None],
        on_producer_id: Callable[[InitProducerIdResponse], None],
    ) -> None:
        self._config = config
        self._cluster = cluster
        self._on_topics = on_topics
        self._on_producer_id = on_producer_id
        self._changed = threading.Condition()
        self._topics: dict[str, None] = {}
        self._producer_id = False
        self._stopped = False
        self._attempt = 0
        self._last = 0.0
        self._thread: threading.Thread | None = None

    # --- at once, on the caller's thread ---------------------------------------------------------------------------

    def topic(self, name: str, deadline: float) -> TopicInfo:
        """A topic that may have to be created first. deadline: of `time.monotonic`.

        Raises:
            UnknownTopicOrPartition, InvalidTopic: there is none, and will be none.
            BrokerNotAvailable, RequestTimeout: nobody told in time.
        """
        return self._ask(deadline, lambda left: self._cluster.topic(name, auto_create=True, timeout_s=left))

    def ask_producer_id(self, deadline: float) -> None:
        """Gets a producer id. Raises as `topic`."""
        self._on_producer_id(self._ask(deadline, self._new_producer_id))

    def look_again(self, name: str) -> None:
        """Brings a topic's metadata up to date. Raises as `topic`."""
        deadline = time.monotonic() + self._config.max_block_ms / 1000
        self._on_topics([name], self._ask(deadline, lambda left: self._cluster.refresh([name], timeout_s=left)))

    def _ask(self, deadline: float, call: Callable[[float], T]) -> T:
        """`call(seconds)`, each try within `request.timeout.ms`, again and again until the deadline."""
        one_s = self._config.request_timeout_ms / 1000
        left = max(0.0, deadline - time.monotonic())
        try:
            return self._cluster.retry(lambda left: call(min(left, one_s)), left)
        except RayQueueError as error:
            if not error.retriable:
                raise
            raise type(error)(
                f"{error} (produce tried for max.block.ms={self._config.max_block_ms})"
            ) from error.__cause__

    def _new_producer_id(self, timeout_s: float | None = None) -> InitProducerIdResponse:
        return self._cluster.call_broker(INIT_PRODUCER_ID, Empty(), timeout_s)

    # --- soon, in the background -----------------------------------------------------------------------------------

    def refresh(self, topic: str) -> None:
        """Asks for a topic's metadata, soon."""
        self._note(lambda: self._topics.setdefault(topic))

    def renew_producer_id(self) -> None:
        """Asks for a producer id, soon."""
        self._note(lambda: setattr(self, "_producer_id", True))

    def _note(self, note: Callable[[], None]) -> None:
        with self._changed:
            note()
            if self._thread is None and not self._stopped:
                self._thread = threading.Thread(target=self._work, name="rayqueue-producer-metadata", daemon=True)
                self._thread.start()
            self._changed.notify()

    def stop(self) -> None:
        """Ends the thread."""
        with self._changed:
            self._stopped = True
            self._changed.notify()

    def join(self, timeout_s: float) -> None:
        """Waits for the thread, unless it is the caller or was never started."""
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(timeout_s)

    def _work(self) -> None:
        while self._wait():
            with self._changed:
                topics, self._topics = list(self._topics), {}
                producer_id, self._producer_id = self._producer_id, False
            if topics:
                self._on_topics(topics, self._refreshed(topics))
            if producer_id:
                self._renew_producer_id()

    def _wait(self) -> bool:
        """Until there is something to do and the backoff has passed; False: stop."""
        with self._changed:
            self._changed.wait_for(lambda: self._stopped or self._topics or self._producer_id)
            self._attempt = 0 if time.monotonic() - self._last > _CALM_S else self._attempt + 1
            pause = self._cluster.backoff(self._attempt - 1) if self._attempt else 0.0
            due = self._last + pause
            self._changed.wait_for(lambda: self._stopped, max(0.0, due - time.monotonic()))
            self._last = time.monotonic()
            return not self._stopped

    def _refreshed(self, topics: list[str]) -> MetadataResponse | None:
        try:
            return self._cluster.refresh(topics)
        except RayQueueError as error:
            if not self._stopped:  # else the closed client says so
                log.warning("no metadata of %s: %s", ", ".join(topics), error)
            return None

    def _renew_producer_id(self) -> None:
        try:
            self._on_producer_id(self._new_producer_id())
        except RayQueueError as error:
            if not self._stopped:
                log.warning("no producer id: %s", error)
            with self._changed:
                self._producer_id = True
