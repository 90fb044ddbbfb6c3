"""Configuration shared by all tests: their order, the Hypothesis profile and an isolated environment.

The environment variable `RAYQUEUE_SOAK` multiplies the number of Hypothesis examples. Tests with their own random loop
get the same factor from the `soak` fixture. `RAYQUEUE_SEED` replaces the fixed seeds.
"""

from __future__ import annotations

import fcntl
import functools
import gc
import importlib.metadata
import os
import random
import re
import signal
import sys
import warnings
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from rayqueue.actors.runtime.process import GC_THRESHOLDS, raise_open_file_limit
from tests.support import nfs
from tests.support.local_ray import QUIET_RAY, local_ray
from tests.support.seeds import RUN_SEED

pytest_plugins = ["tests.crash_reports", "tests.simulation.pinned_seeds", "tests.support.fixtures"]

# Makes the state machines in servers and clients check their invariants after every event. Subprocesses inherit it.
os.environ.setdefault("RAYQUEUE_VALIDATE", "1")

# The threads of NumPy's linear algebra spin for a while in each new process, and no test uses them.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

for _name, _value in QUIET_RAY.items():
    os.environ.setdefault(_name, _value)

# Ray 2.60 requires a token for the local instance that the tests share, but its clients do not send one by default.
if importlib.metadata.version("ray").startswith("2.60."):
    os.environ.setdefault("RAY_AUTH_MODE", "token")

SOAK = max(1, int(os.environ.get("RAYQUEUE_SOAK", "1")))
CLUSTER_FIXTURES = {"cluster", "env", "servers", "shared_cluster"}  # Some unit tests have fakes with these names.
WITHOUT_RAY = ("unit", "integration")
# pyproject.toml selects these tests by default.
FAST_TESTS = "not slow and not soak and not multihost and not launcher and not compat"
MARKER_OF_ANOTHER_SUITE = re.compile(
    r"^pytestmark = \[?\s*pytest\.mark\.(slow|soak|multihost|launcher|compat)\b", re.MULTILINE
)

