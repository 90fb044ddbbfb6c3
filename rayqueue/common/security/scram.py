"""The credentials of SCRAM (RFC 5802 and RFC 7677). They verify a password, but they do not contain it.

A password is used as its UTF-8 bytes without SASLprep, as in Kafka and its clients.
"""

from __future__ import annotations

import enum
import hashlib
import hmac
from typing import Annotated

import msgspec

# Kafka has the same limits.
MIN_ITERATIONS = 4_096
MAX_ITERATIONS = 16_384
SALT_BYTES = 32
MAX_SALT_BYTES = 1_024

_Key = Annotated[bytes, msgspec.Meta(max_length=64)]


class ScramMechanism(enum.StrEnum):
    """The variants of SCRAM, by their names in SASL."""

    SHA_256 = "SCRAM-SHA-256"
    SHA_512 = "SCRAM-SHA-512"

    @property
    def hash_name(self) -> str:
        """The name of the hash function in `hashlib`."""
        return "sha256" if self is ScramMechanism.SHA_256 else "sha512"

    def sign(self, key: bytes, message: bytes) -> bytes:
        """Returns the HMAC of a message."""
        return hmac.digest(key, message, self.hash_name)

    def digest(self, data: bytes) -> bytes:
        """Returns the hash of some bytes."""
        return hashlib.new(self.hash_name, data).digest()

    def salt_password(self, password: str, salt: bytes, iterations: int) -> bytes:
        """Returns the salted password. This takes a few milliseconds, and it releases the GIL."""
        return hashlib.pbkdf2_hmac(self.hash_name, password.encode(), salt, iterations)

    def client_key(self, salted_password: bytes) -> bytes:
        """Returns the key whose knowledge a client proves."""
        return self.sign(salted_password, b"Client Key")


class ScramCredential(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What the cluster stores about a password. It allows guessing the password offline, so it is never shown."""

    mechanism: ScramMechanism
    salt: Annotated[bytes, msgspec.Meta(min_length=1, max_length=MAX_SALT_BYTES)]
    iterations: Annotated[int, msgspec.Meta(ge=MIN_ITERATIONS, le=MAX_ITERATIONS)]
    stored_key: _Key
    server_key: _Key

    def __repr__(self) -> str:
        return f"ScramCredential({self.mechanism}, {self.iterations} iterations)"

    @classmethod
    def from_salted_password(
        cls, mechanism: ScramMechanism, salt: bytes, iterations: int, salted_password: bytes
    ) -> ScramCredential:
        """Derives the keys from the result of `ScramMechanism.salt_password`."""
        stored_key = mechanism.digest(mechanism.client_key(salted_password))
        return cls(mechanism, salt, iterations, stored_key, mechanism.sign(salted_password, b"Server Key"))

    @classmethod
    def from_password(cls, mechanism: ScramMechanism, password: str, salt: bytes) -> ScramCredential:
        """Derives the keys from a password and a random salt."""
        salted_password = mechanism.salt_password(password, salt, MIN_ITERATIONS)
        return cls.from_salted_password(mechanism, salt, MIN_ITERATIONS, salted_password)

    def matches_client_key(self, client_key: bytes) -> bool:
        """Returns whether a key was derived from the password."""
        return hmac.compare_digest(self.mechanism.digest(client_key), self.stored_key)

    def matches_password(self, password: str) -> bool:
        """Returns whether a password is the right one. This takes a few milliseconds."""
        salted_password = self.mechanism.salt_password(password, self.salt, self.iterations)
        return self.matches_client_key(self.mechanism.client_key(salted_password))
