"""The metadata cache of a client, and the routing of requests to brokers, the coordinator and partition leaders.

This module does no I/O. Its operations retry until they succeed or are cancelled, so callers must bound them with a
timeout.

A client sends no request to a server of another cluster, until that cluster has replaced its own at most of the
addresses.
"""

# Decision: A failed login, another protocol or another cluster at one address makes only that address unavailable. A
#   new client fails if no broker accepts it. A running client raises a failed login if half of the brokers reject it
#   and none accepts it. It changes to another cluster if that one has more than half of the addresses.
# Reason: After a reboot, another cluster can have a broker's port. TLS and the login precede the server's identity, so
#   one connection cannot distinguish that cluster from a changed password.
# Cost: A wrong password is tried at every broker, and a frozen broker delays its error by some seconds. A wrong
#   certificate on a single process appears as a warning and in the text of timeouts. If the only broker is down, a
#   cluster on its port looks like its replacement.

from __future__ import annotations

import logging
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

from rayqueue.client.network.client import Channel, NetworkClient, NodeConnection, Security, copy_error
from rayqueue.client.network.scheduler import Future, Operation, ScheduledTask
from rayqueue.common.config.names import check_topic_name
from rayqueue.common.network.addresses import format_address, parse_addresses
from rayqueue.common.protocol.api import MAX_SHORT_LIST, Api
from rayqueue.common.protocol.controller import (
    METADATA,
    BrokerInfo,
    Endpoint,
    MetadataRequest,
    MetadataResponse,
    PartitionInfo,
    TopicFilter,
    TopicInfo,
)
from rayqueue.common.protocol.replica import (
    COUNT_SKIPPED,
    LIST_OFFSETS,
    CountSkippedRequest,
    ListOffsetsRequest,
    OffsetQuery,
    OffsetResult,
    RangeQuery,
    SkippedResult,
)
from rayqueue.common.security import acls
from rayqueue.common.security.caller import describe_denial
from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.commands import advised
from rayqueue.common.util.error_text import closest_name
from rayqueue.errors import (
    AuthenticationError,
    BrokerNotAvailable,
    ClientClosed,
    ClusterRolledBack,
    NotController,
    NotLeaderOrFollower,
    RayQueueError,
    RequestTimeout,
    TopicAuthorizationFailed,
    UnknownTopicOrPartition,
    from_code,
)

log = logging.getLogger("rayqueue.client")


# A server that has not responded after this time may be frozen. The client then tries another broker, or checks
# whether the coordinator or the leader has changed.
SLOW_RESPONSE_S = 1.0
# A background refresh is sent without backoff if the previous one is at least this old.
BACKOFF_RESET_S = 1.0
# A broker that has failed is asked last for this time. It doubles whenever the broker fails and another one responds.
FAILED_BROKER_DELAY_S = 10.0
FAILED_BROKER_DELAY_MAX_S = 120.0

_ROLLED_BACK = (
    "The cluster was restored from a backup that may lack the latest records which this client has read or written. "
    "Close the client, and create a new one."
)


class PartitionQuery(NamedTuple):
    """A query for the leader of a partition.

    Attributes:
        argument: Any value that the sending function needs.
        topic_id: The topic that is meant. If it is empty, the query is for the topic that currently has the name.
    """

    topic: str
    partition: int
    argument: Any = None
    topic_id: bytes = b""


class PartitionResult(Protocol):
    """The result for one partition. An error code of 0 means success."""

    @property
    def error(self) -> int: ...

    @property
    def message(self) -> str: ...


R = TypeVar("R", bound=PartitionResult)

# Sends at most 1,000 queries with topic ids to one replica actor, and returns one result for each.
SendQueries = Callable[[Endpoint, list[PartitionQuery]], Operation[Sequence[R]]]


