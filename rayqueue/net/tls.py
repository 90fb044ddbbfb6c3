"""Builds the TLS contexts of the servers from their settings. The functions read files, so they can block."""

from __future__ import annotations

import ssl
from typing import NamedTuple

from rayqueue.config.broker import BrokerConfig
from rayqueue.config.listeners import TlsSettings
from rayqueue.errors import ConfigError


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


def load_contexts(config: BrokerConfig) -> TlsContexts:
    """Reads the certificates and the keys.

    Raises:
        ConfigError: A file is missing, unreadable or invalid, or a key does not match its certificate.
    """
    internal, external = config.internal_tls, config.external_tls if config.has_external_listener else None
    return TlsContexts(
        _server_context(internal) if internal else None,
        _server_context(external) if external else None,
        _outgoing_context(internal) if internal else None,
    )


def _server_context(settings: TlsSettings) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.options |= ssl.OP_NO_RENEGOTIATION  # A peer gets one handshake for each connection.
    _load_certificate(context, settings)
    return context


def _outgoing_context(settings: TlsSettings) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _load_authorities(context, settings)
    return context


def _load_certificate(context: ssl.SSLContext, settings: TlsSettings) -> None:
    certificate, key, prefix = settings.certificate_location, settings.key_location, settings.prefix
    try:
        # Without a password argument, OpenSSL would prompt for the password of an encrypted key.
        context.load_cert_chain(certificate, key, password="")
    except OSError as error:
        raise ConfigError(
            f"Failed to load {prefix}ssl.certificate.location={certificate} with {prefix}ssl.key.location={key}: "
            f"{error}. Every node needs a PEM certificate and its unencrypted private key at these paths."
        ) from error


def _load_authorities(context: ssl.SSLContext, settings: TlsSettings) -> None:
    try:
        if settings.ca_location is None:
            context.load_default_certs()
        else:
            context.load_verify_locations(settings.ca_location)
    except OSError as error:
        raise ConfigError(
            f"Failed to load {settings.prefix}ssl.ca.location={settings.ca_location}: {error}. Every node needs a PEM "
            "file at this path."
        ) from error