# Examples have no deadline, because their duration depends on the load of the machine.
settings.register_profile(
    "rayqueue",
    database=None,
    deadline=None,
    derandomize=not RUN_SEED,
    max_examples=40 * SOAK,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
settings.load_profile("rayqueue")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--clients", choices=["blocking", "asyncio"], default="blocking", help="The clients of the acceptance suite."
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keeps the fast tests from importing a file that belongs to another suite as a whole. Each worker would do so."""
    if config.option.markexpr != FAST_TESTS or not collection_path.match("test_*.py"):
        return None
    return True if MARKER_OF_ANOTHER_SUITE.search(collection_path.read_text()) else None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Lets each worker begin with another part of a directory, so that a first run compiles each file only once."""
    report = yield
    if isinstance(collector, pytest.Directory) and (worker := os.environ.get("PYTEST_XDIST_WORKER")):
        first = len(report.result) * int(worker.removeprefix("gw")) // int(os.environ["PYTEST_XDIST_WORKER_COUNT"])
        report.result = report.result[first:] + report.result[:first]
    return report


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Orders the tests so that unit tests fail early and parallel workers finish at about the same time.

    The files that fork come before any use of Ray. Its gRPC keeps state after `ray.shutdown` that refers to other
    threads, and a child can crash on it. The files that need Ray take longest and share one worker, so they are next in
    a parallel run. Those that share a connection follow each other. The tests without Ray come after them, and then the
    files with their own timeout.
    """
    with_timeout = {item.path for item in items if item.get_closest_marker("timeout")}
    on_ray = {path for path in {item.path for item in items} if "PYTEST_XDIST_WORKER" in os.environ and needs_ray(path)}

    forking = {path for path in {item.path for item in items} if forks(path) and not needs_ray(path)}

    def cost(item: pytest.Item) -> int:
        if item.path in forking:
            return -3
        if item.path in on_ray:
            return -2 if uses_ray_connection(item.path) else -1
        if item.path.parent.name in WITHOUT_RAY:
            return 0
        return 1 if item.path in with_timeout else 2

    items.sort(key=lambda item: (cost(item), item.path))


def pytest_collection_finish() -> None:
    """Excludes the thousands of collected tests from garbage collection, which would take half a second each time."""
    gc.collect()
    gc.freeze()
    # An earlier test can leave objects of Ray as garbage. Their destructors need gRPC's threads, which a fork lacks.
    os.register_at_fork(after_in_child=gc.freeze)


def pytest_report_header() -> str:
    return f"seeds: RAYQUEUE_SEED={RUN_SEED} RAYQUEUE_SOAK={SOAK}"


@pytest.hookimpl(tryfirst=True)  # The plugin of Hypothesis reads its seed in the same hook.
def pytest_configure(config: pytest.Config) -> None:
    if RUN_SEED:
        config.option.hypothesis_seed = RUN_SEED
    # The garbage collector runs as rarely as in the actors. A test that depends on a collection calls it.
    gc.set_threshold(*GC_THRESHOLDS)
    raise_open_file_limit()  # Many tests run servers without an `InProcessCluster`.
    fcntl.flock = nfs.flock
    # Only CI is strict, so that a deprecation in a new release of a dependency does not break a user's `make test`.
    # A `ResourceWarning` is left out, because Python attributes it to the code that a collection interrupts.
    if os.environ.get("CI"):
        for category in ("DeprecationWarning", "FutureWarning", "RuntimeWarning", "UserWarning"):
            config.addinivalue_line("filterwarnings", rf"error::{category}:(rayqueue|tests)(\.|$)")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call() -> None:
    """Makes Ray's deprecation warnings about the calls of rayqueue fail a test, also outside of CI.

    A filter in the configuration would import Ray for every test. Ray also puts its own filter before the configured
    ones when a fixture imports it. pytest restores the filters after each test.
    """
    if ray_annotations := sys.modules.get("ray.util.annotations"):
        # Ray attributes some of its warnings to the wrappers that it puts around its public functions.
        callers = r"rayqueue(\.|$)|ray\._private\.(auto_init|client_mode)_hook"
        warnings.filterwarnings("error", category=ray_annotations.RayDeprecationWarning, module=callers)


@functools.cache
def needs_ray(path: Path) -> bool:
    """Returns whether a test file uses the shared Ray instance, or would disturb a concurrent test that does.

    Such a test could join another Ray instance, or wait for minutes on one with TLS. It could also take the port that
    `rayqueue start` prefers, while the file's cluster is stopped and expects to get it back.
    """
    signs = r'\b(ray_connection|ray_address|cluster_utils|RAY_USE_TLS)\b|COMMAND, "start"'
    return re.search(signs, path.read_text()) is not None


def forks(path: Path) -> bool:
    """Returns whether a test file may fork the process of the tests."""
    return re.search(r'"fork"|os\.fork\(|\bin_child\b|num_workers=[1-9]', path.read_text()) is not None


@functools.cache
def uses_ray_connection(path: Path) -> bool:
    """Returns whether a test file connects this process to the shared Ray instance."""
    return "ray_connection" in path.read_text()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Distributes whole files to workers, and gives all files that need Ray to one worker so that Ray starts once."""
    from xdist.scheduler import LoadFileScheduling

    class SharedRayScheduling(LoadFileScheduling):
        def _split_scope(self, nodeid: str) -> str:
            file = super()._split_scope(nodeid)
            return "on Ray" if needs_ray(config.rootpath / file) else file

    return SharedRayScheduling(config, log) if config.option.dist == "loadfile" else None


@pytest.fixture
def soak() -> int:
    """The factor by which a randomized test multiplies its number of iterations."""
    return SOAK


@pytest.fixture(autouse=True)
def seed_global_generator(request: pytest.FixtureRequest) -> None:
    """Makes the functions of `random` independent of the tests that have run before."""
    random.seed(f"{RUN_SEED} {request.node.nodeid}")


@pytest.fixture(autouse=True)
def fail_on_logged_assertion(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Fails the test if a background thread logged an AssertionError, which would otherwise go unnoticed."""
    yield
    errors = [record.exc_info[1] for record in caplog.get_records("call") if record.exc_info]
    assert [error for error in errors if isinstance(error, AssertionError)] == []


@pytest.fixture(autouse=True)
def hide_ray(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes `import ray` fail in a unit test or an integration test, even if another test has already imported it."""
    if request.path.parent.name in WITHOUT_RAY:
        monkeypatch.setitem(sys.modules, "ray", None)


@pytest.fixture(autouse=True)
def no_cluster_in_unit_tests(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Fails a unit test that starts a cluster or a server, itself or through a fixture that has already run."""
    if request.path.parent.name == "unit":
        message = "A unit test starts no cluster. Move this file to its feature's directory `integration`."
        monkeypatch.setattr("rayqueue.testing.InProcessCluster.start", lambda *_: pytest.fail(message))
        kinds = {type(request.getfixturevalue(name)).__name__ for name in CLUSTER_FIXTURES & {*request.fixturenames}}
        assert kinds.isdisjoint(["Env", "InProcessCluster", "Servers"]), message


@pytest.fixture(scope="session")
def ray_address() -> Iterator[str]:
    """The address of a Ray instance that all tests in this process share. Tests must shut their clusters down."""
    with local_ray() as address:
        yield address
        disconnect_from_ray()


@pytest.fixture(scope="module")
def ray_connection(ray_address: str) -> None:
    """Connects this process to the Ray instance that the test session shares.

    Consecutive files share the connection. Each connection is a job, for which Ray starts new workers, and a worker
    needs three seconds to import Ray Data.
    """
    import ray  # Importing Ray takes a second, and most tests do not need it.

    if not ray.is_initialized():
        ray.init(address=ray_address, log_to_driver=False, logging_level="ERROR")


@pytest.fixture(scope="module", autouse=True)
def end_unneeded_ray_connection(request: pytest.FixtureRequest) -> None:
    """Ends the connection of earlier files if this file does not use it."""
    if not uses_ray_connection(request.path):
        disconnect_from_ray()


def disconnect_from_ray() -> None:
    if (ray := sys.modules.get("ray")) is not None and ray.is_initialized():
        ray.shutdown()


@pytest.fixture
def fast_garbage_collection() -> None:
    """Excludes the objects of earlier tests from garbage collection, for a test that collects in a loop."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def restore_sigint_handler() -> None:
    """Gives each test Python's own handler of SIGINT.

    A shell without job control disables the signal in its background jobs. Ray Train replaces the handler in `fit`,
    and never restores it.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="session", autouse=True)
def isolated_environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Hides the developer's settings from the tests, and keeps test data out of the home directory."""
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if re.fullmatch(
                "RAYQUEUE_(BOOTSTRAP|TOKEN|USERNAME|PASSWORD|(SASL|SECURITY|SSL)_.*|LOG)|RAY_ADDRESS", name
            ):
                patch.delenv(name)
        patch.setenv("RAYQUEUE_DATA_DIR", str(tmp_path_factory.mktemp("data")))
        yield
