"""A cluster that runs in the current process, without Ray, and can inject faults."""

from __future__ import annotations

import dataclasses
import errno
import re
import shutil
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import datetime
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any

import msgspec

from rayqueue.actors.broker import Broker
from rayqueue.actors.coordinator import Coordinator
from rayqueue.actors.deployment import final_uploads, restore as restores
from rayqueue.actors.group_coordinator import GroupCoordinator
from rayqueue.actors.partition_replica import PartitionReplica, ShutdownState, shutdown_file
from rayqueue.actors.runtime.actor import Actor, ConnectorFactory
from rayqueue.actors.runtime.coordinator_directory import CoordinatorIdentity, settings_for_start
from rayqueue.actors.runtime.process import raise_open_file_limit
from rayqueue.client.arguments import epoch_ms, to_seconds
from rayqueue.common.config.settings import to_text
from rayqueue.common.format.ipc import PREFIX
from rayqueue.common.format.log.checkpoint import offset_path
from rayqueue.common.format.log.segment import DATA_SUFFIX
from rayqueue.common.format.log.segment_file import COMPRESSED_SUFFIX, SegmentFile, segment_offsets
from rayqueue.common.format.tiered.retries import retrying
from rayqueue.common.format.tiered.store import open_store
from rayqueue.common.metadata.records import SettingsRecord
from rayqueue.common.network.addresses import format_addresses, format_urls
from rayqueue.common.protocol.controller import TokenSource
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.util.clock import monotonic_s
from rayqueue.common.util.files import OsFiles
from rayqueue.common.util.interrupts import InterruptSafeLock
from rayqueue.errors import NotController, RequestTimeout
from rayqueue.server.cluster.options import BrokerOptions, CoordinatorOptions, console_url, external_options
from rayqueue.server.controller.settings import BACKUP_URI, COPY_MODES, RestoreMode, StartSettings, unused_instant_error
from rayqueue.server.replication.log_directories import MAX_TOPIC_NAME_IN_PATH
from rayqueue.server.replication.partition import Partition
from rayqueue.server.storage import inspection
from rayqueue.server.storage.data_files import (
    CLIENT_TOKEN_FILE,
    MEMBER_TOKEN_FILE,
    check_backup_location,
    check_data_dir,
    new_token,
    read_json,
    read_token,
    write_json,
)
from rayqueue.server.storage.log import Log, marker_path
from rayqueue.testing.faulty_disk import FaultyDisk
from rayqueue.testing.faulty_network import CLIENT, FaultyConnector, FaultyNetwork, Node
from rayqueue.testing.waiting import POLL_INTERVAL_S
from rayqueue.types import Duration

HOST = "127.0.0.1"
START_TIMEOUT_S = 20.0
UPLOAD_TIMEOUT_S = 10.0
GROUP_COORDINATOR_SLOT = -1


