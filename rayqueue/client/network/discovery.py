"""Finds a cluster through Ray, for clients whose `bootstrap.servers` is `auto`.

This is the only module through which a client reaches Ray. A client with explicit addresses does not need Ray.

A connection to Ray changes the signal handlers, the limits and the environment of its process, and does not survive
`fork`. A client therefore uses only a connection that the application has opened. Otherwise a subprocess asks Ray.
That takes seconds, so a client first tries the location that its process or an ancestor has found earlier.
A command takes that first location from a broker on its own machine.
"""

# Decision: A client uses Ray in its own process only if the application has connected to Ray. Otherwise a subprocess
#   asks Ray.
# Reason: `ray.init` changes signal handlers, limits and environment variables. It also collides with the application's
#   own call, and a fork during it leaves the child with half a connection.
# Cost: Each such lookup imports Ray again. A later client therefore reuses the result if a broker there still responds
#   with the same cluster id.

from __future__ import annotations

import contextlib
import os
import pickle
import subprocess
import sys
import tempfile
import threading
from typing import Any, NamedTuple

from rayqueue.client.network.client import Security
from rayqueue.client.network.local_brokers import BrokerNotice, find_brokers
from rayqueue.common.config import settings
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.clients import CommonConfig
from rayqueue.common.network.addresses import format_addresses
from rayqueue.common.protocol.groups import RayProcess
from rayqueue.common.security.sasl import SaslCredentials
from rayqueue.common.security.scram import ScramMechanism
from rayqueue.common.util.dependencies import RAY
from rayqueue.common.util.forks import delays_forks, has_inherited_ray_connection, is_ray_initialized
from rayqueue.common.util.interrupts import InterruptSafeLock
from rayqueue.errors import BrokerNotAvailable, ClusterNotRunning, ConfigError, RayQueueError

LOOKUP_TIMEOUT_S = 120.0
_LOOKUP_PROGRAM = """
import sys
sys.path[:] = sys.argv[4:]
from rayqueue.common.ray import lookup
getattr(lookup, sys.argv[1])(sys.argv[2], int(sys.argv[3]))
"""


class _Location(NamedTuple):
    cluster_id: str
    bootstrap_servers: str
    token: str
    owner_uid: int | None
    broker_config: BrokerConfig | BrokerNotice


# The most recent location of each cluster, by name.
_locations: dict[str, _Location] = {}
# The value of RAY_ADDRESS at the time of each of those lookups.
_ray_addresses: dict[str, str | None] = {}
# The clusters that this process has found in a Ray instance to which it was not connected, each with the address
# of that instance or "".
_in_other_ray: dict[str, str] = {}
# Clients that start at the same time share the result of one lookup.
_lookup_lock = InterruptSafeLock(threading.Lock())


def configured_security(config: CommonConfig) -> Security:
    """Returns the credentials from a client's settings and from `RAYQUEUE_TOKEN`. A user never sends a token."""
    token = config.token or None
    sasl = None
    if config.sasl_username is not None and config.sasl_password is not None:
        sasl = SaslCredentials(
            config.sasl_mechanism or ScramMechanism.SHA_256, config.sasl_username, config.sasl_password
        )
    elif token is None:
        token = settings.token(os.environ.get("RAYQUEUE_TOKEN", "")) or None
    return Security(
        token,
        config.security_protocol == "SSL",
        config.ssl_ca_location,
        config.ssl_certificate_location,
        config.ssl_key_location,
        sasl,
    )


def discover(config: CommonConfig) -> tuple[str, Security]:
    """Returns the bootstrap servers and the credentials for `config.cluster`. This call can block for seconds.

    The client's own token and TLS files take precedence over the cluster's. A client that asks for TLS never falls back
    to plaintext.

    Raises:
        ClusterNotRunning: Ray is not running, or it has no cluster with this name.
        BrokerNotAvailable: The cluster has no active coordinator.
        ConfigError: The client has TLS settings, and the cluster does not use TLS.
    """
    return _access(config, _ask_ray(config.cluster))


