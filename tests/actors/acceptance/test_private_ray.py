"""A start on a Ray instance with TLS that rayqueue starts itself, and the permissions of that instance's files."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import ray
import trustme

from tests.support.local_ray import QUIET_RAY

PROGRAM = r"""
import ast, os, re, sys
import ray, rayqueue
from rayqueue.common.ray import private, ray_session
from rayqueue.testing import wait_until

os.umask(0o022)
ray_session.start_instance(address="local", num_cpus=2, include_dashboard=False, object_store_memory=80 << 20)
del os.environ["RAY_USE_TLS"]  # The nodes decide, because a caller with Ray Client has other variables.
arguments = {"name": "tls", "data_dir": sys.argv[1]}
try:
    rayqueue.start(**arguments)
except rayqueue.errors.ConfigError as error:
    advised = ast.literal_eval(re.search(r"config=(\{.*?\})", str(error))[1])
else:
    sys.exit("The cluster has started without a protocol.")
os.environ["RAY_USE_TLS"] = "1"
assert advised["security.protocol"] == "SSL"
rayqueue.start(**arguments, config=advised)
with rayqueue.AdminClient(cluster="tls") as admin:
    admin.create_topic("orders")
    assert admin.list_topics() == ["orders"]
logs = [path for path in private.log_directory().glob("worker-*.err") if "actor_name:Coordinator" in path.read_text()]
assert logs and all(path.stat().st_mode & 0o077 == 0 for path in logs), logs
objects = [ray.put(bytes(45 << 20)) for _ in range(2)]
spilled = wait_until(lambda: list(private.session_directory().glob("*spilled*/*")), 30)
assert all(path.parent.stat().st_mode & 0o077 == 0 for path in spilled), spilled
rayqueue.shutdown("tls")
"""


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_new_cluster_on_a_ray_with_tls_starts_only_with_the_advised_settings(tmp_path: Path):
    ca = trustme.CA()
    certificate = ca.issue_cert("localhost", "127.0.0.1", ray.util.get_node_ip_address())
    files = {
        "RAY_TLS_CA_CERT": ca.cert_pem,
        "RAY_TLS_SERVER_CERT": certificate.cert_chain_pems[0],
        "RAY_TLS_SERVER_KEY": certificate.private_key_pem,
    }
    environment = {**os.environ, **QUIET_RAY, "RAY_USE_TLS": "1", "RAY_ADDRESS": "local"}
    for variable, content in files.items():
        environment[variable] = str(tmp_path / f"{variable}.pem")
        content.write_to_path(environment[variable])
    command = [sys.executable, "-c", PROGRAM, tmp_path / "data"]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=170)
    assert result.returncode == 0, result.stderr
