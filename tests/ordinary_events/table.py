"""The expected outcome of each pair of a feature and an event, and the test of one pair.

A pair that the table does not list must continue correctly without help.
"""

from __future__ import annotations

import dataclasses
import itertools
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.client.queue.ordinary_events import FAILED_QUEUE, ServeAdapter, WorkQueue
from tests.ordinary_events.events import EVENTS
from tests.ordinary_events.feature import Feature, Reported
from tests.ordinary_events.features import ConsumerGroup, Stream, TieredTopic, TransactionalLoop
from tests.ordinary_events.world import World
from tests.pipelines.sources.ordinary_events import FileSource, KafkaSource
from tests.pipelines.stages.ordinary_events import AsyncStage, Sink, Stage, UnorderedStage


class NotApplicable(NamedTuple):
    """The event does not concern the feature."""

    reason: str


_FULL_DISK = Reported("The disk of broker 0")
_HANGING_CALL = Reported("has not asked for records")
_NO_TARGET = NotApplicable("The results are not stored in a topic.")
_NO_WORKERS = NotApplicable("The cluster does the work, so there is no application to deploy or to scale.")
_NO_USER_CODE = NotApplicable("The cluster runs no code of the user.")
_NO_SCHEMA = NotApplicable("A queue has one partition, and its items have no schema.")
_NO_RESTORE = NotApplicable("A queue cannot be tiered, so only a backup restores it.")
_NO_KEYS = NotApplicable("The items of a queue have no keys, so there are no tombstones either.")
_SERVICE_IS_DOWN = "ConnectionError: The service is down"
_DEAD_ITEMS = Reported("rayqueue queue resend")
_FAILED_TASKS = Reported(f"Queue {FAILED_QUEUE!r} has delivered nothing")
_DEPLOYMENT_EVENTS = ("broken_version_is_deployed", "version_with_wrong_results_is_deployed", "model_loads_slowly")
_OWN_DEPLOYMENT = dict.fromkeys(
    _DEPLOYMENT_EVENTS,
    NotApplicable("The user's tools deploy the workers. Other events cover absent workers and calls that fail."),
)
_QUEUE: dict[str, Reported | NotApplicable] = {
    **_OWN_DEPLOYMENT,
    "data_has_tombstones_and_a_hot_key": _NO_KEYS,
    "data_has_nulls_and_large_records": _NO_SCHEMA,
    "source_gains_a_column": _NO_SCHEMA,
    "source_gains_a_column_before_a_deployment": _NO_SCHEMA,
    "source_gains_partitions": _NO_SCHEMA,
    "target_gains_a_column": _NO_TARGET,
    "target_gains_partitions": _NO_TARGET,
    "call_hangs": Reported("If it hangs"),
    "disk_fills_up": _FULL_DISK,
    "cluster_is_moved": _NO_RESTORE,
    "cluster_is_lost": _NO_RESTORE,
    "restore_is_tested": _NO_RESTORE,
}
_STAGE: dict[str, Reported | NotApplicable] = {
    "retention_deletes_waiting_records": Reported("on_missing='earliest'", ends_workers=True),
    "dependency_is_down": Reported(_SERVICE_IS_DOWN),
    "dependency_is_down_for_one_record": Reported("Such records throttle the stage"),
    "call_hangs": Reported("batch_timeout"),
    "disk_fills_up": _FULL_DISK,
}
_STAGE_WITH_TARGET = {
    **_STAGE,
    "version_with_wrong_results_is_deployed": Reported("'misspelled'", ends_workers=True),
    "source_gains_a_column_before_a_deployment": Reported("'note'", ends_workers=True),
}
_TOMBSTONE = Reported("on_tombstone='skip'", ends_workers=True)
STAGES = (Stage, AsyncStage, UnorderedStage, Sink)
_NO_MODEL = NotApplicable("A source runs no code of the user.")
# The deployment is rejected, because the restore of a tiered topic does not return the ledger.
_NO_LEDGER = Reported("has no ledger in this cluster")
_SOURCE: dict[str, Reported | NotApplicable] = {
    "model_loads_slowly": _NO_MODEL,
    "dependency_is_down_for_one_record": _NO_MODEL,
    "every_call_is_slow": _NO_MODEL,
    "call_hangs": _NO_MODEL,
    "every_call_holds_the_gil": _NO_MODEL,
    "source_gains_a_column_before_a_deployment": Reported("'note'", ends_workers=True),
    "disk_fills_up": _FULL_DISK,
    "cluster_is_moved": _NO_LEDGER,
    "cluster_is_lost": _NO_LEDGER,
}
SOURCES = (FileSource, KafkaSource)

