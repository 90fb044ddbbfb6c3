"""The ports that processes listen on: kept from one start to the next, so that addresses stay valid."""

from __future__ import annotations

import errno
import logging
import socket
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Protocol, TypeVar

import pyarrow as pa

from rayqueue.actors.data_files import write_file as write_whole
from rayqueue.actors.processes.progress import Progress
from rayqueue.errors import StorageError

log = logging.getLogger(__name__)

LISTEN_RETRY_S = 1.0
PORT_RETRY_S = 0.1
# How long a kept port is waited for before another one is chosen: a process that ends frees it within this.
PORT_WAIT_S = 10.0


class Listening(Protocol):
    """A server that listens from the moment it is made."""

    port: int

    def shutdown(self) -> None:
        """Listens no longer."""
        ...


S = TypeVar("S", bound=Listening)


def until_it_listens(listen: Callable[[], int | None], progress: Progress, stopping: threading.Event) -> int | None:
    """Has a process take its directory and its port, whatever stands in the way for a while; `status` says what.

    Args:
        listen: does so, and gives the port, or None when the process was stopped; called again after an error.
    """
    while not stopping.is_set():
        try:
            return listen()
        except Exception as error:  # of any kind: a full disk, a lost mount; a thread that ended here would say nothing
            progress.failed(error)
            stopping.wait(LISTEN_RETRY_S)
    return None


def kept_port(path: Path) -> int:
    """The port that a server listened on last time; 0 when it never did (or the file holds no port).

    Raises:
        StorageError: the file cannot be read; what was kept is not given up for that.
    """
    try:
        port = int(path.read_text())
    except (FileNotFoundError, ValueError):
        return 0
    except OSError as error:
        raise StorageError(f"cannot read the port in {path}: {error.strerror}") from error
    return port if 0 < port < 65_536 else 0


def _is_ours(host: str) -> bool:
    """Whether this node has that address: Flight does not say why it cannot listen."""
    try:
        family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except OSError as error:
        return not (isinstance(error, socket.gaierror) or error.errno == errno.EADDRNOTAVAIL)
    return True


def bind_server(
    directory: Path,
    name: str,
    host: str,
    make: Callable[[int], S],
    stop: threading.Event | None = None,
    fixed_port: int = 0,
    waiting: Callable[[str], None] = log.warning,
) -> S:
    """A server on the port it had last time, so that addresses stay valid.

    Call it with the directory's lock held: the predecessor is gone then, its port free or about to be.

    Args:
        directory, name: the port is kept in `<directory>/ports/<name>`.
        host: where it listens.
        make: makes a server that listens on a port, 0 for a free one; raises OSError or pyarrow.ArrowException when
            it cannot.
        stop: set: give up.
        fixed_port: a port that was set, to be used and waited for; 0: the kept one, else a free one.
        waiting: told when the port is taken.

    Raises:
        StorageError: the host cannot be listened on, the port cannot be kept, or `stop` was set.
    """
    path = directory / "ports" / name
    stop = stop or threading.Event()
    wanted = fixed_port or kept_port(path)
    waited = 0.0
    while True:
        try:
            server = make(wanted)
            break
        except (OSError, pa.ArrowException) as error:
            if not wanted or not _is_ours(host):
                raise StorageError(
                    f"cannot listen on {host}: {error}; set listen.host to an address of this node"
                ) from error
            if waited == 0.0:
                waiting(f"port {wanted} of {host} is taken by another program: free it")
        if stop.wait(PORT_RETRY_S):
            raise StorageError(f"stopped while waiting for port {wanted} of {host}")
        waited += PORT_RETRY_S
        if not fixed_port and waited >= PORT_WAIT_S:
            log.warning("port %d stays taken: another one is chosen, addresses with the old one are void", wanted)
            wanted = 0
    try:
        if server.port != kept_port(path):
            write_whole(path, f"{server.port}\n".encode())
    except StorageError:
        server.shutdown()  # nobody would know of it, and the next try makes another one
        raise
    return server
