"""Connects this process to a running Ray cluster.

The order of preference is the existing connection, `RAY_ADDRESS`, and a Ray instance on this machine.
"""

from __future__ import annotations

import contextlib
import faulthandler
import logging
import os
import socket
import threading
from collections.abc import Iterator

import ray

from rayqueue._internal.forks import delays_forks
from rayqueue.errors import ClusterNotRunning
from rayqueue.ray_api import private

log = logging.getLogger("rayqueue.cluster")

CONNECT_TIMEOUT_S = 3.0

# Ray rejects concurrent calls of `ray.init`.
connect_lock = threading.RLock()


class RayAuthenticationFailed(ClusterNotRunning):
    """Ray is running, but this process does not have its authentication token."""


def attach(shows_output: bool = False) -> bool:
    """Connects to a running Ray cluster. Returns False if this process was already connected.

    Args:
        shows_output: Whether this process prints the output of its tasks and actors, as after a plain `ray.init()`.
            Pass True if the user's program keeps the connection after the call.

    Raises:
        ClusterNotRunning: Ray is not running.
    """
    with connect_lock:
        return _attach(shows_output)


def try_attach(shows_output: bool = False) -> bool:
    """Connects to a running Ray cluster if necessary, like `attach`. Returns False if there is none."""
    try:
        attach(shows_output)
    except ClusterNotRunning as error:
        if isinstance(error, RayAuthenticationFailed):
            log.warning("%s", error)
        return False
    return True


@contextlib.contextmanager
def attached() -> Iterator[None]:
    """Connects to a running Ray cluster for the duration of a block. An existing connection stays open.

    Raises:
        ClusterNotRunning: Ray is not running.
    """
    connected = attach()
    try:
        yield
    finally:
        if connected:
            ray.shutdown()


def _attach(shows_output: bool) -> bool:
    if ray.is_initialized():
        return False
    address = os.environ.get("RAY_ADDRESS", "")
    try:
        if address == "local":
            raise ConnectionError("RAY_ADDRESS=local requests a new Ray instance.")
        connect(address or "auto", shows_output)
    except ConnectionError as error:
        place = f"at RAY_ADDRESS={address}" if address else "on this machine"
        if type(error).__name__ == "AuthenticationError" or "InvalidAuthToken" in str(error.__cause__):
            raise RayAuthenticationFailed(
                f"Failed to authenticate with the Ray cluster {place}. Copy the token from its head node to "
                "~/.ray/auth_token, and set RAY_AUTH_MODE to the same value as on the head node."
            ) from error
        first_step = "" if address in ("", "local") else "Start Ray at that address, or unset RAY_ADDRESS. "
        raise ClusterNotRunning(
            f"Ray is not running {place}, so there is no rayqueue cluster. {first_step}Run 'rayqueue start' or call "
            "rayqueue.start(), with the same data directory as before if you have existing data. To connect without "
            "Ray, pass the bootstrap servers."
        ) from error
    return True


@delays_forks  # A child would inherit half a connection.
def connect(address: str, shows_output: bool) -> None:
    """Connects to Ray as `attach` does, or raises `ConnectionError`."""
    # A killed Ray instance leaves its address behind, and `ray.init` would retry that address for minutes.
    resolved = private.default_address() if address == "auto" else address
    if resolved is not None and "://" not in resolved:
        host, _, port = resolved.rpartition(":")
        try:
            socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_S).close()
        except (OSError, ValueError) as error:
            raise ConnectionError(f"Cannot connect to Ray at {resolved}: {error}") from error
    # With None, Ray follows the variable RAY_LOG_TO_DRIVER.
    with keeping_signal_handlers():
        ray.init(address=address, log_to_driver=None if shows_output else False, logging_level=logging.ERROR)


@contextlib.contextmanager
def keeping_signal_handlers() -> Iterator[None]:
    """Surrounds a call of `ray.init`, so that the process keeps its signal handlers. It works on any thread."""
    with contextlib.ExitStack() as restore:
        if not faulthandler.is_enabled():
            restore.callback(faulthandler.disable)
        private.disable_signal_handlers(restore)
        yield
