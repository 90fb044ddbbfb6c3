"""Parsing and formatting of addresses."""

from __future__ import annotations

from rayqueue.client.admin.descriptions import describe_cluster
from rayqueue.common.network.addresses import format_addresses, parse_addresses
from rayqueue.common.protocol.controller import MetadataResponse

THREE = [("10.0.0.1", 9500), ("::1", 9501), ("name.example", 9502)]


def test_formatted_addresses_can_be_parsed() -> None:
    assert parse_addresses(format_addresses(THREE)) == THREE
    assert format_addresses(THREE).split(",")[1] == "[::1]:9501"


def test_ipv6_coordinator_address_has_brackets() -> None:
    metadata = MetadataResponse("c", 1, [], "::1", 9501, 1, [])
    assert describe_cluster(metadata).coordinator == "[::1]:9501"
