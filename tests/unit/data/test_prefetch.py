"""Items that are made ahead."""

from __future__ import annotations

from itertools import count

import pytest

from rayqueue.data.prefetch import Prefetch
from rayqueue.errors import RayQueueError


def nothing() -> None:
    """Neither to interrupt nor to clean up."""


@pytest.mark.timeout(20)
def test_nobody_waits_for_an_item_of_what_was_closed() -> None:
    ahead = Prefetch(count(), 2, nothing, nothing)
    assert ahead.take() == 0
    ahead.close()
    with pytest.raises(RayQueueError):
        for _ in range(4):  # what was ready, then the end
            ahead.take()
