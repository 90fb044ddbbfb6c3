"""The validated arguments of a stage, which the supervisor passes to each worker."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from rayqueue.errors import ConfigError
from rayqueue.pipelines.datasets.topic_range import OnMissing

OnTombstone = Literal["forward", "skip", "error"]

# The delay before the first retry of a request to the cluster.
MIN_RECOVERY_DELAY_S = 0.05
# The delays between the retries of a request or a call double up to this limit.
MAX_RETRY_DELAY_S = 10.0


def positional_arguments(values: Iterable[Any], name: str) -> tuple[Any, ...]:
    """Converts `fn_args` or `fn_constructor_args`. It rejects a mapping, such as a view, which would pass its keys."""
    if isinstance(values, Mapping):
        raise ConfigError(
            f"{name} must be a list of arguments, not a {type(values).__name__}. To pass it as one argument, write "
            f"{name}=[...]."
        )
    return tuple(values)


@dataclass(frozen=True)
class StageSpec:
    """`map_topic` describes the fields that are not listed here.

    Attributes:
        fn: The user's function, or None for a source.
        source: The topic to which the group subscribes. For a source, that is its ledger.
        targets: The topics that the stage writes. A sink has none.
        returns_by_topic: Whether the function returns a dict with the results for each target.
        min_workers: The lower limit of `concurrency`.
        max_workers: Its upper limit.
        connection: The settings with which any client reaches the cluster.
        consumer_settings: Further settings of each worker's consumer.
        producer_settings: Further settings of each worker's producer.
        actor_options: The options of each worker's actor.
        deployment_id: A random string that identifies the call of `map_topic`.
        cluster_id: The id of the rayqueue cluster.
        source_id: The id of the source at the time of the deployment.
        schema_version: The version of its schema at that time, or None if it is untyped.
        decoded_schema: The serialized columns that `value_format` gave at that time, or None if there were none.
        open_source: Returns the `StageInput` of a source. It receives the spec, the worker's `OutputProducer` and its
            `ClusterWait`. Ray stores the function by its name, so a later release must keep that name.
        source_options: The arguments that only that function needs. They can contain credentials.
        pickled_code: The function, its arguments and `retry_exceptions`, on their way to a worker. Those fields are
            then empty. It also has the functions in the settings.
        pickled_modules: The source of the user's modules that `pickled_code` needs.
        code_references: The references to Ray's objects and actors that `pickled_code` uses.
        function_name: The name of the function in `pickled_code`.
        code_version: The digest of the function, its arguments and those modules, if the stage has a name or a label.
        digests: The fields of its `Digests` in that case.
    """

    fn: Callable[..., Any] | None
    source: str
    targets: tuple[str, ...]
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
    connection: Mapping[str, Any] = field(default_factory=dict, repr=False)
    consumer_settings: Mapping[str, Any] = field(default_factory=dict, repr=False)
    producer_settings: Mapping[str, Any] = field(default_factory=dict)
    actor_options: Mapping[str, Any] = field(default_factory=dict)
    batch_timeout: float | None = None
    retry_exceptions: tuple[type, ...] = (ConnectionError, TimeoutError)
    max_consecutive_failures: int | None = 100
    max_batches_in_flight: int = 1
    keep_key_and_headers: bool = False
    returns_by_topic: bool = False
    batch_wait_timeout: float = 0.0
    ordered_calls: bool = True
    batch_by_partition: bool = False
    retry_timeout: float = 900.0
    on_tombstone: OnTombstone | None = None
    deployment_id: str = ""
    cluster_id: str = ""
    source_id: bytes = b""
    schema_version: int | None = None
    decoded_schema: bytes | None = None
    open_source: Callable[..., Any] | None = None
    source_options: Mapping[str, Any] = field(default_factory=dict, repr=False)
    downscale_delay: float = 30.0
    pickled_code: bytes = field(default=b"", repr=False)
    pickled_modules: bytes = field(default=b"", repr=False)
    code_references: tuple[Any, ...] = ()
    function_name: str = ""
    code_version: str = ""
    digests: Mapping[str, Any] = field(default_factory=dict, repr=False)
    version: str = ""

    @property
    def is_source(self) -> bool:
        """Whether the stage reads from another system, and has no function."""
        return self.open_source is not None

    @property
    def wants_hold(self) -> bool:
        """Whether retention should wait for the stage. One without a name ends with its script, and is often left."""
        return bool(self.name) and not self.is_source

    @property
    def label(self) -> str:
        """The name of the stage in messages and commands."""
        return self.name or self.group_id

    @property
    def keeps_key_order(self) -> bool:
        """Whether a record must wait for the earlier ones of its key. A retried upsert would undo a newer one."""
        return self.ordered_calls and not self.targets

    def transactional_id(self, slot: int | str) -> str:
        """Returns the id of a worker's producer. A replacement has the same id, so it fences its predecessor."""
        return f"stage.{self.group_id}.{slot}"
