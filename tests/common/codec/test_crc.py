"""The checksum of large buffers, which the extension computes in lanes of 8 KiB."""

from __future__ import annotations

import google_crc32c
import numpy as np
import pyarrow as pa


def test_crc_matches_the_library_around_each_lane_boundary(codec) -> None:
    data = np.random.default_rng(0).bytes(100_000)
    for boundary in range(0, len(data), 8192):
        for size in range(max(0, boundary - 9), boundary + 10):
            for start in (0, 3):
                expected = google_crc32c.value(data[start : start + size])
                for buffer in (data, memoryview(data), pa.py_buffer(data)):
                    assert codec.crc_of(buffer[start : start + size]) == expected
