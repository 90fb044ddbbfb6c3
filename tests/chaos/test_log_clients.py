"""Tests which delivery errors a producer records as definite failures."""

from __future__ import annotations

import pytest

from rayqueue.errors import DeliveryTimeout, NotEnoughReplicas, RayQueueError
from tests.chaos.kafka_clients import KafkaClientError
from tests.chaos.log_clients import record_error_event, table_error_event


@pytest.mark.parametrize(
    ("error", "event"),
    [(NotEnoughReplicas("x"), "fail"), (DeliveryTimeout("x"), "unknown"), (KafkaClientError("x"), "unknown")],
)
def test_only_a_native_error_other_than_a_timeout_is_definite(error: RayQueueError, event: str) -> None:
    assert record_error_event(error) == event


@pytest.mark.parametrize(
    ("error", "event"),
    [
        (NotEnoughReplicas("x (0 of the 20 records of this call were written)"), "fail"),
        (NotEnoughReplicas("x (10 of the 20 records of this call were written)"), "unknown"),
        (DeliveryTimeout("x (0 of the 20 records of this call were written)"), "unknown"),
    ],
)
def test_table_definitely_fails_only_if_no_row_was_written(error: RayQueueError, event: str) -> None:
    assert table_error_event(error) == event
