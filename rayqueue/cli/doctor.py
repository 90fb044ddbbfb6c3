"""The `rayqueue doctor` command and its checks of Ray, the cluster and the local machine."""

from __future__ import annotations

import importlib.metadata
import os
import platform
import resource
import shutil
import ssl
import tempfile
import tomllib
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

import rayqueue
from rayqueue.cli import output
from rayqueue.cli.options import ConnectionOptions, connection_options, json_option
from rayqueue.cli.output import count_text
from rayqueue.common.config.broker import default_data_dir
from rayqueue.common.config.settings import size_text
from rayqueue.common.text.control_characters import printable
from rayqueue.common.util.commands import advised
from rayqueue.common.util.dependencies import RAY
from rayqueue.common.util.error_text import first_line
from rayqueue.common.util.file_locks import is_locked
from rayqueue.common.util.text_files import decode_text
from rayqueue.errors import (
    AuthenticationError,
    AuthorizationError,
    BrokerNotAvailable,
    ClusterNotRunning,
    ConfigError,
    RayQueueError,
    UnsupportedVersion,
)
from rayqueue.server.storage.data_files import check_data_dir

if TYPE_CHECKING:
    from rayqueue.actors.deployment.nodes import NodeReport
    from rayqueue.admin import AdminClient
    from rayqueue.common.health.cluster_status import ClusterStatus

OK = "ok"
WARN = "warn"
FAIL = "fail"

PACKAGES = ("rayqueue", "ray", "pyarrow", "msgspec", "google-crc32c", "click", "rich")
REQUEST_TIMEOUT_MS = 5000
MIN_OPEN_FILES = 4096
LOW_DISK_BYTES = 5 << 30
MIN_DISK_BYTES = 256 << 20
MIN_SHARED_MEMORY_BYTES = 256 << 20
_EXTENSION_ADVICE = (
    "install a C++ compiler and Python's headers, install rayqueue again, and unset RAYQUEUE_CODEC if it is set"
)


@dataclass(frozen=True)
class Check:
    """The result of one check.

    Attributes:
        name: What was checked.
        result: "ok", "warn" or "fail".
        found: What the check found.
        advice: How to fix the problem, or "" if there is none.
    """

    name: str
    result: str
    found: str
    advice: str = ""


@click.command()
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="PATH",
    help="Data directory to check on this machine. Default: the directory of the cluster that is found through Ray.",
)
@json_option
@connection_options
def doctor(data_dir: Path | None, as_json: bool, connection: ConnectionOptions) -> None:
    """Diagnose problems with Ray, the cluster and this machine.

    Every problem that 'rayqueue status' shows is a failed check. The exit status is 1 if a check fails. Warnings do
    not affect it.

    Examples:

    \b
        rayqueue doctor
        rayqueue doctor --json | jq '.checks[] | select(.result != "ok")'
    """
    checks = []
    for check in _run_checks(connection, data_dir):
        found, advice = map(output.for_this_cluster, (check.found, check.advice))
        checks.append(replace(check, found=found, advice=advice))
        if not as_json:
            output.write_check(check.result, f"{check.name}: {printable(found)}")
            if advice:
                output.write(f"      {printable(advice)}")
    counts = Counter(check.result for check in checks)
    if as_json:
        summary = {result: counts[result] for result in (OK, WARN, FAIL)}
        output.write_json({"healthy": not counts[FAIL], "summary": summary, "checks": [asdict(c) for c in checks]})
    else:
        output.write(f"{counts[OK]} passed, {count_text(counts[WARN], 'warning')}, {counts[FAIL]} failed")
    if counts[FAIL]:
        raise click.exceptions.Exit(1)


