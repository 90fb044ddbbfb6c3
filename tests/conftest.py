"""What all tests share: the order they run in, hypothesis profiles, and an environment of their own.

`RAYQUEUE_SOAK=n` (make soak) multiplies hypothesis' examples; tests with loops of their own take the `soak` fixture.
"""

from __future__ import annotations

import functools
import gc
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from tests.local_ray import local_ray

# Machines of actors and clients assert their invariants after each event, as in the simulators; in Ray's processes too.
os.environ.setdefault("RAYQUEUE_VALIDATE", "1")

SOAK = max(1, int(os.environ.get("RAYQUEUE_SOAK", "1")))

# Tests share two cores with whatever else runs: a slow example is no failure, so there is no deadline.
settings.register_profile(
    "rayqueue",
    deadline=None,
    max_examples=40 * SOAK,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
settings.load_profile("rayqueue")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Quick tests first: a broken unit is seen before a cluster is started for it. Then the files that may take long,
    and so have a timeout of their own: workers side by side (`make test`) come to their end together. One of those
    workers has all files that need Ray, and begins with them."""
    long = {item.path for item in items if item.get_closest_marker("timeout")}
    on_ray = {path for path in {item.path for item in items} if "PYTEST_XDIST_WORKER" in os.environ and needs_ray(path)}

    def cost(item: pytest.Item) -> int:
        if item.get_closest_marker("slow"):
            return 3
        if item.path in on_ray:
            return -1
        if "unit" in item.path.parts:
            return 0
        return 1 if item.path in long else 2

    items.sort(key=cost)


def pytest_collection_finish() -> None:
    """Thousands of tests are there until the end: each collection of garbage took half a second to look at them."""
    gc.collect()
    gc.freeze()


@functools.cache
def needs_ray(path: Path) -> bool:
    """Whether a file's tests share the Ray of their process (`ray_address`)."""
    return re.search(r"\b(one_ray|ray_connection|ray_address)\b", path.read_text()) is not None


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """File by file; but one process has all files that need Ray: a second Ray costs more than it saves on two cores."""
    from xdist.scheduler import LoadFileScheduling

    class OneRay(LoadFileScheduling):
        def _split_scope(self, nodeid: str) -> str:
            file = super()._split_scope(nodeid)
            return "on Ray" if needs_ray(config.rootpath / file) else file

    return OneRay(config, log) if config.option.dist == "loadfile" else None


@pytest.fixture
def soak() -> int:
    """How many times longer than usual a test with a loop of its own should run."""
    return SOAK


@pytest.fixture(autouse=True)
def no_broken_invariant(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Threads log an error that nobody expected, and some go on: the test might pass all the same."""
    yield
    errors = [record.exc_info[1] for record in caplog.get_records("call") if record.exc_info]
    assert [error for error in errors if isinstance(error, AssertionError)] == []


@pytest.fixture(scope="session")
def ray_address() -> Iterator[str]:
    """Of a Ray for all tests of this process that need none of their own. Whoever starts a cluster on it ends it."""
    with local_ray() as address:
        yield address


@pytest.fixture(scope="session", autouse=True)
def interruptible() -> None:
    """A shell without job control has SIGINT ignored in what it runs in the background, and in all that this starts."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="session", autouse=True)
def own_environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Nothing of the developer's settings gets in, and no data is written to their home directory."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("RAYQUEUE_TOKEN", "RAYQUEUE_LOG", "RAY_ADDRESS"):
            patch.delenv(name, raising=False)
        patch.setenv("RAYQUEUE_DATA_DIR", str(tmp_path_factory.mktemp("data")))
        yield
