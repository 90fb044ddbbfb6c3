"""Passes options to Ray Data, and rejects those with which an execution would lose rows without an error.

An option may repeat or reorder work, because read tasks and write tasks can run any number of times. It must not hide a
failure, and it must not record rows as done before they are committed.

A dataset executes with the copy of the `DataContext` that it received at its creation, not with the current one. The
caller can still change that copy, and a union replaces it. The checks therefore run when an execution starts.
"""

# Decision: `write_topic(atomic=True)` raises `ConfigError` for a dataset with a `checkpoint_config`. The datasets of a
#   stream have none.
# Reason: Ray records a row when its task ends, which is before the commit. A failed atomic write leaves nothing to
#   resume, and ignoring the setting would repeat the rows of an earlier write that was not atomic.
#
# Decision: An execution that reads or writes a topic rejects `max_errored_blocks`. Writes and streams also reject a
#   list of exceptions that Ray Core retries. `rayqueue/pipelines/datasets/ray_options.py` has all such checks.
# Reason: The driver cannot see a discarded error, so it would commit an incomplete result. Ray cannot limit
#   `max_errored_blocks` to the user's functions, because it fuses them with the read and the write.
# Rejected: Overriding the option. The job would then fail with Ray's advice to set the option that is already set.

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set
from typing import Any

import pyarrow as pa

from rayqueue.client.conversion.time_zones import contains_zone
from rayqueue.common.ray.private import datasources, known_schemas
from rayqueue.errors import ConfigError

_CHANGES_KEY = "rayqueue.has_changes"
_ZONED_COLUMNS_KEY = "rayqueue.zoned_columns"


def take_task_options(options: dict[str, Any], parameters: Set[str]) -> dict[str, Any]:
    """Removes the options of the tasks from `options`, and returns them as arguments of Ray's read or write function.

    Ray plans to remove `ray_remote_args`, so its entries become named arguments wherever Ray has one.

    Args:
        options: The user's options.
        parameters: The names of the options that the function has in the installed Ray.

    Raises:
        ConfigError: The function has no way to receive an entry of `ray_remote_args`.
    """
    remote_args = dict(options.pop("ray_remote_args", None) or {})
    arguments = {name: remote_args.pop(name) for name in remote_args.keys() & parameters}
    for name in options.keys() & parameters:
        if (value := options.pop(name)) is not None:  # As in Ray, a named option overrides an entry.
            arguments[name] = value
    # The user has passed an option such as max_retries, which Ray accepts only in the deprecated way.
    if remote_args:
        if "ray_remote_args" not in parameters:
            raise ConfigError(
                f"The installed Ray does not support the options {sorted(remote_args)} for these tasks. Remove "
                "them from ray_remote_args. To choose the nodes, use label_selector."
            )
        arguments["ray_remote_args"] = remote_args
    return arguments


def check_errors_are_not_skipped(context: Any) -> None:
    """Raises `ConfigError` if Ray Data would continue without the rows of a failed task."""
    if context.max_errored_blocks != 0:
        raise ConfigError(
            f"With max_errored_blocks={context.max_errored_blocks}, Ray Data would discard the errors of reading or "
            "writing a topic, and records would be lost. Set dataset.context.max_errored_blocks = 0. To skip bad rows, "
            "catch the error in your function. To skip bad input files, call materialize() before you change the "
            "option."
        )


def check_retries(context: Any, operators: Sequence[str]) -> None:
    """Raises `ConfigError` if Ray Core retries a function after some exceptions, but not after all of them.

    If the retry raises another exception, Ray stores it as the task's next output. It discards that output if the first
    attempt has already delivered it, and the task then ends early without an error.

    Args:
        context: The `DataContext` of the execution.
        operators: The names of the operators whose `retry_exceptions` is a list.
    """
    if operators:
        option = f"retry_exceptions of {operators[0]}"
    elif context.actor_task_retry_on_errors and context.actor_task_retry_on_errors is not True:
        option = "dataset.context.actor_task_retry_on_errors"
    else:
        return
    raise ConfigError(
        f"The option {option} is a list of exceptions. If a retry raises another exception, Ray can drop the task's "
        "remaining rows without an error. Set the option to True or False. To retry only some errors, set "
        "retried_map_errors and max_map_retries in dataset.context."
    )


def check_write(context: Any, is_atomic: bool) -> None:
    """Raises `ConfigError` if a `DataContext` would make a write lose or repeat rows."""
    check_errors_are_not_skipped(context)
    if getattr(context, "enable_ray_data_reconstruction", False):
        raise ConfigError(
            "write_topic cannot prevent duplicates when enable_ray_data_reconstruction is set. Use Ray Core's "
            "lineage reconstruction for this job."
        )
    if is_atomic and context.checkpoint_config is not None:
        raise ConfigError(
            "An atomic write cannot use Ray Data's checkpoints. They record rows as done before the write commits, so "
            "a second run would skip the rows of a failed one. Set dataset.context.checkpoint_config = None. A failed "
            "atomic write leaves no rows, so you can repeat it from the start."
        )


def check_checkpoint_column(context: Any, offset_column: str, topic: str) -> None:
    """Raises `ConfigError` if checkpoints would take the records of several partitions for the same rows."""
    checkpoints = context.checkpoint_config
    if checkpoints is not None and checkpoints.id_column == offset_column:
        raise ConfigError(
            f"The id_column of Ray Data's checkpoint_config is {offset_column!r}, but the partitions of topic "
            f"{topic!r} share offsets, so a resumed job would skip records. Use a column with unique values."
        )


# Notes on a dataset
#
# A dataset inherits the context of its parent, and a union only that of its first input. Its plan has all inputs, but
# `materialize` replaces the plan. The functions therefore search both.


def mark_as_changes(dataset: Any) -> None:
    """Notes that a dataset has the changes of a compacted topic."""
    dataset.context.set_config(_CHANGES_KEY, True)


def has_changes(dataset: Any) -> bool:
    """Returns whether a dataset derives from the changes of a compacted topic, whose order matters."""
    is_in_plan = any(getattr(source, "has_compacted_changes", False) for source in datasources(dataset))
    return is_in_plan or bool(dataset.context.get_config(_CHANGES_KEY, False))


def note_zoned_columns(dataset: Any, schema: pa.Schema) -> None:
    """Notes which columns of a new dataset have a time zone."""
    dataset.context.set_config(_ZONED_COLUMNS_KEY, _zoned_names([schema]))


def zoned_columns(dataset: Any) -> set[str]:
    """Returns the names of the columns that have a time zone in a source or a step of a dataset."""
    return _zoned_names(known_schemas(dataset)).union(dataset.context.get_config(_ZONED_COLUMNS_KEY, ()))


def _zoned_names(schemas: Iterable[Any]) -> set[str]:
    return {
        name for schema in schemas for name, kind in zip(schema.names, schema.types, strict=True) if _has_zone(kind)
    }


def _has_zone(kind: Any) -> bool:
    """Returns whether an Arrow type or a dtype of pandas is or contains a time with a zone."""
    kind = getattr(kind, "pyarrow_dtype", kind)
    return contains_zone(kind) if isinstance(kind, pa.DataType) else getattr(kind, "tz", None) is not None