def _run_checks(connection: ConnectionOptions, data_dir: Path | None) -> Iterator[Check]:
    ray_available = True
    if connection.through_ray:
        output.reserve_stdout()
        if not RAY.problem():
            yield from _check_uv()
        ray_checks = list(_check_ray(connection.cluster))
        ray_available = ray_checks[0].result != FAIL
        yield from ray_checks
        if not RAY.problem():
            yield from _check_private_api()

    cluster_running = False
    if ray_available:
        for check in _check_cluster(connection):
            cluster_running |= check.name in ("token", "TLS")  # Even a failed check shows that the cluster is running.
            yield check

    yield Check("Python", OK, f"{platform.python_version()} on {platform.system()} {platform.machine()}")
    yield _check_packages()
    yield _check_checksums()
    yield _check_local_codec()
    yield _check_open_files()
    yield _check_shared_memory(Path("/dev/shm"))

    if data_dir is None and connection.through_ray:
        name = connection.cluster
        data_dir = Path(rayqueue.connect(name).data_dir if cluster_running else default_data_dir(name, os.environ))
    if data_dir is None:
        yield Check("data directory", OK, "not checked (pass --data-dir to check it)")
        return
    data_dir = data_dir.expanduser()
    yield _check_data_dir(data_dir)
    yield _check_disk(data_dir)
    yield _check_locks(data_dir, cluster_running)


# Ray


def _check_ray(name: str) -> Iterator[Check]:
    """Check that Ray is running, and then that each node can run this version of rayqueue."""
    if problem := RAY.named("This command without --bootstrap-servers").problem():
        yield Check("Ray", FAIL, "not installed", problem)
        return
    from rayqueue.actors.deployment import lifecycle
    from rayqueue.common.ray import lookup, ray_session

    lookup.select_instance(name)
    try:
        ray_session.attach(needs=ray_session.Needs.RAYQUEUE)
        nodes, needed = lifecycle.inspect_nodes(name)
    except (ConfigError, BrokerNotAvailable) as error:  # Ray is running, and the error has the advice.
        yield Check("Ray", FAIL, str(error))
        return
    except Exception as error:  # Any failure is a result to report.
        problem = first_line(error) or type(error).__name__
        yield Check("Ray", FAIL, problem, "Run 'rayqueue start', or set RAY_ADDRESS to a running Ray cluster.")
        return
    yield Check("Ray", OK, f"version {importlib.metadata.version('ray')}, {count_text(len(nodes), 'node')}")
    for node in nodes:
        if node.error is None:
            yield Check(f"node {node}", OK, f"rayqueue {node.release.version}, {node.kind.name.lower()}")
        elif node.node_id in needed:
            yield Check(f"node {node}", FAIL, str(node.error), "This node cannot run a broker until you fix that.")
        else:
            yield Check(
                f"node {node}",
                WARN,
                str(node.error),
                "The cluster does not depend on this, but clients on the node do.",
            )
    yield from _check_extras_of_nodes(name, nodes)


def _check_uv() -> Iterator[Check]:
    """Check that Ray can run the user's code under `uv run`. The cluster itself does not depend on that."""
    from rayqueue.common.ray import environments, private, ray_session

    if not private.is_uv_hook_active():
        return
    if paths := _relative_paths_out_of_project():
        found = (
            f"Ray's copy of this project would lack {', '.join(paths)}. That affects a program that calls Ray before "
            "rayqueue, and the stages on a Ray cluster that has another Python environment."
        )
        yield Check("uv", WARN, found, environments.UV_ADVICE)
        return
    try:
        with ray_session.attached(ray_session.Needs.PROJECT):
            environments.check_node(environments.head_node_id())
    except ClusterNotRunning:  # The next check reports this.
        return
    except (ConfigError, BrokerNotAvailable) as error:
        yield Check("uv", WARN, "a stage of this project cannot start", str(error))
    else:
        yield Check("uv", OK, "Ray can start processes for this project")


def _relative_paths_out_of_project() -> list[str]:
    """Return the relative path dependencies that are outside the uv project of the current directory."""
    files = (directory / "pyproject.toml" for directory in (Path.cwd(), *Path.cwd().parents))
    try:
        file = next(filter(Path.exists, files))
        sources = tomllib.loads(decode_text(file.read_bytes(), str(file)))["tool"]["uv"]["sources"]
    except StopIteration, OSError, KeyError, ConfigError, tomllib.TOMLDecodeError:
        return []
    paths = [source.get("path", "") for source in sources.values() if isinstance(source, dict)]
    return [path for path in paths if os.path.normpath(path).startswith(os.pardir)]


