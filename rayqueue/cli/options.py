"""Options and value parsers that several commands share."""

from __future__ import annotations

import functools
import json
import os
import re
import socket
import sys
from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from rayqueue.cli import output
from rayqueue.common.config.settings import parse_duration, parse_size
from rayqueue.common.network.addresses import format_address, parse_addresses
from rayqueue.common.security.sasl import MECHANISMS
from rayqueue.common.text.control_characters import escape_controls
from rayqueue.common.util.commands import DEFAULT_CLUSTER
from rayqueue.errors import BrokerNotAvailable

if TYPE_CHECKING:
    from rayqueue.admin import AdminClient
    from rayqueue.common.health.cluster_status import ClusterStatus


PROBE_TIMEOUT_S = 1.0

_ESCAPE = re.compile(rb"\\(x[0-9a-fA-F]{2}|.?)", re.DOTALL)
_ESCAPES = {b"n": b"\n", b"t": b"\t", b"r": b"\r", b"0": b"\0", b"\\": b"\\"}


@dataclass(frozen=True)
class ConnectionOptions:
    """The location of a cluster: either broker addresses, or a cluster name that is looked up in Ray."""

    bootstrap_servers: str
    cluster: str
    token: str | None
    security_protocol: str
    ssl_ca_location: str | None
    ssl_certificate_location: str | None = None
    ssl_key_location: str | None = None
    username: str | None = None
    sasl_mechanism: str | None = None
    password: str | None = field(default=None, repr=False)

    @property
    def through_ray(self) -> bool:
        """Whether the broker addresses are looked up in Ray."""
        return self.bootstrap_servers == "auto"

    def settings(self) -> dict[str, Any]:
        """Prepare to connect, and return the connection settings for any client.

        Raises:
            BrokerNotAvailable: Every bootstrap server refuses connections.
            ConfigError: The bootstrap servers are not valid addresses.
        """
        if self.through_ray:
            from rayqueue.client.network.discovery import remember_local_cluster

            output.reserve_stdout()
            # A broker may reject these, and the client would then ask Ray and repeat the failed login.
            has_own_credentials = any((self.token, self.username, self.ssl_ca_location, self.ssl_certificate_location))
            if not has_own_credentials:
                remember_local_cluster(self.cluster)
        else:
            _fail_if_refused(parse_addresses(self.bootstrap_servers))
        return {
            "bootstrap.servers": self.bootstrap_servers,
            "cluster": self.cluster,
            "token": self.token,
            "security.protocol": self.security_protocol,
            "ssl.ca.location": self.ssl_ca_location,
            "ssl.certificate.location": self.ssl_certificate_location,
            "ssl.key.location": self.ssl_key_location,
            "sasl.username": self.username,
            "sasl.password": self.password,
            "sasl.mechanism": self.sasl_mechanism,
        }

    def admin(self) -> AdminClient:
        """Create an admin client."""
        settings = self.settings()
        from rayqueue.admin import AdminClient

        return AdminClient({**settings, "client.id": "rayqueue-cli"})

    def describe_servers(self, timeout_s: float) -> ClusterStatus:
        """Return the status without the groups and the stages, so that it does not depend on their coordinators."""
        from rayqueue.client.admin.cluster import describe_servers
        from rayqueue.client.admin.core import AdminCore
        from rayqueue.client.network.blocking_driver import BlockingDriver
        from rayqueue.common.config.clients import AdminConfig

        with closing(BlockingDriver(AdminConfig.parse(self.settings()), "rayqueue-cli")) as driver:
            core = AdminCore(driver.metadata)
            return driver.run(core.bounded(describe_servers(core), timeout_s))

    def status(self) -> ClusterStatus:
        """Return the status of the cluster, with its groups and its long transactions."""
        if self.through_ray and not self.username:  # Through Ray, the command would run as the superuser.
            output.reserve_stdout()
            from rayqueue import cluster

            return cluster.status(self.cluster)
        with self.admin() as admin:
            status = replace(admin.describe_health(), needs_token=bool(self.token))
        from rayqueue.admin import with_groups, with_transactions

        settings = self.settings()
        return with_transactions(with_groups(status, settings), settings)


