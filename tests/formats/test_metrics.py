"""A new metric needs no new version of the `Metrics` RPC."""

from __future__ import annotations

import msgspec

from rayqueue.common.protocol.health import ProcessHealth, ProcessReport
from rayqueue.common.protocol.metrics import METRICS, Histogram, ProcessMetrics

WITHOUT_NAMES = ProcessMetrics(ProcessHealth(ProcessReport("broker", 1, "a", "running")), Histogram(), {}, {})
WITH_NAMES = msgspec.structs.replace(
    WITHOUT_NAMES, named={"stalls": {(): 3, ("topic", "0"): 1.5}, "waits": {("topic",): Histogram(sum_s=2.0)}}
)


def test_receiver_gets_metrics_whose_names_it_has_not_declared():
    assert METRICS.decode_response(METRICS.encode(WITH_NAMES, 2)) == WITH_NAMES