class InProcessCluster:
    """A cluster that runs in the current process, without Ray.

    It runs the same servers as a cluster on Ray, with real files and loopback sockets, so every client works with it.
    It starts in a fraction of a second. You can stop and start its components, make its disks fail and cut its links.
    Its flushes are simulated, so its files may not survive a real power failure.

    The disk and link faults are context managers. The fault begins when you enter the block and ends when you leave
    it. Brokers and coordinators are numbered from 0.

    Args:
        data_dir: The directory for the cluster's files. A cluster that starts on an existing directory recovers its
            topics, records and settings.
        brokers: The number of brokers.
        config: Broker settings and topic defaults, as for `rayqueue.start`.
        replicas: The number of replica actors per broker. This is not the replication factor.
        coordinators: The number of coordinators. A cluster with three coordinators tolerates the loss of one.
        console: Whether to run the web console. It takes the place of the setting `console.enable`.
        restore: How a start on an empty directory uses the backup in `backup.uri`, as for `rayqueue.start`.
        restore_at: The instant of a copy, as for `rayqueue.start`.

    Attributes:
        data_dir: The directory for the cluster's files.
        token: The client token after the start. Unless you have set it, the programs of your Unix user do not need it.

    Example:
        ```python
        with InProcessCluster(tmp_path, brokers=3) as cluster:
            servers = cluster.bootstrap_servers
            with rayqueue.AdminClient(bootstrap_servers=servers) as admin:
                admin.create_topic("orders", replication_factor=3)
            with rayqueue.Producer(bootstrap_servers=servers) as producer, cluster.full_disk(0):
                producer.produce("orders", b"stored on brokers 1 and 2").result()
        ```
    """

    def __init__(
        self,
        data_dir: str | Path,
        brokers: int = 1,
        config: Any = None,
        replicas: int = 1,
        coordinators: int = 1,
        console: bool = False,
        restore: RestoreMode | None = None,
        restore_at: datetime | None = None,
    ) -> None:
        self.data_dir = Path(data_dir)
        arguments, token = StartSettings.parse(config)
        self.token = token or ""
        changes = {**arguments.changes, "console.enable": to_text(console)}
        self._arguments = dataclasses.replace(arguments, changes=changes)
        arguments.check_restore(restore, restore_at)
        self._first_arguments = self._arguments
        self._restore = restore
        self._restore_at_ms = None if restore_at is None else epoch_ms(restore_at)
        self._has_restored = False
        self._settings = SettingsRecord()
        self._broker_count = brokers
        self._coordinator_count = coordinators
        self._pool_size = replicas
        self._cluster_id = ""
        self._member_token = ""
        self._coordinators: dict[int, Coordinator] = {}
        self._brokers: dict[int, Broker] = {}
        self._replicas: dict[tuple[int, int], PartitionReplica] = {}  # By broker id and slot.
        self._groups: dict[int, GroupCoordinator] = {}
        self._consoles: dict[int, Actor[BrokerOptions]] = {}
        self._stopped: set[tuple[int, int]] = set()  # The slots that their broker must not restart.
        # A broker's thread and the test can start the same slot concurrently.
        self._starting = InterruptSafeLock(threading.Lock())
        self._disks: defaultdict[int, FaultyDisk] = defaultdict(FaultyDisk)
        self._network = FaultyNetwork(self._node_at)

    def __repr__(self) -> str:
        return f"InProcessCluster({str(self.data_dir)!r}, brokers={self._broker_count})"

    def __enter__(self) -> InProcessCluster:
        try:
            self.start()
        except BaseException:
            self._stop_servers()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    @property
    def bootstrap_servers(self) -> str:
        """The addresses of the running brokers for a client, on the external listener if there is one."""
        addresses = [broker.external_address for _, broker in sorted(self._brokers.items())]
        return format_addresses(list(filter(None, addresses))) or self.internal_bootstrap_servers

    @property
    def internal_bootstrap_servers(self) -> str:
        """The addresses of the internal listeners of the running brokers."""
        return format_addresses([(HOST, broker.port) for _, broker in sorted(self._brokers.items())])

    @property
    def schema_registry_url(self) -> str:
        """The URLs of the schema registry at the addresses of `bootstrap_servers`, separated by commas."""
        return format_urls(self.bootstrap_servers, self._settings.config().clients_use_tls)

    @property
    def console_url(self) -> str | None:
        """The URL of the web console, or None if it is not running. It stops and starts with broker 0."""
        ports = [console.port for console in self._consoles.copy().values() if console.ready.is_set()]
        return console_url(self._settings.config(), HOST, ports[0]) if ports else None

    @property
    def active_coordinator_id(self) -> int | None:
        """The id of the active coordinator, or None during an election."""
        return next((number for number, coordinator in self._coordinators.items() if coordinator.active), None)

    # Starting and stopping

    def start(self, timeout_s: Duration = START_TIMEOUT_S) -> None:
        """Starts the cluster and waits until it is ready. A `with` statement calls this for you.

        All servers share this process, so the method raises the process's soft limit of open files.

        Args:
            timeout_s: The maximum time to wait for each component, in seconds.

        Raises:
            ConfigError: The settings are invalid, or `rayqueue.start` would reject them for the existing cluster.
            UnsupportedVersion: This release cannot use the data directory. Nothing was changed.
            RequestTimeout: A component did not become ready in time.
            StorageError: The backup cannot be read, or another cluster has restored it.
        """
        timeout_s = to_seconds(timeout_s, "timeout_s")
        check_data_dir(self.data_dir)
        raise_open_file_limit()
        # The servers of an earlier cluster in this process may have opened the same URI with another environment.
        open_store.cache_clear()
        is_fresh = not restores.has_used_directory(self.data_dir)
        with retrying(timeout_s):
            if is_fresh:
                self._arguments = self._first_arguments
                self._restore_backup()
            elif self._restore_at_ms is not None and not self._has_restored:
                raise unused_instant_error()
            self._settings = settings_for_start(str(self.data_dir), 0, self._arguments)
        # A later start of this object must not undo the changes that were made in the meantime.
        self._arguments = dataclasses.replace(self._arguments, changes={})
        self._stopped.clear()
        self._coordinators.clear()
        self._network.attach()
        identity = read_json(self.data_dir / "coordinator-0" / "identity.json", CoordinatorIdentity)
        self._cluster_id = identity.cluster_id if identity else ""
        self._member_token = read_token(self.data_dir / MEMBER_TOKEN_FILE) or new_token()
        if self._settings.token is not TokenSource.SUPPLIED:
            self.token = read_token(self.data_dir / CLIENT_TOKEN_FILE) or new_token()
        first = self._launch_coordinator(0)
        if is_fresh or not self._cluster_id:  # It is the only voter, and the others need its address.
            _wait_until_ready(first, timeout_s)
        if not self._cluster_id:
            self._cluster_id = first.format()
        # A coordinator can only become ready together with a majority, so launch all of them before waiting.
        for coordinator_id in range(1, self._coordinator_count):
            self._launch_coordinator(coordinator_id)
        for coordinator in self._coordinators.values():
            _wait_until_ready(coordinator, timeout_s)
        for broker_id in range(self._broker_count):
            self._launch_broker(broker_id)
        self._wait_for_brokers(timeout_s)
        _poll(self._all_coordinators_vote, timeout_s, "The coordinators did not form a quorum")
        if self._settings.config().console_enable:
            self._launch_console(self._brokers[0].options)  # The broker would start it up to a second later.
            _wait_until_ready(self._consoles[0], timeout_s)
        if self._settings.config().backup_uri or self._restore:
            _poll(lambda: self.active_coordinator_id is not None, timeout_s, "No coordinator became active")
            self._active_coordinator().complete_start(self._restore in COPY_MODES, is_fresh, timeout_s)

    def _restore_backup(self) -> None:
        uri = self._arguments.changes.get(BACKUP_URI)
        check_backup_location(uri, str(self.data_dir))
        chosen = restores.find_backup(uri, self._restore, self._restore_at_ms) if uri else None
        restores.discard_unused(str(self.data_dir))
        if chosen is not None:
            brokers = []
            for broker_id in range(self._broker_count):
                brokers.append(restores.NewBroker(broker_id, str(self.data_dir), f"node-{broker_id}", self._pool_size))
            restore = restores.ClusterRestore(
                self._arguments, self._restore, brokers, restores.run_here, at_ms=self._restore_at_ms
            )
            restore.restore(chosen)
            self._has_restored = True
        elif uri:
            restores.report_new_cluster(uri)

    def _active_coordinator(self) -> Coordinator:
        number = self.active_coordinator_id
        if number is None:
            raise NotController("No coordinator is active.")
        return self._coordinators[number]

    def stop(self, timeout_s: Duration = UPLOAD_TIMEOUT_S) -> None:
        """Stops the cluster cleanly and keeps its files. You can start it again.

        Args:
            timeout_s: The maximum time for the last uploads of tiered topics and for the last backup, in seconds.
                With 0, the object store stays as it would be after the loss of the cluster.
        """
        timeout_s = to_seconds(timeout_s, "timeout_s")
        try:
            if timeout_s > 0:
                self._upload_remaining(timeout_s)
        finally:
            self._stop_servers()

    def _upload_remaining(self, timeout_s: float) -> None:
        running = [broker for broker in self._brokers.values() if broker.ready.is_set() and not broker.stopping]
        if not running:
            return

        def tiered_topics() -> list[str]:
            state = running[0].metadata.state
            return [topic.name for topic, _ in state.owned_tiered_topics()]

        def finish_backup(wait_s: float) -> bool:
            return self._active_coordinator().finish_backup(wait_s)

        servers: list[Actor[Any]] = [*running, *self._coordinators.values()]
        has_backup = any(server.config.backup_uri for server in servers if not server.stopping)
        final_uploads.finish(
            running[0].upload_remaining, tiered_topics, finish_backup if has_backup else None, timeout_s
        )

    def _stop_servers(self) -> None:
        # The coordinators stop first, so that they do not elect new leaders during the shutdown.
        for coordinator in sorted(self._coordinators.values(), key=lambda one: one.active):
            coordinator.stop()
        for broker in self._brokers.values():
            broker.stop()
        for broker_id in list(self._consoles):
            self._stop_console(broker_id)
        for group_coordinator in self._groups.values():
            group_coordinator.stop()
        with self._starting:
            while self._replicas:
                self._replicas.popitem()[1].stop()
        self._brokers.clear()
        self._groups.clear()
        self._network.detach()

    def stop_broker(self, broker_id: int) -> None:
        """Shuts a broker down in a controlled way, with its replica actors and its group coordinator.

        The broker first hands the partitions that it leads to other replicas, as it does in a rolling restart.
        """
        self._stopped |= self._slots(broker_id)
        self._brokers[broker_id].controlled_shutdown()
        self.kill_broker(broker_id)

    def kill_broker(self, broker_id: int) -> None:
        """Stops all processes of a broker without handing over its partitions, so they fail over as after a crash.

        The broker's files stay intact. It remains stopped until you call `start_broker`.
        """
        self._stopped |= self._slots(broker_id)
        _stop_and_remove(self._brokers, broker_id)
        self._stop_console(broker_id)
        self.stop_group_coordinator(broker_id)
        for slot in range(self._pool_size):
            _stop_and_remove(self._replicas, (broker_id, slot))

    def start_broker(self, broker_id: int) -> None:
        """Starts a stopped broker on its old directory and waits until it is ready."""
        self._stopped -= self._slots(broker_id)
        self._launch_broker(broker_id)
        self._wait_for_brokers(START_TIMEOUT_S)

    def stop_replica(self, broker_id: int, slot: int = 0) -> None:
        """Stops a replica actor without handing over its partitions, so they fail over as after a crash.

        The actor's files stay intact. It remains stopped until you call `start_replica`.

        Args:
            broker_id: The broker that runs the actor.
            slot: The actor's number within the broker, if the cluster has several per broker.
        """
        with self._starting:
            self._stopped.add((broker_id, slot))
        _stop_and_remove(self._replicas, (broker_id, slot))

    def start_replica(self, broker_id: int, slot: int = 0) -> None:
        """Starts a stopped replica actor and waits until it is ready. It catches up in the background."""
        self._stopped.discard((broker_id, slot))
        self._launch_replica(self._brokers[broker_id].options, slot)
        _wait_until_ready(self._replicas[broker_id, slot], START_TIMEOUT_S)

    def stop_coordinator(self, coordinator_id: int) -> None:
        """Stops a coordinator. If it was the active one, the others elect a successor."""
        self._coordinators[coordinator_id].stop()

    def start_coordinator(self, coordinator_id: int, wait: bool = True) -> None:
        """Starts a stopped coordinator on its old directory.

        Args:
            coordinator_id: The coordinator to start.
            wait: Whether to wait until it is ready. Pass False if a majority of the coordinators is still stopped.
        """
        coordinator = self._launch_coordinator(coordinator_id)
        if wait:
            _wait_until_ready(coordinator, START_TIMEOUT_S)

    def stop_group_coordinator(self, broker_id: int) -> None:
        """Stops a broker's group coordinator, if it is running, until you call `start_group_coordinator`."""
        with self._starting:
            self._stopped.add((broker_id, GROUP_COORDINATOR_SLOT))
        if broker_id in self._groups:
            _stop_and_remove(self._groups, broker_id)

    def start_group_coordinator(self, broker_id: int) -> None:
        """Starts a broker's group coordinator and waits until it is ready."""
        self._stopped.discard((broker_id, GROUP_COORDINATOR_SLOT))
        self._launch_group_coordinator(self._brokers[broker_id].options)
        _wait_until_ready(self._groups[broker_id], START_TIMEOUT_S)

    # Disk faults

    def full_disk(self, broker_id: int) -> AbstractContextManager[None]:
        """Makes a broker's disk full for the duration of a `with` block, so that appends to user topics fail.

        As on a real disk, consumer groups, dead letters, changes of the metadata and the deletion of records keep
        working. The disk stays full until the block ends, even if you delete records.
        """
        return self._disks[broker_id].failing(errno.ENOSPC)

    def failing_disk(self, broker_id: int) -> AbstractContextManager[None]:
        """Makes every write and fsync of a broker's partitions fail with `EIO` for the duration of a `with` block.

        A replica does not trust its log after such an error. After the block, it copies the partition from another
        replica. The only replica of a partition stays offline until you restart it.
        """
        return self._disks[broker_id].failing(errno.EIO)

    def hanging_disk(self, broker_id: int, only_fsync: bool = False) -> AbstractContextManager[None]:
        """Blocks every write and fsync of a broker's partitions for the duration of a `with` block.

        The blocked operations complete when the block ends. Do not stop the broker inside the block.

        Args:
            broker_id: The broker whose disk hangs.
            only_fsync: Whether writes to the page cache still complete.
        """
        return self._disks[broker_id].hanging(only_fsync)

    def power_off(self, broker_id: int, lost_records: int = 0) -> None:
        """Stops a broker's replica actors as if the machine had lost power. Restart them with `start_replica`.

        Args:
            broker_id: The broker that loses power.
            lost_records: The number of records at the end of each partition that the disk loses, even if they were
                flushed. A batch is lost as a whole.
        """
        for slot in range(self._pool_size):
            replica = self._replicas[broker_id, slot]
            partitions = _hosted_partitions(replica)
            self.stop_replica(broker_id, slot)
            _lose_log_ends(replica, partitions, lambda log: log.end_offset - lost_records)

    def power_off_cluster(self) -> None:
        """Stops the cluster as if all machines had lost power at the same time. Restart it with `start`.

        Each partition loses the records that it had not flushed when you called the method. With the default of
        `flush.messages`, none of those was acknowledged. It is the worst case, because a real kernel also writes
        records back in the background.
        """
        for coordinator in self._coordinators.values():
            coordinator.stop()
        with self._starting:
            for broker_id in self._brokers:
                self._stopped |= self._slots(broker_id)
            replicas = self._replicas.copy()
        for replica in replicas.values():  # From here on, no write is acknowledged.
            replica.call_coroutine(partial(_close_server, replica))
        for broker_id in list(self._brokers):
            _stop_and_remove(self._brokers, broker_id)
        for (broker_id, slot), replica in replicas.items():
            partitions = _hosted_partitions(replica)
            syncers = {one.directory: one.unified_log.syncer for one in partitions}
            flushed = {directory: syncer.synced_offset for directory, syncer in syncers.items() if syncer is not None}
            self.stop_replica(broker_id, slot)  # It flushes the logs.
            _lose_log_ends(replica, partitions, partial(_flushed_end, flushed))
        self._stop_servers()

    # Damaged files

    def segment_files(self, broker_id: int, topic: str, partition: int = 0) -> list[Path]:
        """Returns the segment files of a broker's replica, oldest first.

        Each file is an Arrow IPC stream. A name that ends with `.zst` is that of a compressed segment, which
        `pyarrow.input_stream` can read. The list is empty if the broker stores nothing for the partition.
        """
        paths = []
        for directory in sorted(self._partition_directories(broker_id, topic, partition)):
            # Only the names are used, because a running replica can move or delete a file at any time.
            names = set(OsFiles().list_directory(str(directory)) or ())
            for base in segment_offsets(names, DATA_SUFFIX):
                plain = Path(offset_path(str(directory), base, DATA_SUFFIX))
                paths.append(plain if plain.name in names else plain.with_name(plain.name + COMPRESSED_SUFFIX))
        return paths

    def corrupt_record(self, broker_id: int, topic: str, partition: int = 0, *, offset: int) -> None:
        """Flips one bit on a broker's disk, in the batch that contains the record at `offset`.

        A compressed segment has no bit that belongs to one batch. Its frame that contains the batch becomes unreadable
        instead, which affects the neighbouring batches too.

        Raises:
            ValueError: The broker does not store that offset.
        """
        files = OsFiles()
        for path in map(str, self.segment_files(broker_id, topic, partition)):
            # The index is not used, because a replica can acknowledge a batch before it writes the index entry.
            for batch in inspection.dump(path):
                if isinstance(batch, inspection.Problem):
                    continue
                if batch.header.base_offset <= offset <= batch.header.last_offset:
                    file = SegmentFile.find(files, path.removesuffix(COMPRESSED_SUFFIX))
                    _, metadata_length = PREFIX.unpack(file.read(batch.position, PREFIX.size))
                    position = batch.position + (PREFIX.size + metadata_length + batch.length) // 2
                    if file.compressed is not None:
                        position = file.compressed.frame_start(position)
                    (byte,) = files.read(file.path, position, 1)
                    files.overwrite(file.path, position, bytes([byte ^ 1]))
                    return
        raise ValueError(f"Broker {broker_id} does not store offset {offset} of {topic}-{partition}.")

    def delete_partition_files(self, broker_id: int, topic: str, partition: int = 0) -> None:
        """Deletes the directory of a broker's replica with all its files.

        Raises:
            ValueError: The broker has no directory for the partition.
        """
        directories = self._partition_directories(broker_id, topic, partition)
        if not directories:
            raise ValueError(f"Broker {broker_id} has no files for {topic}-{partition}.")
        for directory in directories:
            shutil.rmtree(directory)

    # Network faults

    def cut_broker_link(self, first: int, second: int) -> AbstractContextManager[None]:
        """Disconnects two brokers from each other for the duration of a `with` block.

        Open connections break and new connections fail immediately, in both directions. The other link faults work
        in the same way.
        """
        return self._network.cut(lambda a, b: a == Node("broker", first) and b == Node("broker", second))

    def cut_coordinator_link(self, broker_id: int) -> AbstractContextManager[None]:
        """Disconnects a broker from all coordinators for the duration of a `with` block."""
        return self._network.cut(lambda a, b: a == Node("broker", broker_id) and b.role == "coordinator")

    def cut_client_link(self, broker_id: int) -> AbstractContextManager[None]:
        """Disconnects the clients in this process from a broker for the duration of a `with` block.

        Clients in other processes are not affected.
        """
        return self._network.cut(lambda a, b: a == Node("broker", broker_id) and b == CLIENT)

    def isolate_coordinator(self, coordinator_id: int) -> AbstractContextManager[None]:
        """Disconnects a coordinator from its peers, the brokers and the clients for the duration of a `with` block."""
        return self._network.cut(lambda a, _: a == Node("coordinator", coordinator_id))

    # Internals

    def _launch_coordinator(self, coordinator_id: int) -> Coordinator:
        options = CoordinatorOptions(
            **self._common_options(coordinator_id),
            settings=self._settings,
            coordinator_id=coordinator_id,
            peers=self._coordinator_addresses(),
            start_level=THIS_RELEASE.min_level,
        )
        connector = partial(FaultyConnector, self._network, Node("coordinator", coordinator_id))
        self._coordinators[coordinator_id] = Coordinator(options, files=FaultyDisk(), connector_factory=connector)
        return self._coordinators[coordinator_id]

    def _coordinator_addresses(self) -> dict[int, tuple[str, int]]:
        return {number: (HOST, one.port) for number, one in self._coordinators.items() if one.port}

    def _common_options(self, node: int) -> dict[str, Any]:
        config = self._settings.config()
        external = external_options(config, HOST, {})
        return {
            "name": "inprocess",
            "cluster_id": self._cluster_id,
            "config": config,
            "data_dir": str(self.data_dir),
            "listen_host": HOST,
            "advertised_host": HOST,
            "external": external and dataclasses.replace(external, listen_host=config.external_listen_host or HOST),
            "token": self.token,
            "admits_owner": self._settings.token is TokenSource.NONE,
            "member_token": self._member_token,
            "node_id": f"node-{node}",
        }

    def _broker_connector(self, broker_id: int) -> ConnectorFactory:
        return partial(FaultyConnector, self._network, Node("broker", broker_id))

    def _launch_broker(self, broker_id: int) -> None:
        options = BrokerOptions(
            **self._common_options(broker_id),
            broker_id=broker_id,
            coordinators=tuple(self._coordinator_addresses().values()),
            pool_size=self._pool_size,
        )
        self._brokers[broker_id] = Broker(
            options,
            partial(self._launch_replica, options),
            partial(self._launch_group_coordinator, options),
            partial(self._launch_console, options),
            partial(self._stop_console, broker_id),
            connector_factory=self._broker_connector(broker_id),
        )

    def _launch_replica(self, options: BrokerOptions, slot: int) -> None:
        key = (options.broker_id, slot)
        with self._starting:
            if key not in self._stopped and key not in self._replicas:
                self._replicas[key] = PartitionReplica(
                    options,
                    slot,
                    files=self._disks[options.broker_id],
                    journal_pool=self._disks[options.broker_id].executor(),
                    connector_factory=self._broker_connector(options.broker_id),
                )

    def _launch_group_coordinator(self, options: BrokerOptions) -> None:
        broker_id = options.broker_id
        with self._starting:
            if (broker_id, GROUP_COORDINATOR_SLOT) not in self._stopped and broker_id not in self._groups:
                self._groups[broker_id] = GroupCoordinator(options, connector_factory=self._broker_connector(broker_id))

    def _launch_console(self, options: BrokerOptions) -> None:
        from rayqueue.actors.console import Console  # Most tests do not need aiohttp.

        broker_id = options.broker_id
        with self._starting:
            if broker_id not in self._consoles:
                self._consoles[broker_id] = Console(options, connector_factory=self._broker_connector(broker_id))

    def _stop_console(self, broker_id: int) -> None:
        if (console := self._consoles.pop(broker_id, None)) is not None:
            console.stop()

    def _wait_for_brokers(self, timeout_s: float) -> None:
        for broker in self._brokers.values():
            _wait_until_ready(broker, timeout_s)
        expected = {(broker_id, slot) for broker_id in self._brokers for slot in range(self._pool_size)} - self._stopped
        _poll(lambda: expected <= set(self._replicas), timeout_s, "The replica actors did not start")
        for key in expected:
            _wait_until_ready(self._replicas[key], timeout_s)
        with_groups = {number for number in self._brokers if (number, GROUP_COORDINATOR_SLOT) not in self._stopped}
        _poll(lambda: with_groups <= set(self._groups), timeout_s, "The group coordinators did not start")
        for broker_id in with_groups:
            _wait_until_ready(self._groups[broker_id], timeout_s)

    def _all_coordinators_vote(self) -> bool:
        return all(
            len(one.quorum_status().membership.voters) >= self._coordinator_count for one in self._coordinators.values()
        )

    def _slots(self, broker_id: int) -> set[tuple[int, int]]:
        return {(broker_id, slot) for slot in (GROUP_COORDINATOR_SLOT, *range(self._pool_size))}

    def _node_at(self, port: int) -> Node | None:
        # The dictionaries are copied because other threads start and stop servers.
        actors: list[tuple[Actor[Any], Node]] = []
        actors += [(actor, Node("coordinator", number)) for number, actor in self._coordinators.copy().items()]
        actors += [(actor, Node("broker", number)) for number, actor in self._brokers.copy().items()]
        actors += [(actor, Node("broker", number)) for number, actor in self._groups.copy().items()]
        actors += [(actor, Node("broker", number)) for (number, _), actor in self._replicas.copy().items()]
        return {one: node for actor, node in actors for one in (actor.port, actor.server.external.port)}.get(port)

    def _partition_directories(self, broker_id: int, topic: str, partition: int) -> list[Path]:
        name = re.compile(rf"{re.escape(topic[:MAX_TOPIC_NAME_IN_PATH])}-[0-9a-f]{{32}}-{partition}")
        return [path for path in (self.data_dir / str(broker_id)).glob("partitions/*") if name.fullmatch(path.name)]


