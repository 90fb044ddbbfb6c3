"""Runs the commands of the files in deploy/, with hosts in the place of pods and machines."""

from __future__ import annotations

import json
import os
import shutil
import signal
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest
import yaml

import rayqueue
from rayqueue.testing import InProcessCluster
from tests.multihost.hosts import DISK, RAY_PORT, TIMEOUT_S, Host, Network
from tests.multihost.ray_cluster import BROKER_LABEL, addresses, broker_addresses
from tests.support import manifests
from tests.support.manifests import CLUSTER_YAML, DEPLOY

pytestmark = [pytest.mark.multihost, pytest.mark.timeout(1200)]

DEPLOYED = "boot.sh: The deployment succeeded."
SMALL_OBJECT_STORE = {"RAY_DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES": "200000000"}


def wait_until(condition: Callable[[], object], description: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"Timed out waiting for {description}."
        time.sleep(1)


def wait_for_log(log: Path, text: str, count: int = 1) -> None:
    wait_until(lambda: log.exists() and log.read_text().count(text) >= count, f"{text!r} in {log}")


def env_command(variables: dict[str, str]) -> list[str]:
    return ["env", *(f"{name}={value}" for name, value in variables.items())]


def add_file(landing: Path, ids: range, words: int = 100) -> None:
    """Adds documents. With the default length, the pipeline also puts their ids into the queue."""
    landing.mkdir(exist_ok=True)
    rows = "".join(f"{number},{'word ' * words}\n" for number in ids)
    (landing / ".new").write_text(f"id,text\n{rows}")
    (landing / ".new").rename(landing / f"{ids.start}.csv")


def route_service(network: Network, service: str, host: Host) -> None:
    name = f"{service}.default.svc"
    hosts_file = network.directory / "hosts"
    lines = [line for line in hosts_file.read_text().splitlines() if not line.endswith(name)]
    hosts_file.write_text("\n".join([*lines, f"{host.address} {name}\n"]))


def empty_services(network: Network) -> None:
    """Routes all services to an idle host, which refuses connections like a service without a pod."""
    host = network.add_host()
    for service in manifests.load("kuberay.yaml")["List"][0]["items"]:
        route_service(network, service["metadata"]["name"], host)


class Pod:
    """Does for one group what KubeRay and Kubernetes do. A name stands for a group of kuberay.yaml.

    Only two paths in the container's command change. The volume is the host's disk, and the bucket is a directory.
    """

    def __init__(
        self, network: Network, group: str | dict, head: Pod | None = None, replaces: Pod | None = None
    ) -> None:
        self._group = manifests.groups()[group] if isinstance(group, str) else group
        self.host = network.add_host(disk_from=replaces.host if replaces else None)
        self.log = self.host.directory / "container.log"

        ray_start = "ray start --block --include-log-monitor=false"
        if head is None:
            ray_address = f"127.0.0.1:{RAY_PORT}"
            ray_start += " --head --include-dashboard=false --num-cpus=1"
        else:
            ray_address = f"{head.host.address}:{RAY_PORT}"
            labels = ",".join(f"{key}={value}" for key, value in self._group["labels"].items())
            ray_start += f" --address={ray_address} --labels={labels}"
            if service := self._group["labels"].get("rayqueue-service"):
                route_service(network, service, self.host)
        for option, value in self._group["rayStartParams"].items():
            ray_start += f" --{option}={value}"
        injected = {"KUBERAY_GEN_RAY_START_CMD": ray_start, "RAY_ADDRESS": ray_address}
        self._env = env_command(manifests.environment(self._group) | injected | SMALL_OBJECT_STORE)

        container = manifests.container(self._group)
        (script,) = container["args"]
        script = script.replace(" /data/", f" {DISK}/data/").replace("s3://YOUR_BUCKET", str(network.directory))
        with self.log.open("w") as log:
            command = [*self._env, *container["command"], script]
            self._process = self.host.spawn(*command, directory=DEPLOY, stdout=log, stderr=log)
        wait_for_log(self.log, "Ray runtime started")

    def is_ready(self) -> bool:
        probe = manifests.container(self._group)["readinessProbe"]
        return self.host.spawn(*self._env, *probe["exec"]["command"]).wait(TIMEOUT_S) == 0

    def terminate(self) -> None:
        """Sends SIGTERM only to the container's first process, which is the child of nsenter."""
        (process,) = psutil.Process(self._process.pid).children()
        process.send_signal(signal.SIGTERM)

    def remove(self) -> None:
        self._process.wait(self._group["template"]["spec"]["terminationGracePeriodSeconds"])
        self.host.power_off()


def test_pipeline_continues_when_all_pods_return_late_and_in_another_order(network: Network, tmp_path: Path) -> None:
    landing = tmp_path / "landing"
    (job,) = manifests.load("rayjob.yaml")["RayJob"]
    variables = manifests.environment(job["spec"]["rayClusterSpec"]["headGroupSpec"])
    client = network.add_host().start_python()
    client.call(lambda: os.environ.update(variables))

    empty_services(network)
    head = Pod(network, "head")
    first = Pod(network, "broker-1", head)
    assert first.is_ready()  # The probe does not block the first start.
    second = Pod(network, "broker-2", head)
    third = Pod(network, "broker-3", head)

    # The script fails because its directory is missing. The head keeps running and repeats it.
    wait_for_log(head.log, "boot.sh: The deployment failed")
    add_file(landing, range(20))
    wait_for_log(head.log, DEPLOYED)
    assert manifests.TOKEN not in head.log.read_text()
    head.host.call(wait_for_pipeline)
    reviewed = client.call(take_reviews, 10)
    wait_until(first.is_ready, "the readiness probe")

    # Files keep arriving during the end. Their documents are short, because a sink could repeat them in the queue.
    add_file(landing, range(20, 50_000), words=1)
    wait_until(lambda: len(client.call(read_ids, "documents")) > 20, "the first rows of the file")
    add_file(landing, range(50_000, 50_020), words=1)
    for pod in (head, first, second, third):
        pod.terminate()
    for pod in (first, second, third, head):
        pod.remove()
    (monitor_log,) = head.host.directory.glob("disk/data/rayqueue/logs/*monitor*.log")
    assert "has shut down" in monitor_log.read_text()
    add_file(landing, range(50_020, 50_040))

    # All pods get new addresses, and the head has an empty disk. One broker returns only after the work has resumed.
    empty_services(network)
    head = Pod(network, "head")
    wait_for_log(head.log, "0 of 3")
    third = Pod(network, "broker-3", head, replaces=third)
    second = Pod(network, "broker-2", head, replaces=second)
    wait_for_log(head.log, DEPLOYED)
    head.host.call(wait_for_pipeline)
    assert not third.is_ready()
    first = Pod(network, "broker-1", head, replaces=first)
    wait_until(third.is_ready, "the readiness probe")

    assert client.call(read_ids, "documents") == list(range(50_040))
    assert client.call(read_ids, "word-counts") == list(range(50_040))
    reviewed += client.call(take_reviews)
    assert sorted(reviewed) == [*range(20), *range(50_020, 50_040)]
    assert head.host.call(broker_hosts) == addresses([first.host, second.host, third.host])


def test_job_and_service_connect_to_the_cluster_that_the_launcher_starts(network: Network, tmp_path: Path) -> None:
    # tests/launcher runs the other commands of cluster.yaml. One node is enough for this one.
    command = yaml.safe_load(CLUSTER_YAML.read_text())["head_start_ray_commands"][-1]
    command = command.replace("~/rayqueue-venv/bin/", "").replace("~/rayqueue-deploy", str(DEPLOY))
    command = command.replace("/var/lib", f"{DISK}/data").replace("--min-nodes 3", "--min-nodes 1")
    add_file(tmp_path / "landing", range(5))
    head = network.add_host()
    head.start_ray("--include-dashboard=true", cpus=1)
    head.run("bash", "-c", f"{command} -- python {DEPLOY}/pipeline.py {tmp_path}/landing")
    network.add_host().start_ray(head=head, labels=BROKER_LABEL)
    assert DEPLOYED in head.run("ray", "job", "logs", "--follow", "rayqueue-boot")

    network.environment.update(head.call(connection_variables), PYTHONPATH=str(DEPLOY))
    application = network.add_host()
    application.start_ray(cpus=3)
    (service,) = manifests.load("rayservice.yaml")["RayService"]
    (config,) = yaml.safe_load(service["spec"]["serveConfigV2"])["applications"]
    application.run("serve", "run", "--non-blocking", config["import_path"])
    application.call(upload_document, 5)
    head.call(wait_for_pipeline)

    (job,) = manifests.load("rayjob.yaml")["RayJob"]
    output = application.run("bash", "-c", job["spec"]["entrypoint"].replace("/app", str(DEPLOY)))
    assert "Reviewed 6 documents." in output


def test_job_with_a_bucket_continues_on_new_pods_after_its_end_and_after_sigterm(
    network: Network, tmp_path: Path
) -> None:
    job = manifests.bucket_job()
    (workers,) = job["rayClusterSpec"]["workerGroupSpecs"]
    entrypoint = job["entrypoint"].replace("/app", str(DEPLOY)).replace("s3://YOUR_BUCKET", str(tmp_path)).split()

    def create_pods(cpus: int) -> list[Pod]:
        head = Pod(network, job["rayClusterSpec"]["headGroupSpec"])
        group = {**workers, "rayStartParams": {"num-cpus": cpus}}
        return [head, *(Pod(network, group, head) for _ in range(workers["replicas"]))]

    add_file(tmp_path / "landing", range(20))
    pods = create_pods(cpus=1)
    assert "20 documents are waiting" in pods[0].host.run(*entrypoint)
    for pod in pods:
        pod.host.power_off(keep_disk=False)

    pods = create_pods(cpus=0)  # The job cannot finish, so it is still running at the signal.
    with (tmp_path / "job.log").open("w") as log:
        pods[0].host.spawn(*entrypoint, stdout=log, stderr=log)
    wait_for_log(tmp_path / "job.log", "CPU")
    reviewed = pods[0].host.call(take_reviews, 5)
    for pod in pods:
        pod.terminate()
    for pod in pods:
        pod.remove()

    with InProcessCluster(tmp_path / "next", config={"backup.uri": tmp_path / "backup"}) as following:
        queue = rayqueue.Queue(name="reviews", bootstrap_servers=following.bootstrap_servers, token=following.token)
        reviewed += [queue.get(timeout=TIMEOUT_S) for _ in range(queue.qsize())]
    assert sorted(reviewed) == list(range(20))


SLURM_CONFIG = f"""
ClusterName=test
SlurmctldHost=host1
AuthType=auth/none
CredType=cred/none
MpiDefault=none
ProctrackType=proctrack/linuxproc
SlurmdParameters=config_overrides
StateSaveLocation={DISK}
SlurmdSpoolDir={DISK}
SlurmctldLogFile={DISK}/slurmctld.log
SlurmdLogFile={DISK}/slurmd.log
AuthInfo=cred_expire=10
KillWait=5
SchedulerParameters=sched_interval=5
NodeName=host[1-3] CPUs=2
PartitionName=all Nodes=ALL Default=YES
"""


@pytest.mark.skipif(not shutil.which("slurmd"), reason="The test requires slurmctld, slurmd and Slurm's commands.")
def test_slurm_job_continues_after_its_time_limit(network: Network, tmp_path: Path) -> None:
    landing = tmp_path / "landing"
    log = tmp_path / "job.log"
    (tmp_path / "slurm.conf").write_text(SLURM_CONFIG)
    network.environment.update(SMALL_OBJECT_STORE, SLURM_CONF=str(tmp_path / "slurm.conf"), HOME=str(tmp_path))
    del network.environment["RAY_AUTH_TOKEN"]  # The script creates its own token.
    hosts = [network.add_host() for _ in range(3)]
    head = hosts[0]
    head.run("slurmctld")
    for host in hosts:
        host.run("slurmd")
    add_file(landing, range(20))

    script = [DEPLOY / "slurm.sh", tmp_path / "data", "python", "pipeline.py", landing]
    job = head.run("sbatch", "--parsable", f"--chdir={DEPLOY}", f"--output={log}", *script).strip()
    wait_for_log(log, DEPLOYED)
    head.call(wait_for_pipeline)

    head.run("scontrol", "update", f"JobId={job}", "TimeLimit=6")  # Slurm sends the signal five minutes before that.
    wait_until(lambda: "Restarts=1" in head.run("scontrol", "show", "job", job), "the job to return to the queue")
    head.run("scontrol", "update", f"JobId={job}", "TimeLimit=60")
    add_file(landing, range(20, 40))
    wait_for_log(log, DEPLOYED, count=2)
    head.call(wait_for_pipeline)

    assert head.call(read_ids, "word-counts") == list(range(40))
    assert sorted(head.call(take_reviews)) == list(range(40))
    assert head.call(broker_hosts) == addresses(hosts)
    head.run("scancel", "--batch", "--signal=TERM", job)
    wait_until(lambda: "JobState=COMPLETED" in head.run("scontrol", "show", "job", job), "the job to end")


# The rest of this module runs on the hosts.


def wait_for_pipeline() -> None:
    for name in ("load", "count", "request-reviews"):
        rayqueue.get_stage(name).wait(until_caught_up=True)


def read_ids(topic: str) -> list[int]:
    with rayqueue.Consumer(topic, auto_offset_reset="earliest", stop_at="latest") as consumer:
        return sorted(message.value["id"] for message in consumer)


def take_reviews(count: int | None = None) -> list[int]:
    """Removes items from the queue, by default all of them."""
    queue = rayqueue.Queue(name="reviews", format="json")
    return [queue.get(timeout=TIMEOUT_S) for _ in range(count or queue.qsize())]


def broker_hosts() -> list[str]:
    return sorted(broker_addresses(rayqueue.status()).values())


def connection_variables() -> dict[str, str]:
    cluster = rayqueue.connect()
    return {"RAYQUEUE_BOOTSTRAP": cluster.bootstrap_servers, "RAYQUEUE_TOKEN": cluster.token}


def upload_document(number: int) -> None:
    body = json.dumps({"id": number, "text": "word " * 100}).encode()
    request = urllib.request.Request("http://127.0.0.1:8000/documents", body, {"Content-Type": "application/json"})
    urllib.request.urlopen(request).close()
