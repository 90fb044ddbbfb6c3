"""The coordinator's process: one copy of the metadata log, active or standby.

Every change follows one way: a connection's thread posts a Call and waits; the loop (`coordination.loop`) steps the
machine for all that has come, the quorum keeps what it appends, and once a majority has it the caller is answered.
"""

from __future__ import annotations

import logging
import os
import threading
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

from rayqueue.actors.coordination.attendance import Attendance
from rayqueue.actors.coordination.directory import CoordinatorDirectory
from rayqueue.actors.coordination.loop import CoordinatorLoop, LogCopy
from rayqueue.actors.coordination.open_calls import OpenCalls
from rayqueue.actors.coordination.overview import BrokerPlacer, describe
from rayqueue.actors.coordination.quorum_links import KIND, QuorumLinks, serve_quorum
from rayqueue.actors.coordination.registration import CoordinatorRegistration
from rayqueue.actors.coordination.watch_hub import WatchHub
from rayqueue.actors.driver import Driver
from rayqueue.actors.legacy import PROTOCOL_VERSION, DataServer, Identity, typed
from rayqueue.actors.metadata.service import answer_metadata
from rayqueue.actors.options import ClusterOverview, CoordinatorOptions, ProcessReport
from rayqueue.actors.processes.directory_files import kept_token
from rayqueue.actors.processes.ports import bind_server, until_it_listens
from rayqueue.actors.processes.process import prepare_process
from rayqueue.actors.processes.progress import Progress
from rayqueue.coordination.controller import COMMAND_BYTES_MAX, COMMANDS, MAX_WAIT_MS, Controller, FormatCluster
from rayqueue.coordination.metadata import ClusterState, MetadataImage
from rayqueue.errors import BrokerNotAvailable, RequestTimeout, StorageError
from rayqueue.protocol import controller as controller_apis
from rayqueue.protocol.controller import MetadataRequest, RegisterCoordinator
from rayqueue.raft.messages import Voter
from rayqueue.raft.raft import QuorumStatus, RaftConfig
from rayqueue.storage.files import FileSystem, OsFiles

log = logging.getLogger(__name__)

STOP_TIMEOUT_S = 10.0
ACTIVE_TIMEOUT_S = 30.0
ACTIVE_RETRY_S = 0.01
# An entry is never split, and with what is around it must fit into a message (framed_socket.MESSAGE_BYTES_MAX).
QUORUM = RaftConfig(entry_bytes_max=COMMAND_BYTES_MAX + (1 << 20))