def _hosted_partitions(replica: PartitionReplica) -> list[Partition]:
    return list(replica.manager.partitions.values()) if replica.manager else []


async def _close_server(replica: PartitionReplica) -> None:
    replica.server.close()


def _flushed_end(flushed: dict[str, int], log: Log) -> int:
    return flushed.get(log.directory, log.end_offset)


def _lose_log_ends(replica: PartitionReplica, partitions: list[Partition], new_end: Callable[[Log], int]) -> None:
    """Shortens the logs of a stopped replica actor, and makes its next start an unclean one."""
    for partition in partitions:
        directory = partition.directory
        schemas = partition.topic.schemas
        log = Log.open(FaultyDisk(), directory, schemas, partition.config, marker_path(directory), unclean=True)
        log.truncate(max(log.start_offset, new_end(log)))
        log.close()
    path = shutdown_file(replica.options, replica.slot)
    if (state := read_json(path, ShutdownState)) is not None:
        write_json(path, msgspec.structs.replace(state, boot_id="before the power loss", stopped=False))


def _stop_and_remove(actors: dict[Any, Any], key: object) -> None:
    """Stops an actor. It stays listed until it has closed its port, because its cut links would otherwise heal."""
    try:
        actors[key].stop()
    finally:
        del actors[key]


def _wait_until_ready(server: Actor[Any], timeout_s: float) -> None:
    if not server.ready.wait(timeout_s):
        raise RequestTimeout(f"{server!r} did not become ready within {timeout_s:g} s: {server.report()}")


def _poll(condition: Callable[[], bool], timeout_s: float, failure: str) -> None:
    deadline = monotonic_s() + timeout_s
    while not condition():
        if monotonic_s() > deadline:
            raise RequestTimeout(f"{failure} within {timeout_s:g} s.")
        time.sleep(POLL_INTERVAL_S)
