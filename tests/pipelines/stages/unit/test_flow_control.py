"""How a worker counts its room, and when it asks for more."""

from __future__ import annotations

import numpy as np
import pyarrow as pa

from rayqueue.common.protocol.backlog import NO_ROOM, UNLIMITED_ROOM, Room
from rayqueue.pipelines.stages.calls import Result
from rayqueue.pipelines.stages.worker.flow_control import MIN_BACKOFF_S, RENEWAL_INTERVAL_S, FlowControl


def result_with(rows: int) -> Result:
    return Result("target", pa.record_batch({"number": range(rows)}), np.zeros(rows, np.int64))


def grant(flow: FlowControl, room: Room) -> float | None:
    """Responds to a request at time 0, and returns the earliest time of the next one."""
    flow.begin_check([])
    flow.end_check(room, 0.0)
    return flow.next_check.deadline_s


def test_only_a_worker_with_targets_asks_at_its_start() -> None:
    assert FlowControl(is_sink=False).is_check_due(0.0)
    assert not FlowControl(is_sink=True).is_check_due(0.0)


def test_results_that_the_coordinator_may_have_missed_reduce_its_grant() -> None:
    flow = FlowControl(is_sink=False)
    committed, uncommitted, later = map(result_with, (1, 2, 4))
    flow.use([committed, uncommitted])
    flow.begin_check([uncommitted])
    flow.use([later])
    assert not flow.is_check_due(60.0)
    flow.end_check(Room(1000, 10), 60.0)
    assert flow.room == Room(1000 - uncommitted.size - later.size, 4)


def test_worker_asks_never_while_idle_regularly_while_busy_and_at_once_without_room() -> None:
    flow = FlowControl(is_sink=False)
    grant(flow, Room(records=2))
    assert not flow.is_check_due(60.0)
    flow.use([result_with(1)])
    assert not flow.is_check_due(0.0) and flow.is_check_due(RENEWAL_INTERVAL_S)
    flow.use([result_with(1)])
    assert flow.is_check_due(0.0)


def test_delay_doubles_with_each_refusal_until_a_grant() -> None:
    flow = FlowControl(is_sink=False)
    delays = [grant(flow, NO_ROOM) for _ in range(10)]
    assert (delays[0], delays[1], delays[-1]) == (MIN_BACKOFF_S, 2 * MIN_BACKOFF_S, RENEWAL_INTERVAL_S)
    grant(flow, UNLIMITED_ROOM)
    assert grant(flow, NO_ROOM) == MIN_BACKOFF_S