def recall(config: CommonConfig) -> tuple[str, str, Security] | None:
    """Returns the id of the cluster and the result of `discover` for an earlier lookup. It does not block.

    The caller must check that this cluster still responds there. The result is None if no lookup applies, or if the
    process can ask Ray directly.
    """
    location = _locations.get(config.cluster)
    if location is None or _ray_addresses.get(config.cluster) != os.environ.get("RAY_ADDRESS"):
        return None
    if is_ray_initialized() and not has_inherited_ray_connection():
        return None
    try:
        return location.cluster_id, *_access(config, location)
    except ConfigError:  # The cluster may have been restarted with TLS. Otherwise `discover` raises the same error.
        return None


def _access(config: CommonConfig, location: _Location) -> tuple[str, Security]:
    _, servers, token, owner_uid, broker_config = location
    own = configured_security(config)
    # A token would take precedence over the certificate, and turn its user into the superuser.
    logs_in_as_user = own.sasl is not None or (own.certificate_location is not None and owner_uid is not None)
    uses_tls = broker_config.security_protocol == "SSL"
    if not uses_tls and (own.tls or own.ca_location or own.certificate_location):
        raise ConfigError(
            f"The client has TLS settings, but the cluster {config.cluster!r} does not use TLS. Start the cluster with "
            "security.protocol=SSL, or omit the settings."
        )
    ca_location = own.ca_location
    if ca_location is None and os.access(broker_config.ssl_ca_location or "", os.R_OK):
        ca_location = broker_config.ssl_ca_location
    certificate, key = broker_config.node_certificate
    if own.certificate_location is None and os.access(key or certificate or "", os.R_OK):
        own = own._replace(certificate_location=certificate, key_location=key)
    if not (own.token or logs_in_as_user):
        own = own._replace(token=token)
    return servers, own._replace(tls=uses_tls, ca_location=ca_location, owner_uid=owner_uid)


def _ask_ray(name: str) -> _Location:
    previous = _locations.get(name)
    with _lookup_lock:
        latest = _locations.get(name)
        if latest is not None and latest is not previous:
            return latest
        return remember(name, *_locate(name))


def _locate(name: str) -> _Location:
    RAY.named("A client without bootstrap_servers").require()
    if is_ray_initialized():
        try:
            return _locate_in_connected_ray(name)
        except ClusterNotRunning:
            from rayqueue.common.ray import ray_session

            # A program that uses another program's cluster starts a separate Ray for its stages and datasets.
            may_be_elsewhere = is_expected_in_other_ray(name) or ray_session.is_worker_beside_other_program()
            if may_be_elsewhere and not ray_session.is_named_by_user():
                # The first error stays, because a start may be waiting in the connected instance.
                with contextlib.suppress(ClusterNotRunning):
                    return _locate_in_other_ray(name)
            raise
    return _locate_in_other_ray(name)


def _locate_in_other_ray(name: str) -> _Location:
    if (address := _in_other_ray.get(name)) and not os.environ.get("RAY_ADDRESS"):
        with contextlib.suppress(ClusterNotRunning):  # Its program may have started the cluster again in a new one.
            return _Location(*ask_in_subprocess(name, address))
    location = _Location(*ask_in_subprocess(name))
    expect_in_other_ray(name, "")
    return location


def _locate_in_connected_ray(name: str) -> _Location:
    from rayqueue.common.ray import lookup, private

    if not has_inherited_ray_connection():
        return _Location(*lookup.locate(name))
    if address := private.connected_address():
        return _Location(*ask_in_subprocess(name, address))
    raise ClusterNotRunning(
        f"Cannot find the cluster {name!r}, because Ray Client does not work in a forked process. Call "
        f"rayqueue.connect({name!r}) before the fork, or pass bootstrap_servers."
    )


