"""The validated arguments of a stage, which the supervisor passes to each worker."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from rayqueue.data.topic_range import OnMissing


@dataclass(frozen=True)
class StageSpec:
    """`map_topic` describes the fields that are not listed here.

    Attributes:
        min_workers: The lower limit of `concurrency`.
        max_workers: Its upper limit.
        connection: The settings with which any client reaches the cluster.
        consumer_settings: Further settings of each worker's consumer.
        producer_settings: Further settings of each worker's producer.
        actor_options: The options of each worker's actor.
        deployment_id: A random string that identifies the call of `map_topic`.
        cluster_id: The id of the rayqueue cluster.
        has_entry: Whether the group coordinator has stored the deployment. Only the actors of release 0.3 read it.
        source_id: The id of the source at the time of the deployment.
        schema_version: The version of its schema at that time, or None if it is untyped.
        decoded_schema: The serialized columns that `value_format` gave at that time, or None if there were none.
    """

    fn: Callable[..., Any]
    source: str
    target: str
    group_id: str
    name: str = ""
    batch_size: int = 1024
    batch_format: str = "pyarrow"
    columns: tuple[str, ...] | None = None
    fn_args: tuple[Any, ...] = ()
    fn_kwargs: Mapping[str, Any] = field(default_factory=dict)
    fn_constructor_args: tuple[Any, ...] = ()
    fn_constructor_kwargs: Mapping[str, Any] = field(default_factory=dict)
    min_workers: int = 1
    max_workers: int = 1
    max_retries: int = 3
    retry_delay: float = 0.1
    dead_letter_topic: str | None = None
    on_missing: OnMissing = "error"
    commit_interval: float = 0.1
    connection: Mapping[str, Any] = field(default_factory=dict)
    consumer_settings: Mapping[str, Any] = field(default_factory=dict)
    producer_settings: Mapping[str, Any] = field(default_factory=dict)
    actor_options: Mapping[str, Any] = field(default_factory=dict)
    batch_timeout: float | None = None
    retry_exceptions: tuple[type, ...] = (ConnectionError, TimeoutError)
    max_consecutive_failures: int | None = 100
    max_batches_in_flight: int = 1
    keep_key_and_headers: bool = False
    deployment_id: str = ""
    cluster_id: str = ""
    has_entry: bool = True
    source_id: bytes = b""
    schema_version: int | None = None
    decoded_schema: bytes | None = None

    @property
    def label(self) -> str:
        """The name of the stage in messages and commands."""
        return self.name or self.group_id

    def transactional_id(self, slot: int) -> str:
        """Returns the id of a worker's producer. A replacement has the same id, so it fences its predecessor."""
        return f"stage.{self.group_id}.{slot}"
