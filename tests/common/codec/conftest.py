from __future__ import annotations

import pytest

from rayqueue.common.format.codec import plain
from tests.common.codec.twins import compiled


@pytest.fixture(scope="module", params=["plain", "compiled"])
def codec(request):
    """Runs a test with each implementation. CI sets RAYQUEUE_CODEC=compiled, so it cannot skip the extension."""
    if request.param == "compiled" and compiled is None:
        pytest.skip("The extension is not built.")
    return compiled if request.param == "compiled" else plain
