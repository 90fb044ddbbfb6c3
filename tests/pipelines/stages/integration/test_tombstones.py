"""What a stage does with the tombstones of its source."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from hypothesis import given, strategies as st

from rayqueue import errors
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.stages.inputs.tombstones import check_tombstones, merged_order
from rayqueue.pipelines.stages.inputs.topic_columns import check_columns
from rayqueue.pipelines.stages.spec import StageSpec
from tests.pipelines.stages.integration.support import (
    CHANGES,
    KEYED,
    NUMBERS,
    keyed_source,
    new_spec,
    running,
    wait_for_progress,
)
from tests.support.env import TIMEOUT, Env

COMPACTED = {"cleanup.policy": "compact"}


def untyped_source(env: Env) -> str:
    source = env.topic()
    for key, number in CHANGES:
        env.default_producer.produce(source, None if number is None else b'{"n": %d}' % number, key=b"%d" % key)
    env.default_producer.flush()
    return source


def changes_in(env: Env, spec: StageSpec) -> list[tuple[int, int | None]]:
    """Processes `CHANGES`, and returns the first target's records."""
    with running(spec) as run:
        wait_for_progress(env, spec, run, len(CHANGES))
    changes = []
    for message in env.read(spec.targets[0]):
        key = message.key
        if isinstance(key, bytes):
            key = int.from_bytes(key) if len(key) == 8 else int(key)
        value = message.value
        changes.append((key, int(value[6:-1]) if isinstance(value, bytes) else value and value["n"]))
    return changes


def without_nulls(batch: pa.Table) -> pa.Table:
    assert batch.num_rows and not batch.columns[-1].null_count
    return batch


def check(env: Env, spec: StageSpec) -> None:
    with connect(spec.connection) as (client, _):
        source = client.topic(spec.source)
        check_columns(spec, source)
        check_tombstones(spec, source, [client.topic(target) for target in spec.targets])


@pytest.mark.parametrize("batch_size", [100, pytest.param(1, marks=pytest.mark.slow)])
def test_tombstones_are_forwarded_in_order_to_a_target_with_the_same_key(env: Env, batch_size: int) -> None:
    topics = {"source": keyed_source(env, config=COMPACTED), "target": env.topic(**KEYED, config=COMPACTED)}
    spec = new_spec(env, without_nulls, count=0, batch_size=batch_size, **topics)
    check(env, spec)
    assert changes_in(env, spec) == CHANGES


def test_deleted_key_stays_deleted_if_the_function_sorts_and_filters(env: Env) -> None:
    def function(batch: pa.Table) -> pa.Table:
        return batch.filter(pc.field("n") != 10).sort_by([("id", "descending")])

    spec = new_spec(env, function, count=0, batch_size=100, source=keyed_source(env), target=env.topic(**KEYED))
    assert dict(changes_in(env, spec)) == dict(CHANGES)


@pytest.mark.slow
@pytest.mark.parametrize("source_kind", ["typed", "untyped", "decoded"])
def test_tombstones_are_forwarded_with_inherited_keys(env: Env, source_kind: str) -> None:
    options: dict[str, Any] = {"source": untyped_source(env), "target": env.topic()}
    if source_kind == "typed":
        options = {"source": keyed_source(env), "columns": ("n",), "keep_key_and_headers": True}
    elif source_kind == "decoded":
        settings = {"value_format": "json"}
        options = {"source": options["source"], "consumer_settings": settings, "keep_key_and_headers": True}
    spec = new_spec(env, without_nulls, count=0, **options)
    assert changes_in(env, spec) == CHANGES
    if source_kind == "typed":
        assert env.read(spec.targets[0])[2].headers == [("trace", b"t")]


@pytest.mark.slow
def test_tombstones_are_forwarded_to_every_target_on_request(env: Env) -> None:
    first, second = env.topic(**KEYED), env.topic(**KEYED)
    options = {"targets": (first, second), "returns_by_topic": True, "on_tombstone": "forward"}
    spec = new_spec(env, lambda batch: {first: batch}, count=0, source=keyed_source(env), **options)
    assert changes_in(env, spec) == CHANGES
    assert [message.value for message in env.read(second)] == [None] * 3