TABLE: dict[type[Feature], dict[str, Reported | NotApplicable]] = {
    ConsumerGroup: {
        **_OWN_DEPLOYMENT,
        "target_gains_a_column": _NO_TARGET,
        "target_gains_partitions": _NO_TARGET,
        "call_hangs": _HANGING_CALL,
        "disk_fills_up": _FULL_DISK,
    },
    TransactionalLoop: {
        **_OWN_DEPLOYMENT,
        "dependency_is_down": Reported(_SERVICE_IS_DOWN),
        "dependency_is_down_for_one_record": Reported(_SERVICE_IS_DOWN),
        "every_call_is_slow": Reported("transaction.timeout.ms"),
        "call_hangs": _HANGING_CALL,
        "disk_fills_up": _FULL_DISK,
    },
    Stream: {
        **_OWN_DEPLOYMENT,
        "data_has_tombstones_and_a_hot_key": Reported("is a tombstone", ends_workers=True),
        "source_gains_a_column_before_a_deployment": Reported("'note'", ends_workers=True),
        "retention_deletes_waiting_records": Reported("on_missing='earliest'", ends_workers=True),
        "dependency_is_down": Reported(_SERVICE_IS_DOWN, ends_workers=True),
        "dependency_is_down_for_one_record": Reported(_SERVICE_IS_DOWN, ends_workers=True),
        "call_hangs": _HANGING_CALL,
        "disk_fills_up": _FULL_DISK,
    },
    Stage: {**_STAGE_WITH_TARGET, "data_has_tombstones_and_a_hot_key": _TOMBSTONE},
    AsyncStage: _STAGE_WITH_TARGET,
    UnorderedStage: {
        **_STAGE_WITH_TARGET,
        "version_with_wrong_results_is_deployed": Reported("must return a dict", ends_workers=True),
        "data_has_tombstones_and_a_hot_key": _TOMBSTONE,
    },
    Sink: {
        **_STAGE,
        "version_with_wrong_results_is_deployed": Reported("Return None", ends_workers=True),
        "target_gains_a_column": _NO_TARGET,
        "target_gains_partitions": _NO_TARGET,
    },
    FileSource: {
        **_SOURCE,
        "version_with_wrong_results_is_deployed": Reported("'text'", ends_workers=True),
        "data_has_tombstones_and_a_hot_key": NotApplicable("The rows of a file have no keys and no tombstones."),
        "dependency_is_down": Reported("Failed to list"),
    },
    KafkaSource: {
        **_SOURCE,
        "version_with_wrong_results_is_deployed": Reported("Failed to copy the record", ends_workers=True),
        "retention_deletes_waiting_records": Reported("on_missing='earliest'", ends_workers=True),
        "dependency_is_down": Reported("Check that cluster"),
    },
    WorkQueue: {**_QUEUE, "dependency_is_down": _DEAD_ITEMS, "dependency_is_down_for_one_record": _DEAD_ITEMS},
    ServeAdapter: {**_QUEUE, "dependency_is_down": _FAILED_TASKS, "dependency_is_down_for_one_record": _FAILED_TASKS},
    TieredTopic: {
        **dict.fromkeys(_DEPLOYMENT_EVENTS, _NO_WORKERS),
        "redeployed": _NO_WORKERS,
        "scaled_beyond_the_partitions_and_back": _NO_WORKERS,
        "scaled_to_zero": _NO_WORKERS,
        "source_gains_a_column_before_a_deployment": _NO_WORKERS,
        "target_gains_a_column": _NO_TARGET,
        "target_gains_partitions": _NO_TARGET,
        "dependency_is_down": Reported("orders"),
        "dependency_is_down_for_one_record": _NO_USER_CODE,
        "every_call_is_slow": _NO_USER_CODE,
        "call_hangs": _NO_USER_CODE,
        "every_call_holds_the_gil": _NO_USER_CODE,
        "disk_fills_up": _FULL_DISK,
    },
}

