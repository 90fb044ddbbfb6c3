"""Runs a small Ray instance in a subprocess, so that many tests can share it."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

# The subprocess exits when its standard input closes, which also happens if the test process is killed.
_CODE = """
import sys
import ray
ray.init(address="local", num_cpus=2, include_dashboard=False, log_to_driver=False, logging_level="ERROR")
ray._private.worker._global_node.kill_log_monitor()  # It would only forward the logs to the drivers.
print(ray.get_runtime_context().gcs_address, flush=True)
sys.stdin.read()
ray.shutdown()
"""
# These variables turn off the background work of Ray that no test looks at. It takes CPU time in every process.
QUIET_RAY = {
    "RAY_enable_metrics_collection": "0",
    "RAY_event_stats": "0",
    "RAY_task_events_report_interval_ms": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
    "REPORTER_UPDATE_INTERVAL_MS": "600000",
    # The log monitor would list all files ten times a second.
    "RAY_LOG_MONITOR_MANY_FILES_THRESHOLD": "0",
    "LOG_NAME_UPDATE_INTERVAL_S": "60",
}
# Ray would stop all but two idle workers after a second, and the next dataset would have to start new ones.
_KEEP_IDLE_WORKERS = {"RAY_num_workers_soft_limit": "4"}
# Each server would otherwise need a runtime environment to keep its priority, for which Python starts a second time.
_NORMAL_PRIORITY = {"RAY_worker_niceness": "0"}
EXIT_TIMEOUT_S = 60.0


@contextmanager
def local_ray() -> Iterator[str]:
    """Yields the address of a new Ray instance. Ctrl-C does not reach it, so fixtures can still clean up on it."""
    # The working directory of Ray's workers.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        process = subprocess.Popen(
            [sys.executable, "-c", _CODE],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, **QUIET_RAY, **_KEEP_IDLE_WORKERS, **_NORMAL_PRIORITY},
            start_new_session=True,
            cwd=directory,
        )
        assert process.stdin is not None and process.stdout is not None
        try:
            address = process.stdout.readline().strip()
            assert address, f"Ray did not start: status {process.wait(EXIT_TIMEOUT_S)}"
            yield address
        finally:
            process.stdin.close()
            process.wait(EXIT_TIMEOUT_S)
            process.stdout.close()
