"""Where processes listen when `port` is set."""

from __future__ import annotations

from pathlib import Path
from typing import NoReturn

import pytest

from rayqueue.actors.options import BrokerOptions
from rayqueue.actors.processes.ports import bind_server
from rayqueue.config.broker import BrokerConfig
from rayqueue.errors import StorageError


def test_replica_actors_do_not_share_a_port_where_brokers_have_different_numbers_of_them() -> None:
    """A second broker on a machine is given half of its cores; the first one had all of them."""
    config = BrokerConfig.parse({"port": 9000})
    brokers = [
        BrokerOptions("c", "id", number, "", "", "", (), None, config, pool_size=size)
        for number, size in enumerate([4, 2, 1])
    ]
    ports = [one.replica_port(slot) for one in brokers for slot in range(one.pool_size)]
    assert len(set(ports)) == 7


def test_an_address_of_another_machine_is_not_taken_for_a_port_in_use(tmp_path: Path) -> None:
    host = "203.0.113.77"  # RFC 5737: nobody's

    def refuse(port: int) -> NoReturn:
        raise OSError("the server did not start")

    with pytest.raises(StorageError, match=r"listen\.host"):
        bind_server(tmp_path, "broker", host, refuse, fixed_port=9500, waiting=pytest.fail)