def _check_private_api() -> list[Check]:
    """Check that the installed Ray has the private names that rayqueue uses. Ray does not have to be running."""
    from rayqueue.common.ray import private

    for library in private.LIBRARIES:
        with suppress(ImportError):  # A library whose extra is not installed has no guarantee to lose.
            importlib.import_module(library)
    losses = [Check("Ray's private API", WARN, loss, private.ADVICE) for loss in private.lost_guarantees()]
    return losses or [Check("Ray's private API", OK, "no name that rayqueue needs is missing")]


def _check_extras_of_nodes(name: str, nodes: list[NodeReport]) -> Iterator[Check]:
    from rayqueue.actors.deployment import extras, lifecycle

    try:
        cluster = lifecycle.overview(name, REQUEST_TIMEOUT_MS / 1000)
    except BrokerNotAvailable, ClusterNotRunning, UnsupportedVersion:  # The checks of the cluster report this.
        return
    missing = extras.find_missing(cluster, nodes)
    broker_nodes = extras.broker_node_ids(cluster)
    for node, problem in missing:
        if node.node_id in broker_nodes:
            yield Check("extras", FAIL, f"node {node} lacks an extra that the cluster needs", problem)
        else:
            yield Check("extras", WARN, f"node {node} lacks an extra that its clients may need", problem)
    if not missing:
        yield Check("extras", OK, "no node lacks an extra that the cluster needs")


# The cluster


def _check_cluster(connection: ConnectionOptions) -> Iterator[Check]:
    from rayqueue.admin import AdminClient

    try:
        settings = {**connection.settings(), "client.id": "rayqueue-doctor", "request.timeout.ms": REQUEST_TIMEOUT_MS}
        with AdminClient(settings) as admin:
            cluster = admin.describe_cluster()
            size = f"{count_text(len(cluster.brokers), 'broker')}, {count_text(cluster.topics, 'topic')}"
            yield Check("cluster", OK, f"{cluster.cluster_id}, {size}")
            yield _check_login(connection)
            yield from _check_local_extras(admin)
        yield from _check_health(connection.status(), connection.through_ray)
    except RayQueueError as error:
        yield _connection_failure(error, connection)


def _connection_failure(error: RayQueueError, connection: ConnectionOptions) -> Check:
    if isinstance(error, ConfigError):
        return Check("settings", FAIL, str(error), "Correct the option or the environment variable.")
    if isinstance(error.__cause__, ssl.SSLCertVerificationError):
        return Check("TLS", FAIL, str(error), "Set --ssl-ca-location to the CA file of the cluster.")
    if isinstance(error, AuthorizationError):
        return Check("permissions", FAIL, str(error), "Run the command with the token to check the whole cluster.")
    if isinstance(error, AuthenticationError) and connection.username:
        found = f"the cluster rejected the login of user {connection.username!r}"
        return Check("login", FAIL, found, "Correct --username or the password.")
    if isinstance(error, AuthenticationError) and connection.ssl_certificate_location and not connection.token:
        advice = "Use a certificate that the listener trusts, and whose common name is the name of a user."
        return Check("login", FAIL, str(error), advice)
    if isinstance(error, AuthenticationError):
        found = "the cluster rejected the token" if connection.token else "the cluster requires a token"
        return Check("token", FAIL, found, "Set --token or RAYQUEUE_TOKEN to the token that 'rayqueue token' prints.")
    if isinstance(error, ClusterNotRunning):  # The error advises a start only if no other one is waiting.
        return Check("cluster", FAIL, f"cluster {connection.cluster!r} is not running", str(error))
    return Check(
        "cluster", FAIL, str(error), f"Run {advised('start')} to start missing processes and print the address."
    )


