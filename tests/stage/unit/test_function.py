"""Which exceptions of a stage's function count as the environment's."""

from __future__ import annotations

import errno
import http.client
import socket
import sqlite3

import aiohttp
import pytest
import requests

from rayqueue import errors
from rayqueue.stage.worker.classification import is_environment_error

DEFAULT = (ConnectionError, TimeoutError)


@pytest.mark.parametrize(
    "error",
    [
        ConnectionResetError(),
        socket.gaierror(),
        OSError(errno.EHOSTUNREACH, "No route to host"),
        http.client.IncompleteRead(b""),
        requests.ConnectionError(),
        requests.ReadTimeout(),
        aiohttp.ServerDisconnectedError(),
        sqlite3.OperationalError("database is locked"),
        ExceptionGroup("tasks", [ValueError(), TimeoutError()]),
    ],
)
def test_default_covers_the_errors_of_the_network_and_their_consequences(error: Exception) -> None:
    consequence = RuntimeError()
    consequence.__context__ = error
    assert is_environment_error(error, DEFAULT) and is_environment_error(consequence, DEFAULT)
    assert not is_environment_error(consequence, ())


@pytest.mark.parametrize(
    "error",
    [ValueError(), sqlite3.IntegrityError(), FileNotFoundError(), requests.HTTPError(), errors.SchemaMismatch()],
)
def test_other_errors_are_the_records(error: Exception) -> None:
    assert not is_environment_error(error, DEFAULT)


def test_outage_of_the_cluster_is_never_the_records() -> None:
    assert is_environment_error(errors.NotEnoughReplicas(), ())
