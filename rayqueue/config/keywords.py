"""Settings as keyword arguments, for editors and type checkers only: they complete them, and find misspelled ones."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, Literal, TypedDict

from rayqueue.config.topic import Strategy

Serializer = Callable[[Any], bytes | str | None] | Literal["json", "utf-8"]
Deserializer = Callable[[bytes], Any] | Literal["json", "utf-8"]


class AdminKeywords(TypedDict, total=False):
    """The settings of every client."""

    bootstrap_servers: str | Sequence[str]
    cluster: str
    token: str | None
    security_protocol: str
    ssl_ca_location: str | None
    ssl_certificate_location: str | None
    ssl_key_location: str | None
    client_id: str
    request_timeout_ms: int
    retry_backoff_ms: int
    retry_backoff_max_ms: int
    metadata_max_age_ms: int
    socket_connection_setup_timeout_ms: int


class ProducerKeywords(AdminKeywords, total=False):
    """Of a Producer."""

    acks: Literal["all", 0, 1, -1]
    enable_idempotence: bool | None
    linger_ms: float
    batch_size: int
    max_request_size: int
    buffer_memory: int
    max_block_ms: int
    delivery_timeout_ms: int
    retries: int
    max_in_flight: int
    compression_type: Literal["none", "lz4", "zstd"]
    partitioner: Strategy | Callable[[Any, int], int] | None
    value_serializer: Serializer | None
    key_serializer: Serializer | None


class ConsumerKeywords(AdminKeywords, total=False):
    """Of a Consumer."""

    auto_offset_reset: str | timedelta
    max_poll_records: int
    fetch_min_bytes: int
    fetch_max_wait_ms: int
    fetch_max_bytes: int
    max_partition_fetch_bytes: int
    exclude_internal_topics: bool
    enable_auto_offset_store: bool
    check_crcs: bool
    mapped_reads: bool
    value_deserializer: Deserializer | None
    key_deserializer: Deserializer | None
    group_id: str | None
    group_instance_id: str | None
    enable_auto_commit: bool
    auto_commit_interval_ms: int
    session_timeout_ms: int
    heartbeat_interval_ms: int
    max_poll_interval_ms: int
    max_poll_interval_action: Literal["warn", "leave"]
    partition_assignment: Literal["uniform", "range"]
