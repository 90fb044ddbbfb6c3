"""Builds the TLS contexts of all servers and clients, and detects renewed certificates. The functions access files.

A renewal replaces the contexts instead of changing them. OpenSSL cannot remove a CA from a context, and a failed load
would leave a context with a certificate that does not match its key.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterable
from typing import NamedTuple

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.listeners import TlsSettings
from rayqueue.common.util.forks import delays_forks
from rayqueue.errors import ConfigError

# The inode, the size and the modification time of each file, or None for a file that cannot be accessed.
FileVersions = list[tuple[int, int, int] | None]

_VERIFY_MODES = {"none": ssl.CERT_NONE, "requested": ssl.CERT_OPTIONAL, "required": ssl.CERT_REQUIRED}
# Every certificate in a CA file is trusted, also an intermediate one. `ssl.create_default_context` would add
# VERIFY_X509_STRICT, which rejects a CA without a key usage, such as that of a plain `openssl req -x509`.
_VERIFY_FLAGS = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN


class TlsContexts(NamedTuple):
    """The contexts of one process. Each is None if its connections are not encrypted.

    Attributes:
        internal: The context of the internal listener.
        external: The context of the external listener.
        outgoing: The context for connections to the other processes.
    """

    internal: ssl.SSLContext | None
    external: ssl.SSLContext | None
    outgoing: ssl.SSLContext | None


def file_versions(paths: Iterable[str | None]) -> FileVersions:
    """Returns a value that changes when one of the files is written or replaced. It follows symbolic links."""
    versions: FileVersions = []
    for path in filter(None, paths):
        try:
            status = os.stat(path)
        except OSError:  # Loading the file reports the reason.
            versions.append(None)
        else:
            versions.append((status.st_ino, status.st_size, status.st_mtime_ns))
    return versions


def tls_files(config: BrokerConfig) -> list[str | None]:
    """Returns the paths that `load_contexts` may read."""
    listeners = filter(None, (config.internal_tls, config.external_tls))
    return [path for one in listeners for path in (one.certificate_location, one.key_location, one.ca_location)]


def load_contexts(config: BrokerConfig) -> TlsContexts:
    """Reads the certificates and the keys.

    Raises:
        ConfigError: A file is missing, unreadable or invalid, or a key does not match its certificate.
    """
    internal = config.internal_tls
    external = config.external_tls if config.has_external_listener else None
    return TlsContexts(
        _server_context(internal) if internal else None,
        _server_context(external) if external else None,
        _outgoing_context(internal) if internal else None,
    )


@delays_forks  # OpenSSL has global locks.
def client_context(
    ca_location: str | None, certificate_location: str | None = None, key_location: str | None = None, prefix: str = ""
) -> ssl.SSLContext:
    """Returns a context that verifies the certificate and the name of a server.

    Args:
        ca_location: The trusted certificates, or None for those of the system.
        certificate_location: The client's certificate, if it has one.
        key_location: The key of that certificate, unless it is in the same file.
        prefix: The text before `ssl.` in the names of these settings, for errors.

    Raises:
        ConfigError: A file is missing, unreadable or invalid, or the key does not match the certificate.
    """
    context = _new_context(ssl.PROTOCOL_TLS_CLIENT)
    _load_authorities(context, ca_location, prefix)
    if certificate_location is not None:
        _load_certificate(context, certificate_location, key_location, prefix)
    return context


def _server_context(settings: TlsSettings) -> ssl.SSLContext:
    context = _new_context(ssl.PROTOCOL_TLS_SERVER)
    context.options |= ssl.OP_NO_RENEGOTIATION  # A peer gets one handshake for each connection.
    _load_certificate(context, settings.certificate_location, settings.key_location, settings.prefix)
    context.verify_mode = _VERIFY_MODES[settings.client_auth]
    if context.verify_mode != ssl.CERT_NONE:
        _load_authorities(context, settings.ca_location, settings.prefix)
    return context


def _outgoing_context(settings: TlsSettings) -> ssl.SSLContext:
    certificate = settings.certificate_location if settings.client_auth == "required" else None
    return client_context(settings.ca_location, certificate, settings.key_location, settings.prefix)


def _new_context(protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.verify_flags = _VERIFY_FLAGS
    return context


def _load_certificate(context: ssl.SSLContext, certificate: str, key: str | None, prefix: str) -> None:
    try:
        # Without a password argument, OpenSSL would prompt for the password of an encrypted key.
        context.load_cert_chain(certificate, key, password="")
    except OSError as error:
        raise ConfigError(
            f"Failed to load {prefix}ssl.certificate.location={certificate} with {prefix}ssl.key.location={key}: "
            f"{error}. Every machine that uses these paths needs a PEM certificate and its unencrypted key there."
        ) from error


def _load_authorities(context: ssl.SSLContext, location: str | None, prefix: str) -> None:
    try:
        if location:
            context.load_verify_locations(location)
        else:
            context.load_default_certs()
    except OSError as error:
        raise ConfigError(
            f"Failed to load {prefix}ssl.ca.location={location}: {error}. Every machine that uses this path needs a "
            "PEM file there."
        ) from error
