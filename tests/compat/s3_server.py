"""Runs SeaweedFS, which has a real S3 server and a real Iceberg REST catalog."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from rayqueue import errors
from rayqueue.common.format.tiered.store import CloudStore
from rayqueue.testing import wait_until
from tests.compat import install
from tests.compat.harness import free_port
from tests.support.env import unique_name

CREDENTIALS = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "not-a-real-secret", "AWS_REGION": "us-east-1"}
START_TIMEOUT_S = 120


class S3Server:
    """A server with one bucket. Within its `with` block, the environment has its address and its credentials."""

    uri = "s3://events"

    def __init__(self, directory: Path) -> None:
        self.ports = {name: free_port() for name in ("s3.port", "s3.port.iceberg", "master.port")}
        self._directory = directory
        self._program = install.seaweedfs()
        self._cleanup = ExitStack()
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> S3Server:
        with ExitStack() as cleanup:
            patch = cleanup.enter_context(pytest.MonkeyPatch.context())
            for name, value in CREDENTIALS.items():
                patch.setenv(name, value)
            patch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{self.ports['s3.port']}")
            patch.setenv("WEED_MASTER_VOLUME_GROWTH_COPY_1", "1")  # Each further volume would stall writes for seconds.
            cleanup.callback(self.stop)
            self.start()
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def start(self) -> None:
        """Starts the server with the objects that it had, and waits until it accepts writes."""
        options = [f"-{name}={port}" for name, port in self.ports.items()]
        options += [f"-dir={self._directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
        with open(self._directory / "server.log", "a") as log:
            self._process = subprocess.Popen([self._program, "mini", *options], stdout=log, stderr=log)
        wait_until(self._has_bucket, START_TIMEOUT_S)

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def administer(self, command: str) -> None:
        shell = [self._program, "shell", f"-master=127.0.0.1:{self.ports['master.port']}"]
        with open(self._directory / "server.log", "a") as log:
            subprocess.run(shell, input=f"{command}\n", text=True, stdout=log, stderr=log)

    def _has_bucket(self) -> bool:
        self.administer("s3.bucket.create -name events")  # The command fails until the server has started.
        try:
            # The first large write makes it allocate a volume.
            CloudStore(self.uri).create(unique_name("ready"), bytes(1 << 20))
        except errors.RemoteStorageError:
            return False
        return True
