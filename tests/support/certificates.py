"""Certificates and the settings of TLS."""

from __future__ import annotations

from pathlib import Path

import trustme

HOST = "127.0.0.1"


def tls_config(directory: Path, host: str = "127.0.0.1") -> dict[str, str]:
    """Writes a new CA and a certificate for `host`, and returns the broker settings for them."""
    ca = trustme.CA()
    ca.cert_pem.write_to_path(str(directory / "ca.pem"))
    ca.issue_cert(host).private_key_and_cert_chain_pem.write_to_path(str(directory / "node.pem"))
    return {
        "security.protocol": "SSL",
        "ssl.ca.location": str(directory / "ca.pem"),
        "ssl.certificate.location": str(directory / "node.pem"),
    }


def write_ca(path: Path, ca: trustme.CA) -> str:
    ca.cert_pem.write_to_path(str(path))
    return str(path)


def issue(path: Path, ca: trustme.CA) -> str:
    ca.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(str(path))
    return str(path)


def node_files(directory: Path, ca: trustme.CA) -> dict[str, str]:
    """Writes the files of a node, and returns the settings for them. They are also valid for a client."""
    return {
        "security.protocol": "SSL",
        "ssl.ca.location": write_ca(directory / "ca.pem", ca),
        "ssl.certificate.location": issue(directory / "node.pem", ca),
    }