@pytest.mark.slow
@pytest.mark.parametrize("is_typed", [True, False])
def test_function_that_selects_the_column_receives_the_tombstones(env: Env, is_typed: bool) -> None:
    flags: list[bool] = []
    source = keyed_source(env) if is_typed else untyped_source(env)
    options = {"source": source, "targets": (), "columns": ("tombstone",)}
    spec = new_spec(env, lambda batch: flags.extend(batch["tombstone"].to_pylist()), count=0, **options)
    check(env, spec)
    with running(spec) as run:
        wait_for_progress(env, spec, run, len(CHANGES))
    assert flags == [number is None for _, number in CHANGES]


@pytest.mark.slow
def test_stage_stops_at_a_tombstone_until_it_is_deployed_with_a_choice(env: Env) -> None:
    options = {"source": keyed_source(env), "columns": ("n",), "dead_letter_topic": env.topic()}
    spec = new_spec(env, without_nulls, count=0, **options)
    check(env, spec)
    with running(spec) as run, pytest.raises(errors.StageFailed, match="on_tombstone"):
        run.result(TIMEOUT)
    assert [message.value["n"] for message in env.read(spec.targets[0])] == [10, 20]

    with running(replace(spec, on_tombstone="skip")) as run:
        wait_for_progress(env, spec, run, len(CHANGES))
    assert [message.value["n"] for message in env.read(spec.targets[0])] == [10, 20, 30, 11, 21, 50]
    assert env.read(spec.dead_letter_topic) == []


def test_deployment_is_rejected_if_its_choice_is_missing_or_cannot_apply(env: Env) -> None:
    source = env.topic(**KEYED, config=COMPACTED)
    spec = new_spec(env, without_nulls, count=0, source=source, target=env.topic(schema=NUMBERS))
    for changes in (
        {},
        {"targets": (), "on_tombstone": "forward"},
        {"columns": ("tombstone",), "on_tombstone": "skip"},
    ):
        with pytest.raises(errors.ConfigError):
            check(env, replace(spec, **changes))
    with_text_keys = (env.topic(schema={"id": str, "n": int}, key_column="id"),)
    for choice in (None, "forward"):
        with pytest.raises(errors.ConfigError):
            check(env, replace(spec, targets=with_text_keys, on_tombstone=choice))
    for changes in ({"on_tombstone": "skip"}, {"on_tombstone": "error"}, {"columns": ("n", "tombstone")}):
        check(env, replace(spec, **changes))


@st.composite
def calls(draw: st.DrawFn) -> list[tuple[bytes, bool]]:
    """Returns the keys of a call, each with whether it is a tombstone. No record follows the tombstone of its key."""
    records: list[tuple[bytes, bool]] = []
    for key, is_tombstone in draw(st.lists(st.tuples(st.sampled_from([b"a", b"b", b"c", b"d"]), st.booleans()))):
        if is_tombstone or (key, True) not in records:
            records.append((key, is_tombstone))
    return records


def merged(records: list[tuple[bytes, bool]], result_keys: Sequence[bytes]) -> list[tuple[bytes, bool]]:
    rows = [(key, False) for key in result_keys] + [record for record in records if record[1]]
    order = merged_order([key for key, _ in records], [flag for _, flag in records], result_keys)
    assert sorted(order) == list(range(len(rows)))
    return [rows[index] for index in order]


@given(calls(), st.data())
def test_no_result_follows_the_tombstone_of_its_key(records: list[tuple[bytes, bool]], data: st.DataObject) -> None:
    live = [key for key, is_tombstone in records if not is_tombstone]
    assert merged(records, live) == records

    result_keys = data.draw(st.lists(st.sampled_from([*live, b"another"])))
    written = merged(records, result_keys)
    assert [key for key, is_tombstone in written if not is_tombstone] == result_keys
    for index, (key, is_tombstone) in enumerate(written):
        assert not is_tombstone or (key, False) not in written[index:]