def _check_login(connection: ConnectionOptions) -> Check:
    if connection.username:
        return Check("login", OK, f"user {connection.username!r}")
    if connection.token:
        return Check("token", OK, "accepted")
    if connection.ssl_certificate_location and not connection.through_ray:
        return Check("login", OK, "with a certificate")
    return Check(
        "token", OK, "found through Ray" if connection.through_ray else "not needed by the cluster's Unix user"
    )


def _check_release(status: ClusterStatus, through_ray: bool) -> Check:
    """Warn about an incomplete upgrade. Only a client with an address is expected to have another release."""
    advice = status.upgrade_advice
    if through_ray and len(status.releases) == 1 and status.releases != [rayqueue.__version__]:
        advice = (
            f"This machine has rayqueue {rayqueue.__version__}. If it has replaced the cluster's release, run "
            "'rayqueue upgrade' now. Until then, a process can fail to import a module that has been replaced."
        )
    return Check("release", WARN if advice else OK, status.release_summary, status.for_cluster(advice))


def _check_health(status: ClusterStatus, through_ray: bool) -> Iterator[Check]:
    """Fail one check for each finding, so that the verdict on the cluster is that of `rayqueue status`."""
    passed = {
        "coordinator": f"active, epoch {status.coordinator_epoch}",
        "brokers": f"{len(status.brokers)} running",
        "disks": "no disk rejects writes",
        "partitions": f"{status.partitions} online and in sync",
    }
    # The finding about a lost node includes its coordinator and its partitions.
    if status.offline or status.under_replicated:
        del passed["partitions"]
    if any(process.role == "coordinator" and process.state == "gone" for process in status.processes):
        del passed["coordinator"]
    if status.backup is not None:
        passed["backup"] = status.backup.summary
    for subject in dict.fromkeys([*passed, *(finding.subject for finding in status.findings)]):
        findings = [status.finding_for_cluster(finding) for finding in status.findings if finding.subject == subject]
        yield from (Check(subject, FAIL, finding.description, finding.advice) for finding in findings)
        if not findings:
            yield Check(subject, OK, passed[subject])
    yield _check_release(status, through_ray)
    yield _check_cluster_codec(status)
    yield from (Check("restarts", WARN, one.summary, one.detail) for one in status.restarts)
    yield from (Check("rejected requests", WARN, one.summary, one.message) for one in status.rejections)
    if not status.rejections:
        yield Check("rejected requests", OK, "none recently")


def _check_cluster_codec(status: ClusterStatus) -> Check:
    """Warn only about replica actors, because the other processes convert few records."""
    if any(process.role in ("replica", "standby") and process.codec == "plain" for process in status.processes):
        advice = (
            f"The plain codec serves Kafka clients slowly. On the nodes that use it, {_EXTENSION_ADVICE}. Then run "
            "'rayqueue restart'. In a runtime_env, use a wheel for the platform of the nodes."
        )
        return Check("cluster codec", WARN, status.codec_summary, advice)
    return Check("cluster codec", OK, status.codec_summary or "unknown")


# The local machine


def _check_local_extras(admin: AdminClient) -> Iterator[Check]:
    from rayqueue.client.admin.subjects import needed_decoders

    for decoder, reason in needed_decoders(admin.list_subjects()).items():
        if problem := decoder.problem():
            found = "clients on this machine cannot decode the records of a subject"
            yield Check("local extras", WARN, found, f"{reason} {problem}")


def _check_packages() -> Check:
    installed = []
    missing = []
    for name in PACKAGES:
        try:
            installed.append(f"{name} {importlib.metadata.version(name)}")
        except importlib.metadata.PackageNotFoundError:
            missing.append(name)
    # rayqueue can run from a source checkout, and a client with an address does not need Ray.
    if required := [name for name in missing if name not in ("rayqueue", "ray")]:
        return Check("packages", FAIL, f"missing {', '.join(required)}", f"Run 'pip install {' '.join(required)}'.")
    if "ray" in missing:
        return Check("packages", OK, f"{', '.join(installed)}, and no Ray (a light client)")
    return Check("packages", OK, ", ".join(installed))