class Coordinator:
    """A coordinator's process. A plain class: Ray is applied in `actors.deployment.handles`.

    The constructor returns at once and raises nothing that may pass; `report` says how far it has come. A directory
    that holds no cluster yet waits for `format`, or, where the options name a cluster, joins it as a standby.

    Attributes:
        standing: "active", "standby", or "empty": it waits for `format`; "" before it knows.
    """

    def __init__(
        self,
        options: CoordinatorOptions,
        make_placer: Callable[[Coordinator], BrokerPlacer] | None = None,
        files: FileSystem | None = None,
    ) -> None:
        """make_placer: makes what starts brokers and standbys; None: somebody else does."""
        prepare_process(options.logging)
        self.options = options
        self.incarnation = uuid.uuid4().hex
        self.progress = Progress("coordinator", options, self.incarnation)
        self.token: str | None = None
        self.standing = ""
        self._directory = CoordinatorDirectory(files or OsFiles(), options)
        self._placer = make_placer(self) if make_placer else None
        self._stopping = threading.Event()
        self._server: DataServer | None = None
        self._calls = OpenCalls()
        self._driver = Driver(
            "coordinator", lambda *turn: self._loop.handle(*turn), lambda: self._loop.next_deadline_ms()
        )
        self._hub = WatchHub(self._driver.post)
        self._attendance = Attendance()
        self._loop = CoordinatorLoop(
            options.config,
            lambda: (options.advertised_host, self.port),
            self._hub,
            self._attendance,
            self._open_copy,
            self._calls,
            self._on_applied,
            self._on_standing,
        )
        self._registration = CoordinatorRegistration(self, options.coordinator_id)
        self._starter = threading.Thread(target=self._start, name="coordinator-start", daemon=True)
        self._starter.start()

    def __repr__(self) -> str:
        return f"Coordinator({self.options.name!r}, {self.options.coordinator_id}, {self.progress.state})"

    # --- start and stop ----------------------------------------------------------------------------------------------

    @property
    def ready(self) -> threading.Event:
        """Set while it serves, as the active one or as a standby."""
        return self.progress.ready

    @property
    def port(self) -> int:
        """Where it listens; 0 before it does."""
        return self._server.port if self._server else 0

    @property
    def active(self) -> bool:
        """Whether it is the active one, as far as it knows."""
        return self._loop.machine is not None

    @property
    def cluster_id(self) -> str:
        """Of the cluster whose metadata it keeps; "" before that is known."""
        return self._directory.cluster_id

    @property
    def known(self) -> dict[int, tuple[str, int]]:
        """Where coordinators listen, by their ids, as far as this one knows."""
        mine = {self.options.coordinator_id: (self.options.advertised_host, self.port)}
        return {**self._directory.addresses, **mine}

    @property
    def quorum(self) -> QuorumStatus:
        """How this one sees the quorum.

        Raises:
            BrokerNotAvailable: it holds no copy of the log.
        """
        if self._loop.node is None:
            raise self._loop.refusal()
        return self._loop.node.raft.status()

    def _start(self) -> None:
        if until_it_listens(self._listen_somewhere, self.progress, self._stopping) is None:
            return
        self._driver.start()
        self._directory.answer_for(lambda: self._driver.call(lambda: None, STOP_TIMEOUT_S))
        self._registration.start()
        if self._placer is not None:
            self._placer.start()

    def _listen_somewhere(self) -> int | None:
        """Lock, token and port; None: it was stopped."""
        options, directory = self.options, self._directory
        if not directory.acquire(self._stopping, self.progress.waiting):
            return None
        if options.needs_token:
            self.token = options.config.token or kept_token(Path(options.data_dir) / "token", options.token)
        self._server = bind_server(
            directory.path,
            "coordinator",
            options.listen_host,
            self._listen,
            self._stopping,
            options.port,
            self.progress.waiting,
        )
        return self._server.port

    def _listen(self, port: int) -> DataServer:
        options = self.options
        cluster_id, number = self._directory.cluster_id, options.coordinator_id
        who = Identity(PROTOCOL_VERSION, cluster_id, "coordinator", number, self.incarnation, os.getpid())
        return DataServer(
            options.listen_host,
            port,
            token=self.token,
            identity=who,
            actions={
                "metadata": typed(MetadataRequest, self._metadata),
                **{
                    name.lower(): typed(api.request, self.ask)
                    for name, api in vars(controller_apis).items()
                    if getattr(api, "request", None) in COMMANDS
                },
            },
            exchanges={
                "watch": self._hub.serve,
                "attend": self._attendance.serve,
                KIND: lambda exchange: serve_quorum(exchange, self._driver.post),
            },
            max_message_bytes=max(options.config.socket_request_max_bytes, 2 * COMMAND_BYTES_MAX),
        )

    def format(self, cluster_id: str = "") -> str:
        """Makes an empty directory the first copy of a cluster's metadata ("": a new id); gives the id of the cluster
        that it holds.

        Raises:
            ClusterMismatch: it holds another cluster than the one that was named. StorageError, RequestTimeout.
        """
        wanted = cluster_id or uuid.uuid4().hex
        self._driver.call(lambda: self._form(wanted))
        self._ask_soon(FormatCluster(wanted, must_match=bool(cluster_id)))
        return str(self.look_committed(lambda state: state.cluster_id))

    def meet(self, addresses: dict[int, tuple[str, int]]) -> None:
        """Tells where other coordinators listen, in case all of them have moved and none can tell the others."""
        self._driver.call(lambda: self._directory.meet(addresses))

    def join(self, cluster_id: str, addresses: dict[int, tuple[str, int]]) -> None:
        """Tells one that is empty which cluster it belongs to: its directory was lost, and it was restarted as it had
        been started at first, to found one."""

        def join() -> None:
            if self._loop.node is None:
                self._directory.meet(addresses)
                self._directory.join(cluster_id)
                self._know(self.cluster_id)  # else it refused the connections that bring the log
                self._loop.reopen()

        self._driver.call(join)

    def _form(self, cluster_id: str) -> None:
        """In the loop: the first entries of a log, where there are none."""
        if self._loop.node is None:
            self._directory.form(cluster_id)
            self._loop.reopen()

    def _ask_soon(self, request: Any) -> Any:
        """As `ask`, waiting until this coordinator is active."""
        for _ in range(int(ACTIVE_TIMEOUT_S / ACTIVE_RETRY_S)):
            try:
                return self.ask(request)
            except BrokerNotAvailable:
                state, problem, _ = self.progress.snapshot()
                if state == "failed":
                    raise StorageError(problem) from None
                if self._stopping.wait(ACTIVE_RETRY_S):
                    raise
        raise RequestTimeout(f"no coordinator has become active in {ACTIVE_TIMEOUT_S:g} s: `rayqueue status` says more")

    def stop(self) -> None:
        """Ends all streams and calls, closes the log, and lets go of the directory and the port."""
        self._stopping.set()
        if self._placer is not None:
            self._placer.stop()
        self._starter.join(STOP_TIMEOUT_S)
        self._registration.stop(STOP_TIMEOUT_S)
        self._hub.close()
        self._driver.stop()
        self._loop.close(BrokerNotAvailable("the coordinator stops"))
        if self._server is not None:
            self._server.shutdown()
        self._directory.release()

    def report(self) -> ProcessReport:
        """What this process is and how it does; never waits."""
        return self.progress.report(self.port, self.standing)

    # --- calls (connections' and Ray's threads) ----------------------------------------------------------------------

    def ask(self, request: Any) -> Any:
        """Puts a request to the machine and waits for its answer.

        Raises:
            NotController: this coordinator is not active. RayQueueError: what the machine refused it with.
        """
        if self._stopping.is_set():
            raise BrokerNotAvailable("the coordinator stops")
        call = self._calls.begin(request)
        self._driver.post(call)
        return self._calls.wait(call, MAX_WAIT_MS / 1000 + STOP_TIMEOUT_S)

    def look(self, at: Callable[[ClusterState, Controller], Any]) -> Any:
        """Runs `at(state, machine)` between two events.

        Raises:
            NotController: this coordinator is not active. BrokerNotAvailable: it does not serve at present.
        """

        def run() -> Any:
            if self._loop.machine is None:
                raise self._loop.refusal()
            return at(self._loop.machine.state, self._loop.machine)

        if not self.ready.is_set() and self._loop.node is None:
            raise BrokerNotAvailable(self.progress.problem or "the coordinator is starting: try again")
        return self._driver.call(run, STOP_TIMEOUT_S)

    def look_committed(self, at: Callable[[ClusterState], Any]) -> Any:
        """Runs `at(state)` on what is committed, as far as this copy has heard, active or not."""
        return self._driver.call(lambda: at(self._loop.image.state), STOP_TIMEOUT_S)

    def overview(self) -> ClusterOverview:
        """All that is known of the cluster.

        Raises:
            NotController: this coordinator is not active. BrokerNotAvailable: it does not serve at present.
        """

        def tell(_: ClusterState, machine: Controller) -> ClusterOverview:
            assert self._loop.node is not None
            return describe(machine, self._loop.node.raft.status(), self.options, self.token, self._placer)

        return self.look(tell)  # type: ignore[no-any-return]  # as `tell` gave it

    def overview_if_active(self) -> ClusterOverview | str:
        """The same; or why there is none, in words. For callers that ask all coordinators at once."""
        try:
            return self.overview()
        except BrokerNotAvailable as error:
            return str(error)

    def want_brokers(self, brokers: int | None) -> None:
        """At least so many brokers are wanted; None: one on every node."""
        if self._placer is not None:
            self._placer.want(brokers)

    def stop_placing(self) -> None:
        """Brokers that end from now on are not started again: the cluster is being shut down."""
        if self._placer is not None:
            self._placer.stop()

    def registration(self) -> RegisterCoordinator | None:
        """How this process registers; None while there is nothing to register with."""
        options, directory = self.options, self._directory
        if not directory.cluster_id or self._loop.node is None:
            return None
        return RegisterCoordinator(
            options.coordinator_id,
            directory.identity.directory_id,
            self.incarnation,
            options.advertised_host,
            self.port,
            options.node_id,
        )

    def _metadata(self, request: MetadataRequest) -> Any:
        return answer_metadata(request, self.options.config, self.ask, self.ask)

    # --- the loop ----------------------------------------------------------------------------------------------------

    def _open_copy(self) -> LogCopy | None:
        directory = self._directory
        opened = directory.open()
        if opened is None:
            return None
        me, store = opened
        links = QuorumLinks(me, directory.cluster_id, self.token, self._address_of, self._driver.post)
        return LogCopy(me, store, links, QUORUM)

    def _address_of(self, voter: Voter) -> tuple[str, int] | None:
        return self.known.get(voter.coordinator_id)

    def _on_applied(self, image: MetadataImage) -> None:
        self._directory.note(image)
        self._know(image.state.cluster_id)
        self._registration.look(image.state)

    def _know(self, cluster_id: str) -> None:
        if self._server is not None and cluster_id:
            self._server.identity.cluster_id = cluster_id

    def _on_standing(self, standing: BaseException | str) -> None:
        if isinstance(standing, BrokerNotAvailable):
            self.progress.waiting(str(standing), "BrokerNotAvailable", expected=True)
        elif isinstance(standing, BaseException):
            self.progress.failed(standing)
        else:
            self.standing = standing
            self.progress.running()
