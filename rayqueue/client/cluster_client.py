"""What every client shares: finding the cluster, its metadata, its connections, and trying again.

Not pure: it locks, waits, and imports `rayqueue.cluster` (so Ray) when, and only when, the address is "auto".
"""

from __future__ import annotations

import difflib
import logging
import math
import os
import random
import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar

from rayqueue.backoff import doubled
from rayqueue.client.discovery import discover
from rayqueue.config import settings
from rayqueue.config.clients import CommonConfig
from rayqueue.config.names import check_topic_name
from rayqueue.errors import BrokerNotAvailable, RayQueueError, RequestTimeout, UnknownTopicOrPartition
from rayqueue.net.addresses import parse_addresses
from rayqueue.net.blocking import BlockingClient
from rayqueue.protocol.api import Api
from rayqueue.protocol.controller import METADATA, MetadataRequest, MetadataResponse, PartitionInfo, TopicInfo

T = TypeVar("T")

log = logging.getLogger(__name__)

# A broker that does not answer in this time is passed over, and others are asked first for a while; when none answers
# they are given twice the time, and so on. One that waits for topics to be created has all the time there is.
BROKER_PATIENCE_S = 1.0
SHUN_S = 30.0
# A caller may wait a minute for an answer that never comes, as from a wrong address: the reason is logged after this.
SILENCE_MAX_S = 3.0