def _fail_if_refused(addresses: Sequence[tuple[str, int]]) -> None:
    """Fail immediately if no address can be reached. The clients would retry until their timeout."""
    failures = []
    for host, port in addresses:
        try:
            socket.create_connection((host, port), PROBE_TIMEOUT_S).close()
        except TimeoutError:
            return  # The network may only be slow, so the client's own timeout applies.
        except OSError as error:
            failures.append(f"{format_address(host, port)} ({error.strerror})")
        else:
            return
    raise BrokerNotAvailable(
        f"Cannot connect to {', '.join(failures)}. Check that the cluster is running, "
        "and that --bootstrap-servers or RAYQUEUE_BOOTSTRAP has its current address."
    )


def _select_by_name(context: click.Context, parameter: click.Parameter, name: str) -> str:
    output.select_cluster(name)
    return name


name_option = click.option(
    "--name",
    "cluster",
    default=DEFAULT_CLUSTER,
    callback=_select_by_name,
    show_default=True,
    metavar="CLUSTER",
    help="Name of the rayqueue cluster. Several rayqueue clusters can run in one Ray cluster.",
)

json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")


class DurationType(click.FloatRange):
    """A number of seconds, or a duration with a unit such as `500ms`. The command receives a number.

    Args:
        minimum: The lowest value.
        unit_ms: The unit of that number in milliseconds, if it is not a second.
        maximum: The highest value.
    """

    name = "duration"

    def __init__(self, minimum: float = 0, unit_ms: int = 1000, maximum: float | None = None) -> None:
        super().__init__(min=minimum, max=maximum)
        self._unit_ms = unit_ms

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            has_unit = isinstance(value, str) and value.strip()[-1:].isalpha() and value != "inf"
            number = parse_duration(value) / self._unit_ms if has_unit else float(value)
        except ValueError:
            self.fail(f"Expected a number, or a duration such as 500ms, 30s or 10m, got {value!r}.", param, ctx)
        return super().convert(number, param, ctx)


def parse_rate(context: click.Context, parameter: click.Parameter, text: str | None) -> int | None:
    """Parse the value of an option in bytes per second."""
    if text is None:
        return None
    try:
        rate = int(text) if text.isdecimal() else parse_size(text)
    except ValueError as error:
        raise click.BadParameter(f"Expected {error}, got {text!r}.") from None
    if rate == 0:
        raise click.BadParameter("The rate must be at least 1 byte per second.")
    return rate


throttle_option = click.option(
    "--throttle",
    metavar="BYTES",
    callback=parse_rate,
    help="Maximum rate at which each leader process copies data to new replicas, in bytes per second. Sizes such as "
    "50MiB are accepted. Default: no limit.",
)


def _password(username: str) -> str:
    if password := os.environ.get("RAYQUEUE_PASSWORD"):
        return password
    if not sys.stdin.isatty():
        raise click.UsageError(f"Set RAYQUEUE_PASSWORD to the password of user {username!r}.")
    return click.prompt(f"Password of {username}", hide_input=True, err=True)