class ClusterMetadata:
    """Caches the brokers and topics of one cluster.

    The cache never goes back in time. A broker that has lost its connection to the coordinators still responds, so a
    response that is older than the cache is rejected.

    Args:
        network: The client's connections.
        discover: Returns the bootstrap servers and the credentials if `bootstrap.servers` is `auto`.
        latest_servers: Returns the most recently discovered servers for a cluster id, or "". With them, an idle client
            still finds the cluster after all brokers that it knew have been removed.

    Attributes:
        topics: The known topics by name. Each refresh replaces the entries that it requested.
        brokers: The registered brokers.
        cluster_id: The id of the cluster, or "" before the first response.
        index: The number of metadata records that the cache reflects.
        error: The permanent error of the last background refresh, such as a wrong token, or None.
        ends_at_rollback: Whether the client keeps offsets, locks or schema versions. See `check_rollback`.

    Raises:
        ConfigError: `bootstrap.servers` is malformed.
    """

    def __init__(
        self,
        network: NetworkClient,
        discover: Callable[[], Future[tuple[str, Security]]] | None = None,
        latest_servers: Callable[[str], str] | None = None,
    ) -> None:
        self.network = network
        self.scheduler = network.scheduler
        self.topics: dict[str, TopicInfo] = {}
        self.brokers: list[BrokerInfo] = []
        self.cluster_id = ""
        self.index = -1
        self.error: RayQueueError | None = None
        self.ends_at_rollback = False
        self._rollback_epoch: int | None = None

        servers = network.config.bootstrap_servers
        self._bootstrap = [] if servers == "auto" else _bootstrap_endpoints(servers)
        self._discover = discover
        self._latest_servers = latest_servers if servers == "auto" else None
        self._discovery: Future[tuple[str, Security]] | None = None
        self._broker_turns = network.broker_turns
        self._broker_failures: Counter[Endpoint] = Counter()
        self._has_reached_broker = False
        self._login_check: ScheduledTask[None] | None = None
        network.on_login_rejected = self._start_login_check

        self._max_age = network.config.metadata_max_age_ms / 1000
        self._refreshed_at: dict[str, float] = {}
        self._tracked: list[str] | None = []
        self._listeners: list[Callable[[], None]] = []
        self._update_requested: Future[None] = Future()
        self._refresh_task: ScheduledTask[None] | None = None

    # The cache

    def partition(self, topic: str, topic_id: bytes, partition: int) -> PartitionInfo | None:
        """Returns a cached partition, or None if it is unknown or the name now belongs to another topic."""
        info = self.topics.get(topic)
        if info is None or info.topic_id != topic_id or not 0 <= partition < len(info.partitions):
            return None
        return info.partitions[partition]

    def add_listener(self, listener: Callable[[], None]) -> None:
        """Calls `listener` after each refresh of topics, and after a background refresh has set `error`."""
        self._listeners.append(listener)

    def track(self, topics: Iterable[str] | None) -> None:
        """Sets the topics to refresh in the background. None means all topics."""
        self._tracked = None if topics is None else list(topics)
        if self._refresh_task is None:
            self._refresh_task = self.scheduler.spawn(self._refresh_in_background())

    def close(self) -> None:
        """Ends the background refresh and sets `error`. Other caches can continue to use the network client."""
        self.error = ClientClosed("The client is closed. Create a new one.")
        if self._refresh_task is not None:
            self._refresh_task.cancel()

    def request_update(self) -> None:
        """Refreshes the tracked topics soon. Repeated requests are combined and backed off."""
        self._update_requested.set_result(None)

    async def _refresh_in_background(self) -> None:
        scheduler = self.scheduler
        last_refresh = -math.inf
        repeats = 0
        while not self.is_rolled_back:
            await scheduler.wait(self._update_requested, self._max_age)
            elapsed = scheduler.now() - last_refresh
            repeats = repeats + 1 if elapsed < BACKOFF_RESET_S else 0
            if repeats:
                await scheduler.sleep(self.network.backoff(repeats - 1) - elapsed)
            self._update_requested = Future()
            if self._tracked == []:
                continue
            try:
                await self.network.in_turn(lambda: self.refresh(self._tracked))
            except RayQueueError as error:
                if self.error is None:
                    log.warning("Failed to refresh the metadata: %s", error)
                if not self.is_rolled_back:
                    self.error = error
                self.request_update()
                self._notify()
            last_refresh = scheduler.now()

    async def refresh(
        self,
        topics: list[str] | None = None,
        min_index: int = -1,
        auto_create: bool = False,
        only: TopicFilter | None = None,
    ) -> MetadataResponse:
        """Fetches metadata from any broker and updates the cache.

        Args:
            topics: The topic names. None requests all topics, and an empty list requests only the brokers.
            min_index: The metadata index for which the broker should wait briefly.
            auto_create: Whether the broker should create missing topics if `auto.create.topics.enable` is set.
            only: Narrows a request for all topics. The response can still have further ones.

        Raises:
            TopicAuthorizationFailed: The user may not describe one of the topics. The others have been updated.
        """

        def accept(response: MetadataResponse) -> None:
            self.check_rollback(response.rollback_epoch)
            if response.cluster_id != self.cluster_id or response.index >= self.index:
                self._update(response, topics if only is None else only.names)
            elif topics != []:
                raise BrokerNotAvailable(
                    "All reachable brokers have lost their connection to the coordinators. Run `rayqueue status` "
                    "for details."
                )

        request = MetadataRequest(topics, min_index if topics == [] else max(min_index, self.index), auto_create, only)
        response = await self.call_broker(METADATA, request, accept=accept, slow=auto_create)
        if response.forbidden:
            sasl = self.network.security.sasl
            user = None if sasl is None else sasl.user
            raise TopicAuthorizationFailed(
                describe_denial(user, acls.Operation.DESCRIBE, acls.ResourceType.TOPIC, response.forbidden[0])
            )
        return response

    @property
    def is_rolled_back(self) -> bool:
        """Whether a rollback has ended the client. Any thread may read this property."""
        return isinstance(self.error, ClusterRolledBack)

    def check_rollback(self, rollback_epoch: int) -> None:
        """Checks a response that locates leaders or coordinators, before the client uses it.

        A connection names the incarnation of its server. A client that rejects these responses therefore never reaches
        a partition or a group in which its offsets have another meaning.

        Raises:
            ClusterRolledBack: The cluster has been rolled back since the client's first response.
        """
        has_risen = self._rollback_epoch is not None and rollback_epoch > self._rollback_epoch
        self._rollback_epoch = rollback_epoch
        if has_risen and self.ends_at_rollback:
            self.error = ClusterRolledBack(_ROLLED_BACK)
            self._notify()
        if self.is_rolled_back:
            raise ClusterRolledBack(_ROLLED_BACK)

    def _update(self, response: MetadataResponse, requested: list[str] | None) -> None:
        self.cluster_id = response.cluster_id
        self.index = response.index
        self.brokers = response.brokers
        if not response.forbidden:
            self.error = None
        found = {topic.name: topic for topic in response.topics}
        # A forbidden topic stays in the cache, so that its producer gets the leader's error and not that of a deletion.
        for name in list(self.topics) if requested is None else set(requested).difference(response.forbidden):
            if name not in found:
                self.topics.pop(name, None)
                self._refreshed_at.pop(name, None)
        self.topics.update(found)
        self._refreshed_at.update(dict.fromkeys(found, self.scheduler.now()))
        if requested != []:
            self._notify()

    def _notify(self) -> None:
        for listener in self._listeners:
            self.scheduler.call_soon(listener)

    async def topic(self, name: str, *, refresh: bool = False, auto_create: bool = False) -> TopicInfo:
        """Returns a topic, from the cache if the entry is younger than `metadata.max.age.ms`.

        Raises:
            InvalidTopic: The name is invalid.
            UnknownTopicOrPartition: The topic does not exist.
        """
        check_topic_name(name)
        if not refresh and self.scheduler.now() - self._refreshed_at.get(name, -math.inf) < self._max_age:
            return self.topics[name]
        # Creating a topic takes long, so that request cannot skip a frozen broker. The first request finds a live one.
        for create in (False, True) if auto_create else (False,):
            for topic in (await self.refresh([name], auto_create=create)).topics:
                return topic
        names = [topic.name for topic in (await self.call_broker(METADATA, MetadataRequest(None))).topics]
        similar = closest_name(name, names)
        hint = f" Did you mean {similar!r}?" if similar else ""
        raise UnknownTopicOrPartition(
            f"Topic {name!r} does not exist.{hint} To create it, use {advised('topic create', name)} or "
            f"AdminClient().create_topic({name!r})."
        )

    # Requests to any broker

    async def bootstrap(self) -> list[Endpoint]:
        """Returns the bootstrap servers. With `auto`, the first call finds them through Ray.

        Raises:
            ClusterNotRunning: Ray has no cluster with the configured name.
        """
        if not self._bootstrap:
            assert self._discover is not None
            if self._discovery is None or self._discovery.error is not None:
                self._discovery = self._discover()
            servers, self.network.security = await self._discovery
            self._bootstrap = _bootstrap_endpoints(servers)
        return self._bootstrap

    async def is_cluster_at(self, cluster_id: str, servers: str) -> bool:
        """Returns whether one of the bootstrap servers promptly responds as a broker of a cluster."""
        for endpoint in _bootstrap_endpoints(servers):
            call = self.network.call(endpoint, METADATA, MetadataRequest([]))
            try:
                response = await self.scheduler.with_timeout(call, 2 * SLOW_RESPONSE_S)
            except RayQueueError as error:
                log.debug("The cluster is no longer at %s:%d: %s", endpoint.host, endpoint.port, error)
            else:
                return response.cluster_id == cluster_id
        return False

    async def with_default_timeout[T](self, operation: Operation[T], timeout: float | None = None) -> T:
        """Bounds an operation by `timeout` seconds, or by `request.timeout.ms` if the user has given no timeout.

        The default does not include discovery, because importing and connecting to Ray can take many seconds.
        """
        if timeout is None:
            timeout = self.network.request_timeout
            try:
                await self.bootstrap()
            except BaseException:
                operation.close()
                raise
        return await self.scheduler.with_timeout(operation, timeout)

    async def call_broker[T](
        self,
        api: Api[Any, T],
        request: Any,
        *,
        accept: Callable[[T], None] | None = None,
        slow: bool = False,
        wait_s: float = 0.0,
        channel: Channel = Channel.CONTROL,
    ) -> T:
        """Sends a request to one broker after another until one responds. Several brokers may execute it.

        Args:
            api: The RPC.
            request: The request message.
            accept: Raises a retriable error if a response is not acceptable.
            slow: Whether a healthy broker can need more than a second, so that it gets all of `request.timeout.ms`.
            wait_s: The additional time for which a healthy broker may wait for other processes, in seconds.
            channel: The connections to use.

        Raises:
            AuthenticationError: The brokers have rejected the login. See `_judge_rejections`.
            ProtocolError: The client has never reached a broker, and another server is at one of its addresses.
        """
        await self.bootstrap()
        timeout = self.network.request_timeout if slow else SLOW_RESPONSE_S + wait_s

        async def ask(connection: NodeConnection) -> T:
            if not self.network.cluster_id:
                if not await self.scheduler.wait(connection.opened, timeout):
                    raise RequestTimeout(f"{connection.address} did not accept the connection in {timeout:.3g} s.")
                if connection.ready:
                    await self._choose_cluster(connection)
            call = connection.call(api, request, self.network.request_timeout, "broker")
            return await self.scheduler.with_timeout(call, timeout)

        async def try_all() -> T:
            nonlocal timeout
            endpoints = self._broker_endpoints()
            addresses = ", ".join(format_address(endpoint.host, endpoint.port) for endpoint in endpoints)
            unreachable = (
                f"Cannot reach a broker at {addresses}. Run `rayqueue status` to check the cluster and its address."
            )
            failure = BrokerNotAvailable(unreachable)
            failed: list[NodeConnection] = []
            for endpoint in endpoints:
                connection = self.network.connection(endpoint, channel)
                self._broker_turns[endpoint] = self.scheduler.now()
                try:
                    response = await ask(connection)
                except RayQueueError as error:
                    if connection.rejection is None and not isinstance(error, BrokerNotAvailable | RequestTimeout):
                        raise
                    # A rejection explains more than a refused connection after it.
                    if connection.rejection is not None or not any(one.rejection for one in failed):
                        failure = BrokerNotAvailable(f"{unreachable} The last error was: {error}")
                        failure.__cause__ = error
                    self.scheduler.record_error(failure)
                else:
                    try:
                        if accept is not None:
                            accept(response)
                    except BrokerNotAvailable as error:
                        failure = error
                    else:
                        self._broker_failures.update(one.endpoint for one in failed)
                        del self._broker_failures[endpoint]
                        self._has_reached_broker = True
                        return response
                failed.append(connection)
                self._postpone(endpoint)
            self._judge_rejections(failed)
            timeout = min(2 * timeout, max(timeout, self.network.request_timeout))
            raise failure

        return await self.network.retry(try_all)

    def _broker_endpoints(self) -> list[Endpoint]:
        """Returns the brokers in the order in which to try them. Those that have recently failed come last.

        The brokers take turns, because one that is cut off from the coordinators keeps responding with old metadata.
        """
        if self._latest_servers is not None and (servers := self._latest_servers(self.cluster_id)):
            self._bootstrap = _bootstrap_endpoints(servers)
        endpoints = list(dict.fromkeys([*self._live_brokers(), *self._bootstrap]))
        self.network.random.shuffle(endpoints)
        endpoints.sort(key=lambda endpoint: self._broker_turns.get(endpoint, -math.inf))
        return endpoints

    def _live_brokers(self) -> list[Endpoint]:
        return [Endpoint(-1, broker.host, broker.port, "") for broker in self.brokers if broker.alive]

    def _postpone(self, endpoint: Endpoint) -> None:
        delay = doubled(FAILED_BROKER_DELAY_S, self._broker_failures[endpoint], FAILED_BROKER_DELAY_MAX_S)
        self._broker_turns[endpoint] = self.scheduler.now() + delay

    # Other servers at the cluster's addresses

    async def _choose_cluster(self, first: NodeConnection) -> None:
        """Binds a new client to the cluster that has most of its bootstrap addresses, starting with an open connection.

        A cluster has an address if it responds there or lists it as a broker. The first response usually settles that.
        """
        network = self.network
        bootstrap = set(self._bootstrap)
        addresses: dict[str, set[Endpoint]] = defaultdict(set, {first.handshake.identity.cluster_id: {first.endpoint}})
        now = self.scheduler.now()
        not_failed = [endpoint for endpoint in self._broker_endpoints() if self._broker_turns.get(endpoint, now) <= now]
        for endpoint in dict.fromkeys([first.endpoint, *not_failed]):
            if network.cluster_id or 2 * max(map(len, addresses.values())) > len(bootstrap):
                break
            connection = network.connection(endpoint)
            call = connection.call(METADATA, MetadataRequest([]), network.request_timeout)
            try:
                response = await self.scheduler.with_timeout(call, SLOW_RESPONSE_S)
            except RayQueueError as error:
                log.debug("Failed to ask %s for its cluster: %s", connection.address, error)
                self._postpone(endpoint)
            else:
                listed = {Endpoint(-1, broker.host, broker.port, "") for broker in response.brokers}
                addresses[connection.handshake.identity.cluster_id] |= {endpoint} | (listed & bootstrap)
        if not network.cluster_id:  # Another request may have chosen meanwhile.
            network.use_cluster(max(addresses, key=lambda cluster_id: len(addresses[cluster_id])))

    def _judge_rejections(self, connections: list[NodeConnection]) -> None:
        """Decides what it means that a request has failed on one connection to each broker.

        A new client fails if any server has rejected it. A running client knows that its addresses were right, so it
        needs the same rejection from half of its bootstrap servers or of its live brokers. For example, one failed
        login and two refused connections are a cluster that is down. Two failed logins are a changed password. It takes
        more than half to conclude that another cluster has replaced this one, because the client then writes to it.

        Raises:
            RayQueueError: The rejection is permanent.
        """
        network = self.network
        if any(one.opened.error is None and one.rejection is None for one in connections):
            return  # A server has accepted the client, or is slow and may still do so.
        other_clusters: dict[str, set[Endpoint]] = defaultdict(set)
        for connection in connections:
            if connection.other_cluster_id:
                other_clusters[connection.other_cluster_id].add(connection.endpoint)
        for cluster_id, endpoints in other_clusters.items():
            if self._share_of_brokers(endpoints) > 0.5:
                log.warning("Cluster %s has replaced cluster %s at its addresses", cluster_id, network.cluster_id)
                network.use_cluster(cluster_id)
                return

        rejections = {one.endpoint: one.rejection for one in connections if one.rejection is not None}
        logins = {endpoint: error for endpoint, error in rejections.items() if isinstance(error, AuthenticationError)}
        is_new = not self._has_reached_broker
        if logins and (is_new or self._share_of_brokers(set(logins)) >= 0.5):
            network.login_is_invalid = True
            raise copy_error(next(iter(logins.values())))
        if rejections and is_new:
            raise copy_error(next(iter(rejections.values())))

    def _share_of_brokers(self, endpoints: set[Endpoint]) -> float:
        """Returns the fraction of the bootstrap servers or of the live brokers in a set, whichever is larger."""
        groups = (set(self._bootstrap), set(self._live_brokers()))
        return max(len(endpoints & group) / len(group) for group in groups if group)

    def _start_login_check(self) -> None:
        """Finds out whether the brokers reject a login that one server has rejected.

        Open connections outlast a change of the password. Without one, the next request to a broker is the check.
        """
        is_running = self._login_check is not None and not self._login_check.done
        if not is_running and any(connection.ready for connection in self.network.connections.values()):
            self._login_check = self.scheduler.spawn(self._check_login())

    async def _check_login(self) -> None:
        try:
            await self.call_broker(METADATA, MetadataRequest([]), channel=Channel.LOGIN_CHECK)
        except RayQueueError as error:  # The requests that need a new connection raise it.
            log.debug("The brokers have also rejected the client: %s", error)
        finally:
            for connection in list(self.network.connections.values()):
                if connection.channel is Channel.LOGIN_CHECK:
                    connection.close()

    # Requests to the coordinator and to leaders

    async def call_coordinator[T](self, api: Api[Any, T], request: Any, timeout: float | None = None) -> T:
        """Sends a request to the active coordinator, and repeats it after a failover.

        Args:
            api: The RPC, which must be idempotent.
            request: The request message.
            timeout: The time that one coordinator has to respond, in seconds. The default is `request.timeout.ms`.
        """

        async def locate() -> Endpoint:
            response = await self.refresh([])
            return Endpoint(-1, response.coordinator_host, response.coordinator_port, "")

        return await self.call_with_failover(locate, NotController, api, request, timeout)

    async def call_with_failover[T](
        self,
        locate: Callable[[], Operation[Endpoint]],
        replaced: type[RayQueueError],
        api: Api[Any, T],
        request: Any,
        timeout: float | None = None,
    ) -> T:
        """Sends a request to the coordinator that `locate` returns, and repeats it if that coordinator changes.

        `replaced` is the retriable error that ends the call to the previous coordinator.
        """

        async def attempt() -> T:
            endpoint = await locate()

            async def check() -> None:
                if await locate() != endpoint:
                    raise replaced("Another coordinator has become active.")

            role = "" if endpoint.incarnation else "coordinator"
            return await self._unless_replaced(self.network.call(endpoint, api, request, timeout, role), check)

        return await self.network.retry(attempt)

    async def _unless_replaced[T](self, call: Operation[T], check: Callable[[], Operation[None]]) -> T:
        """Awaits a call to a server that may be frozen, and runs `check` every second meanwhile.

        `check` raises an error if another server has taken over. That error then ends the call.
        """
        task = self.scheduler.start(call, self.scheduler.current_task)

        async def watch() -> None:
            try:
                while True:
                    await self.scheduler.sleep(SLOW_RESPONSE_S)
                    await check()
            except RayQueueError as error:
                task.cancel(error)

        watcher = self.scheduler.spawn(watch())
        try:
            return await task
        finally:
            watcher.cancel()
            task.cancel()

    async def query_leaders[R: PartitionResult](
        self, queries: Sequence[PartitionQuery], send: SendQueries[R]
    ) -> list[R]:
        """Sends queries to the leaders of their partitions, and returns the results in the same order.

        Raises:
            UnknownTopicOrPartition: A topic or partition does not exist.
            RayQueueError: A leader returned this permanent error. Other queries may have been executed.
        """
        outcomes: dict[int, R | RayQueueError] = {}
        await self.collect_from_leaders(queries, send, outcomes)
        results = []
        for number, query in enumerate(queries):
            outcome = outcomes[number]
            if isinstance(outcome, RayQueueError):
                raise _for_partition(query, outcome) from outcome
            results.append(outcome)
        return results

    async def collect_from_leaders[R: PartitionResult](
        self, queries: Sequence[PartitionQuery], send: SendQueries[R], outcomes: dict[int, R | RayQueueError]
    ) -> None:
        """Works like `query_leaders`, but stores the latest result or error of each query under its list index.

        The caller keeps the partial outcomes if the operation is cancelled.
        """
        remaining = dict(enumerate(queries))
        stale = False

        async def query_leader(endpoint: Endpoint, numbers: list[int], resolved: dict[int, PartitionQuery]) -> None:
            batch = [resolved[number] for number in numbers]

            async def check() -> None:
                await self.refresh(list({query.topic for query in batch}))
                if any(self._leader_of(query) != endpoint for query in batch):
                    raise NotLeaderOrFollower("Another replica has become the leader.")

            try:
                results = await self._unless_replaced(send(endpoint, batch), check)
            except RayQueueError as error:
                outcomes.update(dict.fromkeys(numbers, error))
            else:
                outcomes.update(zip(numbers, map(_outcome_of, results), strict=True))

        async def attempt() -> None:
            nonlocal stale
            resolved = await self._resolve(remaining, refresh=stale)
            stale = True
            by_leader: dict[Endpoint, list[int]] = {}
            for number, query in resolved.items():
                if leader := self._leader_of(query):
                    by_leader.setdefault(leader, []).append(number)
                else:
                    outcomes[number] = NotLeaderOrFollower(
                        "The partition has no leader. Run `rayqueue status` to see which brokers are offline."
                    )
            await self.scheduler.gather(
                query_leader(leader, numbers[start : start + MAX_SHORT_LIST], resolved)
                for leader, numbers in by_leader.items()
                for start in range(0, len(numbers), MAX_SHORT_LIST)
            )
            for number in list(remaining):
                if not getattr(outcomes[number], "retriable", False):
                    del remaining[number]
            for number, query in remaining.items():
                raise _for_partition(query, outcomes[number])  # type: ignore[arg-type]

        await self.network.retry(attempt)

    async def _resolve(self, queries: dict[int, PartitionQuery], refresh: bool) -> dict[int, PartitionQuery]:
        """Checks that the partitions exist, and returns the queries with their topic ids."""
        names = {query.topic for query in queries.values()}
        topics = {name: await self.topic(name, refresh=refresh) for name in sorted(names)}
        for query in queries.values():
            topic = topics[query.topic]
            recreated = query.topic_id not in (b"", topic.topic_id)
            if recreated or not 0 <= query.partition < len(topic.partitions):
                if not refresh:
                    return await self._resolve(queries, refresh=True)
                if recreated:
                    raise UnknownTopicOrPartition(f"Topic {query.topic!r} was deleted and created again.")
                raise unknown_partition(topic, query.partition)
        return {number: query._replace(topic_id=topics[query.topic].topic_id) for number, query in queries.items()}

    def _leader_of(self, query: PartitionQuery) -> Endpoint | None:
        partition = self.partition(query.topic, query.topic_id, query.partition)
        return None if partition is None else partition.leader_endpoint

    async def list_offsets(self, queries: Sequence[PartitionQuery], read_committed: bool = False) -> list[OffsetResult]:
        """Looks up offsets. Each argument is a time in milliseconds, or a special value such as `EARLIEST_TIMESTAMP`.

        With `read_committed`, each partition ends at its last stable offset.
        """

        async def send(leader: Endpoint, batch: list[PartitionQuery]) -> list[OffsetResult]:
            request = ListOffsetsRequest(
                [OffsetQuery(q.topic_id, q.partition, q.argument, -1, read_committed) for q in batch]
            )
            return (await self.network.call(leader, LIST_OFFSETS, request)).results

        return await self.query_leaders(queries, send)

    async def count_skipped(self, leader: Endpoint, queries: list[PartitionQuery]) -> list[SkippedResult]:
        """Sends queries to a leader. Each argument is the start, the end and `read_committed` of a `RangeQuery`."""
        request = CountSkippedRequest([RangeQuery(q.topic_id, q.partition, *q.argument) for q in queries])
        return (await self.network.call(leader, COUNT_SKIPPED, request)).results


def unknown_partition(topic: TopicInfo, partition: int) -> UnknownTopicOrPartition:
    """Returns the error for a partition number that a topic does not have."""
    return UnknownTopicOrPartition(
        f"Topic {topic.name!r} has partitions 0 to {len(topic.partitions) - 1}, not {partition}."
    )


def _bootstrap_endpoints(servers: str) -> list[Endpoint]:
    return [Endpoint(-1, host, port, "") for host, port in parse_addresses(servers)]


def _outcome_of[R: PartitionResult](result: R) -> R | RayQueueError:
    if not result.error:
        return result
    error = from_code(result.error, result.message)
    # The metadata lists the partition, so it has moved or is still being created on this replica actor.
    return NotLeaderOrFollower(str(error)) if isinstance(error, UnknownTopicOrPartition) else error


def _for_partition(query: PartitionQuery, error: RayQueueError) -> RayQueueError:
    return type(error)(f"{query.topic}-{query.partition}: {error}")