def ask_in_subprocess(name: str, ray_address: str = "", function: str = "main") -> Any:
    """Runs a main function of `common.ray.lookup`, and returns its result. `ray_address` selects the Ray instance.

    The exit status is not used, because a server such as gunicorn may collect it first.
    """
    variables = {"RAY_ADDRESS": ray_address} if ray_address else {}
    failure = f"The subprocess that asks Ray for the cluster {name!r} has failed"
    advice = f"Check that ray.init() works with {_interpreter()}, or pass bootstrap_servers."
    # A forked child inherits the descriptors, so a pipe might never end.
    with tempfile.TemporaryFile() as result, tempfile.TemporaryFile() as output:
        try:
            process = _start_lookup(function, name, variables, result.fileno(), output.fileno())
        except OSError as error:
            raise RayQueueError(f"{failure} to start: {error}. {advice}") from error
        try:
            process.wait(LOOKUP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            raise BrokerNotAvailable(f"{failure} to finish within {LOOKUP_TIMEOUT_S:g} s. {advice}") from None
        result.seek(0)
        try:
            outcome = pickle.load(result)
        except EOFError, pickle.UnpicklingError:
            output.seek(0)
            text = output.read().decode(errors="replace").strip()
            raise RayQueueError(f"{failure}. {advice} Its output ended with:\n{text[-1000:]}") from None
    if isinstance(outcome, RayQueueError):
        raise outcome
    return outcome


@delays_forks  # `Popen` waits for the end of a pipe, which a forked child would keep open.
def _start_lookup(
    function: str, name: str, variables: dict[str, str], result: int, output: int
) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [_interpreter(), "-c", _LOOKUP_PROGRAM, function, name, str(result), *map(str, sys.path)],
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        pass_fds=[result],
        env={**os.environ, **variables},
        start_new_session=True,  # The application decides what Ctrl-C does.
    )


def _interpreter() -> str:
    """Returns the path of Python. A server that embeds Python, such as uWSGI, has its own path in `sys.executable`."""
    if os.path.basename(sys.executable or "").startswith("python"):
        return sys.executable
    return os.path.join(sys.exec_prefix, "bin", "python3")


def current_ray_process() -> RayProcess:
    """Returns the Ray job and actor of this process. It neither imports Ray nor blocks."""
    if not hasattr(sys.modules.get("ray"), "is_initialized") or has_inherited_ray_connection():
        return RayProcess()
    from rayqueue.common.ray import private

    return RayProcess(*private.job_and_actor_ids())


def remember(
    name: str,
    cluster_id: str,
    bootstrap_servers: str,
    token: str,
    owner_uid: int | None,
    broker_config: BrokerConfig | BrokerNotice,
) -> _Location:
    """Caches the location of a cluster for `recall` and for `latest_servers`."""
    _ray_addresses[name] = os.environ.get("RAY_ADDRESS")
    location = _locations[name] = _Location(cluster_id, bootstrap_servers, token, owner_uid, broker_config)
    return location


def remember_local_cluster(name: str) -> None:
    """Lets `recall` return a cluster that has a broker on this machine, so that the clients need not ask Ray."""
    if not is_ray_initialized() and (brokers := find_brokers(name)):
        first, servers = brokers[0], format_addresses([broker.address for broker in brokers])
        remember(name, first.cluster_id, servers, first.token, first.owner_uid, first)
        expect_in_other_ray(name, "")


def expect_in_other_ray(name: str, ray_address: str) -> None:
    """Makes the clients ask another Ray instance of this machine if the connected one lacks a cluster."""
    _in_other_ray[name] = ray_address


def is_expected_in_other_ray(name: str) -> bool:
    """Returns whether this process has found a cluster in a Ray instance to which it was not connected."""
    return name in _in_other_ray


def latest_servers(name: str, cluster_id: str) -> str:
    """Returns the bootstrap servers that this process saw last, or "". It does not call Ray and does not block."""
    location = _locations.get(name)
    return location.bootstrap_servers if location and location.cluster_id == cluster_id else ""


def forget(name: str) -> None:
    """Removes a cluster that is shutting down from the cache."""
    _locations.pop(name, None)
    _in_other_ray.pop(name, None)


def _after_fork_in_child() -> None:
    global _lookup_lock
    _lookup_lock = InterruptSafeLock(threading.Lock())


os.register_at_fork(after_in_child=_after_fork_in_child)