# These pairs run in `make test`.
_FAST = {(ConsumerGroup, "redeployed"), (TransactionalLoop, "scaled_beyond_the_partitions_and_back")}
# These pairs run only in `make soak`, because a pair that CI runs covers most of their code. All others are slow.
_SOAK = {
    (ConsumerGroup, "every_call_is_slow"),
    (ConsumerGroup, "disk_fills_up"),
    (Stream, "scaled_to_zero"),
    (Stream, "target_gains_partitions"),
    (Stream, "every_call_is_slow"),
    (Stream, "cluster_is_restarted"),
    (Stream, "restore_is_tested"),
    (WorkQueue, "retention_deletes_processed_records"),
    (ServeAdapter, "scaled_to_zero"),
    (ServeAdapter, "retention_deletes_processed_records"),
    (ServeAdapter, "every_call_is_slow"),
    (ServeAdapter, "cluster_is_restarted"),
    (TieredTopic, "connections_are_reset"),
    *itertools.product(
        [ConsumerGroup, Stream, ServeAdapter, TieredTopic], ["another_program_has_the_ports_of_a_broker"]
    ),
    (TieredTopic, "cluster_is_down"),
    (TieredTopic, "brokers_are_restarted_in_turn"),
}
# Each deployment of a stage starts three processes, so CI runs only these pairs of the stages and the sources.
_STAGES_IN_CI = {
    (Stage, "redeployed"),
    (Stage, "scaled_beyond_the_partitions_and_back"),
    (Stage, "source_gains_a_column"),
    (Stage, "dependency_is_down"),
    (Stage, "every_call_holds_the_gil"),
    (Stage, "second_user_works_in_the_cluster"),
    (Stage, "restore_is_tested"),
    (Stage, "broken_version_is_deployed"),
    (AsyncStage, "cluster_is_down"),
    (UnorderedStage, "dependency_is_down_for_one_record"),
    (Sink, "data_has_tombstones_and_a_hot_key"),
    (FileSource, "target_gains_a_column"),
    (KafkaSource, "source_gains_a_column"),
}
_SOAK |= set(itertools.product([*STAGES, *SOURCES], EVENTS))
_SOAK |= set(itertools.product(TABLE, ["data_has_nulls_and_large_records"]))
# The other features treat one failing record like an outage, and pass tombstones to the user's code.
_SOAK |= set(itertools.product(TABLE, ["dependency_is_down_for_one_record", "data_has_tombstones_and_a_hot_key"]))
_BACKUP_EVENTS = ("cluster_is_restored_after_a_clean_end", "cluster_is_lost_and_restored_with_force", "copy_is_started")
_SOAK |= set(itertools.product(TABLE, [*_BACKUP_EVENTS, "bucket_is_copied_for_a_staging_cluster"]))
_SOAK -= {
    (WorkQueue, "cluster_is_restored_after_a_clean_end"),
    (TransactionalLoop, "cluster_is_lost_and_restored_with_force"),
}
_SOAK -= _STAGES_IN_CI


def pairs(*features: type[Feature]) -> list[Any]:
    """Returns the parameters of a test for each event that concerns these features."""
    parameters = []
    for feature in features:
        assert TABLE[feature].keys() <= EVENTS.keys()
        for name in EVENTS:
            if not isinstance(TABLE[feature].get(name), NotApplicable):
                marks = [] if (feature, name) in _FAST else [pytest.mark.slow]
                if (feature, name) in _SOAK:
                    marks.append(pytest.mark.soak)
                parameters.append(pytest.param(feature, name, marks=marks, id=f"{feature.__name__}-{name}"))
    return parameters


def run_pair(feature: type[Feature], name: str, directory: Path) -> None:
    """Lets an event happen to a working application, and checks that the application is correct afterwards."""
    happen, setup = EVENTS[name]
    outcome = TABLE[feature].get(name)
    setup = dataclasses.replace(setup, is_tiered=setup.is_tiered or feature.needs_tiering)
    with closing(World(directory, setup)) as world:
        app = feature(world, outcome if isinstance(outcome, Reported) else None)
        try:
            app.feed()
            app.scale(1)
            app.catch_up()
            happen(app)
            assert app.was_reported == isinstance(outcome, Reported)
            app.keep_working()
            app.wait_for(lambda: not world.problems(), "the cluster to be healthy")
        finally:
            app.scale(0)
        app.check()
        assert world.problems() == []
