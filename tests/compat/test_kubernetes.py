"""Applies the manifests in deploy/ to a real Kubernetes API server with KubeRay's operator.

There is no kubelet, so no container runs. The tests report the state of the pods in its place.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trustme

from tests.compat import install
from tests.support import manifests
from tests.support.manifests import DEPLOY, MACHINES_YAML

pytestmark = pytest.mark.compat

TIMEOUT_S = 180


class Kubectl:
    def __init__(self, config: Path) -> None:
        self._command = [install.kubernetes() / "kubectl", f"--kubeconfig={config}", f"--cache-dir={config.parent}"]

    def attempt(self, *arguments: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run([*self._command, *arguments], input=stdin, capture_output=True, text=True, check=False)

    def run(self, *arguments: str | Path) -> str:
        result = self.attempt(*arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def wait_for_pods(self, labels: dict[str, str], count: int) -> list[dict[str, Any]]:
        selector = ",".join(f"{key}={value}" for key, value in labels.items())

        def pods() -> list[dict[str, Any]]:
            return json.loads(self.run("get", "pods", "--output=json", f"--selector={selector}"))["items"]

        wait_until(lambda: len(pods()) == count, f"{count} pods with {selector}")
        return pods()


def wait_until(condition: Callable[[], bool], description: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"Timed out waiting for {description}."
        time.sleep(1)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


@pytest.fixture(autouse=True)
def no_server_exception() -> None:
    """Overrides the fixture of this directory, which would start Ray."""


@pytest.fixture(scope="module")
def kubectl(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubectl]:
    """The client of a control plane that has accepted all manifests with strict validation."""
    programs = install.kubernetes()
    kuberay = install.kuberay()
    directory = tmp_path_factory.mktemp("kubernetes")
    print(f"The logs of the servers are in {directory}")
    etcd_url = f"http://127.0.0.1:{free_port()}"
    port = free_port()
    token = secrets.token_hex(16)
    (directory / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    trustme.CA().private_key_pem.write_to_path(directory / "accounts.key")

    client = Kubectl(directory / "config")
    client.run("config", "set-cluster", "test", f"--server=https://127.0.0.1:{port}", "--insecure-skip-tls-verify")
    client.run("config", "set-credentials", "admin", f"--token={token}")
    client.run("config", "set-context", "test", "--cluster=test", "--user=admin")
    client.run("config", "use-context", "test")

    with contextlib.ExitStack() as stack:

        def start(program: Path, *options: str) -> None:
            with (directory / f"{program.name}.log").open("w") as log:
                process = subprocess.Popen([program, *options], cwd=directory, stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)

        start(
            programs / "etcd",
            f"--listen-client-urls={etcd_url}",
            f"--advertise-client-urls={etcd_url}",
            "--listen-peer-urls=http://127.0.0.1:0",
        )
        start(
            programs / "kube-apiserver",
            f"--etcd-servers={etcd_url}",
            f"--secure-port={port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--cert-dir=certificates",
            "--token-auth-file=tokens.csv",
            "--service-account-issuer=test",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
        )
        wait_until(lambda: client.attempt("get", "--raw=/readyz").returncode == 0, "the API server")
        client.run("create", "--filename", kuberay / "crds")
        client.run("wait", "crd", "--all", "--for=condition=Established", f"--timeout={TIMEOUT_S}s")
        start(
            programs / "kube-controller-manager",
            "--kubeconfig=config",
            "--controllers=disruption,serviceaccount",
            "--leader-elect=false",
            "--secure-port=0",
        )
        start(
            kuberay / "operator",
            "--kubeconfig=config",
            "--enable-leader-election=false",
            "--metrics-addr=0",
            "--health-probe-bind-address=0",
        )
        files = sorted(set(DEPLOY.glob("*.yaml")) - {MACHINES_YAML})  # That file is for Ray's cluster launcher.
        client.run("apply", "--validate=strict", "--warnings-as-errors", *(f"--filename={file}" for file in files))
        yield client


def test_validation_rejects_a_misspelled_field(kubectl: Kubectl) -> None:
    text = (DEPLOY / "kuberay.yaml").read_text().replace("readinessProbe", "readynessProbe")
    result = kubectl.attempt("apply", "--validate=strict", "--dry-run=server", "--filename=-", stdin=text)
    assert result.returncode != 0
    assert "unknown field" in result.stderr


@pytest.mark.parametrize("name", ["head", "broker-1", "broker-2", "broker-3"])
def test_operator_keeps_the_command_and_adds_a_liveness_probe(kubectl: Kubectl, name: str) -> None:
    group = manifests.groups()[name]
    labels = {"ray.io/cluster": "rayqueue", "ray.io/group": group.get("groupName", "headgroup")}
    (pod,) = kubectl.wait_for_pods(labels, 1)
    container = pod["spec"]["containers"][0]
    declared = manifests.container(group)

    assert container["command"] + container["args"] == declared["command"] + declared["args"]
    assert container["readinessProbe"].items() >= declared.get("readinessProbe", {}).items()
    assert "livenessProbe" in container
    (command,) = (one["value"] for one in container["env"] if one["name"] == "KUBERAY_GEN_RAY_START_CMD")
    assert command.startswith("ray start ")
    assert "--block" in command.split()
    for key, value in group.get("labels", {}).items():
        assert f"{key}={value}" in command


@pytest.mark.parametrize("kind", ["RayJob", "RayService"])
def test_operator_creates_the_pods_of_an_application(kubectl: Kubectl, kind: str) -> None:
    (application,) = manifests.load(f"{kind.lower()}.yaml")[kind]
    selector = f"ray.io/originated-from-cr-name={application['metadata']['name']}"
    query = ["get", "rayclusters", f"--selector={selector}", "--output=name"]
    wait_until(lambda: kubectl.run(*query) != "", f"the cluster of the {kind}")
    name = kubectl.run(*query).strip().partition("/")[2]
    for pod in kubectl.wait_for_pods({"ray.io/cluster": name}, 2):
        assert {"secretRef": {"name": "rayqueue-token"}} in pod["spec"]["containers"][0]["envFrom"]


def test_operator_creates_the_workers_of_the_job_with_a_bucket(kubectl: Kubectl) -> None:
    (group,) = manifests.bucket_job()["rayClusterSpec"]["workerGroupSpecs"]
    for pod in kubectl.wait_for_pods(group["labels"], 3):
        container = pod["spec"]["containers"][0]
        assert container["args"] == manifests.container(group)["args"]
        (command,) = (one["value"] for one in container["env"] if one["name"] == "KUBERAY_GEN_RAY_START_CMD")
        assert "rayqueue=job" in command


def test_services_select_the_broker_pods(kubectl: Kubectl) -> None:
    manifest = manifests.load("kuberay.yaml")
    (metrics,) = manifest["Service"]
    kubectl.wait_for_pods(metrics["spec"]["selector"], 3)
    for service in manifest["List"][0]["items"]:
        kubectl.wait_for_pods(service["spec"]["selector"], 1)


@pytest.mark.parametrize("ready_pods", [3, 2, 0])
def test_budget_allows_an_eviction_only_if_all_brokers_are_ready(kubectl: Kubectl, ready_pods: int) -> None:
    names = [pod["metadata"]["name"] for pod in kubectl.wait_for_pods({"rayqueue": "broker"}, 3)]
    for index, name in enumerate(names):
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(index < ready_pods)}]}
        kubectl.run("patch", "pod", name, "--subresource=status", "--patch", json.dumps({"status": status}))
    condition = f"--for=jsonpath={{.status.currentHealthy}}={ready_pods}"
    kubectl.run("wait", "poddisruptionbudget/rayqueue-brokers", condition, f"--timeout={TIMEOUT_S}s")

    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": names[0]}}
    path = f"/api/v1/namespaces/default/pods/{names[0]}/eviction?dryRun=All"
    result = kubectl.attempt("create", f"--raw={path}", "--filename=-", stdin=json.dumps(eviction))

    if ready_pods == 3:
        assert result.returncode == 0, result.stderr
    else:
        assert "TooManyRequests" in result.stderr


def test_shellcheck_accepts_the_scripts() -> None:
    subprocess.run([install.shellcheck(), *DEPLOY.glob("*.sh")], check=True)