def _check_checksums() -> Check:
    import google_crc32c

    if google_crc32c.implementation != "c":
        advice = "Run 'pip install --force-reinstall google-crc32c' to get the C extension."
        return Check("checksums", WARN, "google-crc32c uses its very slow pure Python implementation", advice)
    return Check("checksums", OK, "google-crc32c uses its C extension")


def _check_local_codec() -> Check:
    try:
        from rayqueue.common.format import codec
    except ConfigError as error:
        return Check("local codec", FAIL, str(error))
    if codec.NAME == "plain":
        return Check("local codec", WARN, codec.NAME, f"For faster clients on this machine, {_EXTENSION_ADVICE}.")
    return Check("local codec", OK, codec.NAME)


def _check_open_files() -> Check:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return Check("open files", OK, "no limit")
    if soft < MIN_OPEN_FILES:
        limit = min(hard, 65536) if hard > 0 else 65536
        advice = f"Run 'ulimit -n {limit}' in the shell that starts Ray, or set LimitNOFILE in its systemd unit."
        return Check("open files", WARN, f"the limit is only {soft} per process", advice)
    return Check("open files", OK, f"the limit is {soft} per process")


def _check_shared_memory(path: Path) -> Check:
    if not path.is_dir():
        return Check("shared memory", OK, f"this system has no {path}, so Ray uses files")
    size = shutil.disk_usage(path).total
    if size < MIN_SHARED_MEMORY_BYTES:
        found = f"{path} has only {size_text(size)}, which slows down Ray's object store"
        return Check("shared memory", WARN, found, "In Docker, pass --shm-size=2g to 'docker run'.")
    return Check("shared memory", OK, f"{path} has {size_text(size)}")


def _check_data_dir(path: Path) -> Check:
    try:
        check_data_dir(path)
    except UnsupportedVersion as error:
        return Check("data directory", FAIL, str(error))
    existing = _nearest_existing(path)
    try:
        tempfile.TemporaryFile(dir=existing).close()
    except OSError as error:
        advice = "Make it a directory that this user can write to, or choose another one with --data-dir."
        return Check("data directory", FAIL, f"cannot write to {existing} ({error.strerror})", advice)
    return Check("data directory", OK, f"{path} {'is writable' if existing == path else 'can be created'}")


def _check_disk(path: Path) -> Check:
    usage = shutil.disk_usage(_nearest_existing(path))
    found = f"{size_text(usage.free)} of {size_text(usage.total)} free"
    if usage.free >= LOW_DISK_BYTES:
        return Check("disk", OK, found)
    advice = "Free some space, or reduce retention.ms or retention.bytes for the largest topics."
    return Check("disk", FAIL if usage.free < MIN_DISK_BYTES else WARN, found, advice)


def _check_locks(path: Path, cluster_running: bool) -> Check:
    """Check that no process holds a lock in the data directory of a cluster that is not running."""
    owners = [owner for lock in (*path.glob("*/lock"), *path.glob("*/locks/*")) if (owner := _lock_owner(lock))]
    if not owners or cluster_running:
        return Check("locks", OK, f"{len(owners)} held by the running cluster" if owners else "none held")
    return Check(
        "locks",
        FAIL,
        f"the cluster did not respond, but {path} is locked by {', '.join(sorted(set(owners)))}",
        "Fix the failures above first. If the cluster is not running, these processes belong to another cluster or "
        "were left behind. Stop them, or choose another --data-dir.",
    )


def _lock_owner(path: Path) -> str | None:
    """Describe the process that holds a lock file. Return `None` if the lock is free or cannot be inspected."""
    try:
        if not is_locked(path):
            return None
        fields = path.read_text(errors="replace").split()
    except OSError:
        return None
    return f"process {fields[0]}" if fields else "an unknown process"


def _nearest_existing(path: Path) -> Path:
    while not path.exists() and path != path.parent:
        path = path.parent
    return path