class ClusterClient:
    """Metadata and connections of one cluster; safe for many threads.

    Args:
        config: the client's settings. Nothing is connected before the first call.

    Raises:
        ConfigError: `bootstrap.servers` are no addresses.
    """

    def __init__(self, config: CommonConfig) -> None:
        self._config = config
        self._lock = threading.RLock()
        servers = config.bootstrap_servers
        self._bootstrap = None if servers == "auto" else parse_addresses(servers)
        self._token = config.token or settings.token(os.environ.get("RAYQUEUE_TOKEN", "")) or None
        self._latest: MetadataResponse | None = None
        self._newest = ("", -1)  # the cluster, and the highest index of its metadata that a broker has answered with
        self._topics: dict[str, tuple[float, TopicInfo]] = {}
        self._shunned: dict[tuple[str, int], float] = {}  # brokers that did not answer, and until when
        self._random = random.Random()
        self._pid = os.getpid()
        self._closed = False
        self._told = False  # that calls fail, since the last one that did not

    def __repr__(self) -> str:
        return f"ClusterClient({self._config.bootstrap_servers!r})"

    # --- addresses and connections ---------------------------------------------------------------------------------

    @property
    def token(self) -> str | None:
        """The token sent with every call, or None."""
        return self._token

    def bootstrap(self) -> list[tuple[str, int]]:
        """The addresses to begin with; for "auto" the cluster's, found through Ray.

        Raises:
            ClusterNotRunning: "auto", and Ray knows no cluster of that name.
        """
        with self._lock:
            if self._bootstrap is None:
                servers, (token, *_) = discover(self._config)
                self._token = self._token or token
                self._bootstrap = parse_addresses(servers)
            return self._bootstrap

    def channel(self, host: str, port: int) -> BlockingClient:
        """Returns the object that opens connections to a server."""
        if self._closed:
            raise RayQueueError("The client is closed. Create a new one.")
        return BlockingClient(host, port, self._token, self._config.socket_connection_setup_timeout_ms / 1000)

    def check_process(self) -> None:
        """Raises an error in a forked child, where the threads of the client do not exist."""
        if self.is_forked:
            raise RayQueueError("A client cannot be used after a fork. Create a new one in the child process.")

    @property
    def is_forked(self) -> bool:
        """Whether this is a forked child, where all of it is the parent's."""
        return os.getpid() != self._pid

    def close(self) -> None:
        """Rejects all further calls."""
        self._closed = True

    @property
    def request_timeout_s(self) -> float:
        """How long one request may take."""
        return self._config.request_timeout_ms / 1000

    # --- trying again ----------------------------------------------------------------------------------------------

    def backoff(self, attempt: int) -> float:
        """Seconds to wait before try number `attempt` + 1: doubled each time, with a fifth of jitter (KIP-580)."""
        base = doubled(self._config.retry_backoff_ms, attempt, self._config.retry_backoff_max_ms)
        return base * self._random.uniform(0.8, 1.2) / 1000

    def retry(self, call: Callable[[float], T], timeout_s: float | None = None) -> T:
        """Runs `call(seconds left)` until it succeeds, fails for good, or time is out (then its last error)."""
        self.check_process()
        began = time.monotonic()
        deadline = began + (timeout_s if timeout_s is not None else self._config.request_timeout_ms / 1000)
        attempt = 0
        while True:
            try:
                result = call(max(0.001, deadline - time.monotonic()))
                self._told = False
                return result
            except RayQueueError as error:
                wait = self.backoff(attempt)
                if not error.retriable or self._closed or time.monotonic() + wait >= deadline:
                    raise
                attempt += 1
                if not self._told and time.monotonic() - began > SILENCE_MAX_S:
                    self._told = True
                    log.warning("Still retrying after an error: %s", error)
                time.sleep(wait)

    def call_broker(
        self,
        api: Api[Any, T],
        request: Any,
        timeout_s: float | None = None,
        check: Callable[[T], None] = lambda answer: None,
    ) -> T:
        """Sends a request to any broker that answers; one that did not answer may carry it out all the same. check:
        raises a retriable error if the answer will not do."""
        patience_s = math.inf if getattr(request, "auto_create", False) else BROKER_PATIENCE_S

        def once(left: float) -> T:
            nonlocal patience_s
            each_s, patience_s = min(left, patience_s), 2 * patience_s
            answer = self._any_broker(api, request, each_s)
            check(answer)
            return answer

        return self.retry(once, timeout_s)

    def _any_broker(self, api: Api[Any, T], request: Any, each_s: float) -> T:
        known = [(b.host, b.port) for b in self._latest.brokers if b.alive] if self._latest else []
        addresses = list(dict.fromkeys([*known, *self.bootstrap()]))
        self._random.shuffle(addresses)
        now = time.monotonic()
        addresses.sort(key=lambda address: self._shunned.get(address, 0.0) > now)
        last: RayQueueError | None = None
        for host, port in addresses:
            try:
                return self.channel(host, port).call(api, request, each_s)
            except BrokerNotAvailable as error:
                last = error
            except RequestTimeout as error:
                last = error
                self._shunned[host, port] = time.monotonic() + SHUN_S
        tried = ", ".join(f"{host}:{port}" for host, port in addresses)
        raise BrokerNotAvailable(
            f"Cannot reach a broker at {tried}. Run `rayqueue status` to check the cluster and its address."
        ) from last

    def call_coordinator(self, api: Api[Any, T], request: Any, timeout_s: float | None = None) -> T:
        """One request to the active coordinator, which any broker names; asked again when it is another one by now."""

        def once(left: float) -> T:
            metadata = self.refresh([], timeout_s=left)
            address = metadata.coordinator_host, metadata.coordinator_port
            return self.channel(*address).call(api, request, left)

        return self.retry(once, timeout_s)

    # --- metadata --------------------------------------------------------------------------------------------------

    def refresh(
        self,
        topics: list[str] | None = None,
        min_index: int = -1,
        auto_create: bool = False,
        timeout_s: float | None = None,
    ) -> MetadataResponse:
        """Asks a broker for metadata. Metadata of topics that is older than what this client has seen is refused: a
        broker that is cut off from the coordinators still answers, but does not know of newer topics.

        Args:
            topics: whose to bring; None for all, [] for the brokers only.
            min_index: metadata index the broker's image must have reached (it waits a little).
            auto_create: let the broker create what is missing, if it is set up to.
            timeout_s: how long to try; None: `request.timeout.ms`.
        """

        def take(answer: MetadataResponse) -> None:
            with self._lock:
                if not self.is_outdated(answer):
                    self._learn(answer, topics)
                elif topics != []:
                    raise BrokerNotAvailable(
                        "All reachable brokers have lost their connection to the coordinators. Run `rayqueue status` "
                        "for details."
                    )

        newest = self._newest[1] if topics != [] else -1
        request = MetadataRequest(topics, max(min_index, newest), auto_create)
        return self.call_broker(METADATA, request, timeout_s, take)

    def _learn(self, answer: MetadataResponse, asked: list[str] | None) -> None:
        """Keeps what was told of the topics `asked` for (None: all)."""
        now = time.monotonic()
        self._latest = answer
        self._newest = answer.cluster_id, answer.index
        found = {topic.name: (now, topic) for topic in answer.topics}
        for name in list(self._topics) if asked is None else asked:
            if name not in found:
                self._topics.pop(name, None)
        self._topics.update(found)

    def is_outdated(self, answer: MetadataResponse) -> bool:
        """Whether another thread has been told newer metadata meanwhile."""
        cluster_id, index = self._newest
        return answer.cluster_id == cluster_id and answer.index < index

    def metadata(self) -> MetadataResponse:
        """All topics and brokers, asked anew."""
        return self.refresh(None)

    def topic(
        self, name: str, *, refresh: bool = False, auto_create: bool = False, timeout_s: float | None = None
    ) -> TopicInfo:
        """A topic's metadata, from the cache while it is younger than `metadata.max.age.ms`; `timeout_s` as `refresh`.

        Raises:
            UnknownTopicOrPartition: there is none; the message has the command that creates it.
            InvalidTopic: there cannot be one of that name.
        """
        check_topic_name(name)
        cached = self._topics.get(name)
        fresh = cached and time.monotonic() - cached[0] < self._config.metadata_max_age_ms / 1000
        if cached and fresh and not refresh:
            return cached[1]
        # First without creating: that may take long, and a broker that hangs would be given as much time.
        for create in (False, True) if auto_create else (False,):
            response = self.refresh([name], auto_create=create, timeout_s=timeout_s)
            for topic in response.topics:
                if topic.name == name:
                    return topic
        raise UnknownTopicOrPartition(self._unknown(name))

    def _unknown(self, name: str) -> str:
        names = [topic.name for topic in self.metadata().topics]
        near = difflib.get_close_matches(name, names, n=1)
        hint = f" Did you mean {near[0]!r}?" if near else ""
        how = f"`rayqueue topic create {name}` or AdminClient().create_topic({name!r})"
        return f"Topic {name!r} does not exist.{hint} To create it, use {how}."

    def partition(self, topic: str, partition: int) -> PartitionInfo:
        """A partition's metadata.

        Raises:
            UnknownTopicOrPartition: the topic has no such partition.
        """
        info = self.topic(topic)
        if not 0 <= partition < len(info.partitions):
            info = self.topic(topic, refresh=True)
        if not 0 <= partition < len(info.partitions):
            raise UnknownTopicOrPartition(
                f"Topic {topic!r} has partitions 0 to {len(info.partitions) - 1}, not {partition}."
            )
        return info.partitions[partition]
