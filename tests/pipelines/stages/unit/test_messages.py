"""The messages between the actors of a stage that run different releases."""

from __future__ import annotations

import pickle

import pytest

from rayqueue.errors import UnsupportedVersion
from rayqueue.pipelines.stages import messages
from rayqueue.pipelines.stages.actors import StageWorkerActor
from rayqueue.pipelines.stages.control.supervisor_handle import SupervisorName
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.worker.threads import WorkerReport

SPEC = StageSpec(len, "source", ("target",), "group")


def start_worker(spec: messages.Fields) -> StageWorkerActor:
    return StageWorkerActor(messages.message("start", spec=spec, slot=0, worker_id="0.0", supervisor=None))


def test_unknown_version_kind_or_option_is_rejected() -> None:
    worker = start_worker(messages.fields_of(SPEC))
    for message in (messages.message("stop") | {"version": messages.VERSION + 1}, messages.message("later")):
        with pytest.raises(UnsupportedVersion, match="deploy the stage again.$"):
            worker.handle(message)
    with pytest.raises(UnsupportedVersion, match="deploy the stage again.$"):
        start_worker(messages.fields_of(SPEC) | {"later_option": 1})


def test_spec_and_report_can_gain_fields() -> None:
    earlier = messages.fields_of(SPEC)
    del earlier["retry_timeout"]
    assert messages.spec_from_fields(earlier) == SPEC
    assert messages.from_fields(WorkerReport, {"calls": 3, "later_figure": 1}) == WorkerReport(calls=3)


def test_spec_and_report_name_no_class_of_rayqueue() -> None:
    spec = messages.fields_of(SPEC)
    poll = messages.message("poll", is_active=False, announces_batches=False, peers={}, is_on_trial=False)
    report = start_worker(spec).handle(poll)
    assert b"rayqueue" not in pickle.dumps([spec, report])


def test_name_of_a_supervisor_is_distinguished_from_other_names() -> None:
    name = SupervisorName('a "b", c', "größe", "cluster", "id")
    assert SupervisorName.parse(name.actor_name) == name
    assert [SupervisorName.parse(other) for other in ("embed", "12", '["a"]', "group g of cluster c")] == [None] * 4
