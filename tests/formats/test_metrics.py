"""A new metric needs no new version of the `Metrics` RPC."""

from __future__ import annotations

import msgspec

from rayqueue.protocol.health import ProcessHealth, ProcessReport
from rayqueue.protocol.metrics import METRICS, Histogram, ProcessMetrics

# Release 0.2.0 has encoded this response.
RESPONSE_OF_0_2 = bytes.fromhex(
    "9d92dc0015a662726f6b657201a161a772756e6e696e67a000a000a0a0a000a0ffa09090c0a000c0c092dc00110000000000"
    "000000000000000000000000cb00000000000000008080c0c080800080808080"
)
WITHOUT_NAMES = ProcessMetrics(ProcessHealth(ProcessReport("broker", 1, "a", "running")), Histogram(), {}, {})
WITH_NAMES = msgspec.structs.replace(
    WITHOUT_NAMES, named={"stalls": {(): 3, ("topic", "0"): 1.5}, "waits": {("topic",): Histogram(sum_s=2.0)}}
)


def test_receiver_gets_metrics_whose_names_it_has_not_declared():
    assert METRICS.decode_response(METRICS.encode(WITH_NAMES, 2)) == WITH_NAMES


def test_named_metrics_are_omitted_for_release_0_2():
    assert METRICS.encode(WITH_NAMES, 1) == RESPONSE_OF_0_2


def test_response_of_release_0_2_has_no_named_metrics():
    assert METRICS.decode_response(RESPONSE_OF_0_2) == WITHOUT_NAMES