def connection_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options that locate a cluster. The command receives them as one `connection` argument."""

    @click.option(
        "-b",
        "--bootstrap-servers",
        envvar="RAYQUEUE_BOOTSTRAP",
        default="auto",
        metavar="HOST:PORT,...",
        help="Broker addresses, as printed by 'rayqueue start'. Default: $RAYQUEUE_BOOTSTRAP unless --name is given, "
        "or else the cluster is found through Ray.",
    )
    @click.option(
        "--token",
        envvar="RAYQUEUE_TOKEN",
        metavar="TOKEN",
        help="Access token of the cluster, if it requires one. Default: $RAYQUEUE_TOKEN, or else the token is found "
        "through Ray.",
    )
    @click.option(
        "--security-protocol",
        envvar="RAYQUEUE_SECURITY_PROTOCOL",
        type=click.Choice(["plaintext", "ssl"], case_sensitive=False),
        help="Use ssl if the brokers in --bootstrap-servers use TLS. Default: $RAYQUEUE_SECURITY_PROTOCOL, or else ssl "
        "if a CA file or a certificate is given.",
    )
    @click.option(
        "--ssl-ca-location",
        envvar="RAYQUEUE_SSL_CA_LOCATION",
        metavar="FILE",
        help="PEM file with the CA certificates that verify the brokers. Default: $RAYQUEUE_SSL_CA_LOCATION, or else "
        "the file is found through Ray, or the system's certificates apply.",
    )
    @click.option(
        "--ssl-certificate-location",
        envvar="RAYQUEUE_SSL_CERTIFICATE_LOCATION",
        metavar="FILE",
        help="PEM file with the certificate of a user. Default: $RAYQUEUE_SSL_CERTIFICATE_LOCATION.",
    )
    @click.option(
        "--ssl-key-location",
        envvar="RAYQUEUE_SSL_KEY_LOCATION",
        metavar="FILE",
        help="PEM file with the key of that certificate. Default: $RAYQUEUE_SSL_KEY_LOCATION, or else the key is in "
        "the certificate's file.",
    )
    @click.option(
        "--username",
        envvar="RAYQUEUE_USERNAME",
        metavar="USER",
        help="Log in as this user instead of with a token. The command takes the password from $RAYQUEUE_PASSWORD, or "
        "asks for it. Default: $RAYQUEUE_USERNAME.",
    )
    @click.option(
        "--sasl-mechanism",
        envvar="RAYQUEUE_SASL_MECHANISM",
        type=click.Choice(MECHANISMS, case_sensitive=False),
        default="SCRAM-SHA-256",
        help="Mechanism with which the user logs in. Default: $RAYQUEUE_SASL_MECHANISM, or else SCRAM-SHA-256.",
    )
    @name_option
    @functools.wraps(command)
    def wrapper(
        *args: Any,
        bootstrap_servers: str,
        token: str | None,
        security_protocol: str | None,
        ssl_ca_location: str | None,
        ssl_certificate_location: str | None,
        ssl_key_location: str | None,
        username: str | None,
        sasl_mechanism: str,
        cluster: str,
        **kwargs: Any,
    ) -> Any:
        source_of = click.get_current_context().get_parameter_source
        is_inherited = source_of("bootstrap_servers") is ParameterSource.ENVIRONMENT
        if is_inherited and source_of("cluster") is ParameterSource.COMMANDLINE:
            bootstrap_servers = "auto"
        if bootstrap_servers != "auto":
            output.select_cluster("", bootstrap_servers)
        protocol = security_protocol or ("ssl" if ssl_ca_location or ssl_certificate_location else "plaintext")
        connection = ConnectionOptions(
            bootstrap_servers, cluster, token, protocol, ssl_ca_location, ssl_certificate_location, ssl_key_location
        )
        if username is not None:
            connection = replace(
                connection, token=None, username=username, sasl_mechanism=sasl_mechanism, password=_password(username)
            )
        return command(*args, connection=connection, **kwargs)

    return wrapper  # type: ignore[return-value]


def config_option[F: Callable[..., Any]](help: str) -> Callable[[F], F]:
    """Add a repeatable `-c NAME=VALUE` option. The command receives a dict as its `config` argument."""
    return click.option(
        "-c",
        "--config",
        multiple=True,
        metavar="NAME=VALUE",
        callback=lambda context, parameter, values: unique(map(parse_setting, values)),
        help=f"{help} Durations such as 7d and sizes such as 1GiB are accepted. Can be repeated.",
    )


def _parse_reader_options(_: click.Context, __: click.Parameter, texts: tuple[str, ...]) -> dict[str, Any]:
    options = {}
    for text in texts:
        name, separator, value = text.partition("=")
        if not separator:
            raise click.BadParameter(f"Write NAME=VALUE, not {text!r}.")
        try:
            options[name.replace("-", "_")] = json.loads(value.lower() if value in ("True", "False") else value)
        except ValueError:
            options[name.replace("-", "_")] = "\t" if value == "\\t" else value
    return options


reader_option = click.option(
    "--reader-option",
    "reader_options",
    metavar="NAME=VALUE",
    multiple=True,
    callback=_parse_reader_options,
    help="Option for parsing, such as 'delimiter=;'. A number, a boolean or a list is JSON. You can repeat it.",
)


def input_format_option[F: Callable[..., Any]](help: str, *formats: str) -> Callable[[F], F]:
    """Add `--input-format` with the formats of a source, after any `formats`."""
    return click.option("--input-format", type=click.Choice([*formats, "jsonl", "csv", "tsv", "parquet"]), help=help)


def parsed_by(parse: Callable[[str], Any]) -> Callable[[click.Context, click.Parameter, str | None], Any]:
    """Return an option callback that applies `parse` to the value, if the option is given."""
    return lambda context, parameter, value: None if value is None else parse(value)


def parse_setting(text: str) -> tuple[str, str]:
    """Split `name=value`."""
    name, equals, value = text.partition("=")
    if not equals or not name.strip():
        raise click.BadParameter(f"Expected NAME=VALUE, got {text!r}.")
    return name.strip(), value.strip()


def parse_changes(settings: Iterable[tuple[str, str]], reset: Iterable[str]) -> dict[str, str | None]:
    """Return the changes of an `alter-config` command. The value `None` restores the default of a setting."""
    pairs = [*settings, *((setting, None) for setting in reset)]
    changes = unique((setting.replace("_", "."), value) for setting, value in pairs)
    if not changes:
        raise click.UsageError("Pass at least one SETTING=VALUE or --reset SETTING.")
    return changes


def unique[K: Hashable, V](pairs: Iterable[tuple[K, V]]) -> dict[K, V]:
    """Convert pairs to a dict.

    Raises:
        click.UsageError: A key occurs twice.
    """
    result: dict[K, V] = {}
    for key, value in pairs:
        if key in result:
            name = ":".join(map(str, key)) if isinstance(key, tuple) else key
            raise click.UsageError(f"{name} is given more than once.")
        result[key] = value
    return result


def unescape(text: str) -> bytes:
    r"""Convert a command-line argument to bytes, and expand the escapes \n, \t, \r, \0, \\ and \xNN.

    Raises:
        click.BadParameter: The text contains an unknown escape.
    """

    def expand(match: re.Match[bytes]) -> bytes:
        if len(match[1]) == 3:
            return bytes([int(match[1][1:], 16)])
        if match[1] not in _ESCAPES:
            escape = os.fsdecode(match[0])
            raise click.BadParameter(rf"Unknown escape '{escape}'. The escapes are \n, \t, \r, \0, \\ and \xNN.")
        return _ESCAPES[match[1]]

    return _ESCAPE.sub(expand, os.fsencode(text))


yes_option = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")


def confirm(question: str) -> None:
    """Ask for confirmation, and abort unless the answer is yes. The end of the input is a usage error."""
    try:
        confirmed = click.confirm(escape_controls(question), err=True)
    except click.Abort as abort:
        output.info("")
        if isinstance(abort.__context__, KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise click.UsageError("Nothing was changed. Pass --yes to continue without confirmation.") from None
    if not confirmed:
        raise click.Abort


def examples(*lines: str) -> str:
    """Return a help epilog that lists example commands without wrapping them."""
    return "\b\nExamples:\n" + "\n".join(f"  {line}" for line in lines)
