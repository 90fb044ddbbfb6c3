"""Checks that the deployment files agree with each other, with rayqueue and with Ray's autoscaler.

`tests/compat/test_kubernetes.py` validates the manifests, and `tests/multihost/test_deployment_files.py` runs commands
of the files. `tests/launcher` runs the files of Ray's launcher.
"""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Any

import click
import pytest
import yaml

import rayqueue
from rayqueue.cli.main import cli
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.server.cluster.options import BrokerOptions, external_options
from rayqueue.server.controller.placement import COORDINATOR_PORT_OFFSET
from tests.support import manifests
from tests.support.manifests import CLUSTER_YAML, DEPLOY, MACHINES_YAML

SPOT = {"ray.io/market-type": "spot"}


@pytest.fixture(scope="module")
def manifest() -> dict[str, list[dict[str, Any]]]:
    return manifests.load("kuberay.yaml")


def start_options(script: str) -> dict[str, Any]:
    """Parses the options that a script passes through boot.sh to `rayqueue start`."""
    arguments = script.replace("\\\n", "").partition("boot.sh ")[2].partition(" -- ")[0]
    return cli.get_command(click.Context(cli), "start").make_context("start", shlex.split(arguments)).params


def kuberay_start_options() -> dict[str, Any]:
    (script,) = manifests.container(manifests.groups()["head"])["args"]
    return start_options(script)


def test_kuberay_selector_matches_three_pods_with_their_own_volumes(manifest: dict[str, list[dict[str, Any]]]) -> None:
    options = kuberay_start_options()
    selector = options["node_selector"]
    data_dir = Path(options["data_dir"])
    groups = manifest["RayCluster"][0]["spec"]["workerGroupSpecs"]
    claimed = []
    for group in (group for group in groups if selector.items() <= group["labels"].items()):
        assert group["replicas"] == group["minReplicas"] == group["maxReplicas"] == 1
        pod = group["template"]["spec"]
        (container,), (volume,) = pod["containers"], pod["volumes"]
        (mount,) = container["volumeMounts"]
        assert mount["name"] == volume["name"]
        assert data_dir.is_relative_to(mount["mountPath"])
        (spread,) = pod["topologySpreadConstraints"]
        assert spread["labelSelector"]["matchLabels"] == selector
        claimed.append(volume["persistentVolumeClaim"]["claimName"])
    assert len(claimed) == options["min_nodes"] == 3
    assert sorted(claimed) == sorted(claim["metadata"]["name"] for claim in manifest["PersistentVolumeClaim"])


def test_each_broker_pod_advertises_a_service_with_all_ports(manifest: dict[str, list[dict[str, Any]]]) -> None:
    config = BrokerConfig.parse(kuberay_start_options()["config"])
    common = dict.fromkeys(("name", "data_dir", "listen_host", "advertised_host", "token", "member_token"), "")
    offsets = {COORDINATOR_PORT_OFFSET + number for number in range(4)}
    for broker in (BrokerOptions(**common, config=config, coordinators=(), broker_id=number) for number in range(4)):
        offsets |= {broker.port_offset, broker.groups_port_offset}
        offsets |= set(map(broker.replica_port_offset, range(config.num_replica_actors)))
    groups = manifest["RayCluster"][0]["spec"]["workerGroupSpecs"]
    services = manifest["List"][0]["items"]
    assert len(services) == 3
    for service in services:
        (labels,) = (one["labels"] for one in groups if service["spec"]["selector"].items() <= one["labels"].items())
        assert external_options(config, "", labels).advertised_host == f"{service['metadata']['name']}.default.svc"
        assert {one["port"] - config.external_port for one in service["spec"]["ports"]} == offsets


def test_services_publish_pods_that_are_not_ready(manifest: dict[str, list[dict[str, Any]]]) -> None:
    for service in manifest["Service"] + manifest["List"][0]["items"]:
        assert service["spec"]["publishNotReadyAddresses"]


def test_grace_period_exceeds_the_drain_timeout() -> None:
    job = manifests.bucket_job()["rayClusterSpec"]
    for group in (*manifests.groups().values(), job["headGroupSpec"], *job["workerGroupSpecs"]):
        timeout_s = manifests.environment(group).get("RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S", "30")
        assert group["template"]["spec"]["terminationGracePeriodSeconds"] > int(timeout_s)


def test_image_has_all_programs() -> None:
    for path in DEPLOY.glob("*.py"):
        assert f" deploy/{path.name} " in (DEPLOY / "Dockerfile").read_text()


def test_files_name_this_release() -> None:
    for path in (CLUSTER_YAML, DEPLOY / "Dockerfile", *DEPLOY.glob("*.yaml")):
        versions = re.findall(r"rayqueue[:-](\d+\.\d+\.\d+(?:\.dev\d+)?)", path.read_text())
        assert set(versions) == {rayqueue.__version__}, path


def test_ray_autoscaler_can_scale_the_kuberay_gpu_workers_to_zero(manifest: dict[str, list[dict[str, Any]]]) -> None:
    from ray.autoscaler._private.kuberay.autoscaling_config import _derive_autoscaling_config_from_ray_cr

    (cluster,) = manifest["RayCluster"]
    config = _derive_autoscaling_config_from_ray_cr(cluster | {"metadata": {"name": "rayqueue", "namespace": "test"}})

    workers = config["available_node_types"]["gpu-spot"]
    assert workers["min_workers"] == 0 < workers["max_workers"]
    assert workers["resources"]["GPU"] == 1
    assert workers["labels"] == SPOT


def test_cluster_yaml_has_three_persistent_brokers_and_autoscaling_spot_workers() -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    config = prepare_config(yaml.safe_load(CLUSTER_YAML.read_text()))
    validate_config(config)
    options = start_options(config["head_start_ray_commands"][-1])
    selector = options["node_selector"]
    node_types = config["available_node_types"]

    (brokers,) = (one for one in node_types.values() if selector.items() <= one.get("labels", {}).items())
    assert brokers["min_workers"] == brokers["max_workers"] == options["min_nodes"] == 3
    assert "InstanceMarketOptions" not in brokers["node_config"]
    assert [disk["Ebs"]["DeleteOnTermination"] for disk in brokers["node_config"]["BlockDeviceMappings"]] == [False]
    assert any(options["data_dir"] in command for command in config["worker_setup_commands"])

    workers = node_types["gpu-spot"]
    assert workers["labels"] == SPOT
    assert workers["min_workers"] == 0 < workers["max_workers"] <= config["max_workers"] - brokers["max_workers"]


def test_every_node_of_cluster_yaml_has_the_region_and_a_role_from_the_guide() -> None:
    config = yaml.safe_load(CLUSTER_YAML.read_text())
    guide = (DEPLOY.parent / "docs/deployment.md").read_text()
    (roles,) = re.findall(r"^for role in (.+); do$", guide, re.MULTILINE)
    head_role, worker_role = roles.split()

    for name, node_type in config["available_node_types"].items():
        role = head_role if name == config["head_node_type"] else worker_role
        assert node_type["node_config"]["IamInstanceProfile"] == {"Name": role}
    (command,) = config["initialization_commands"]
    assert f"'export AWS_DEFAULT_REGION={config['provider']['region']}'" in command


def test_machines_yaml_differs_from_cluster_yaml_only_where_it_must() -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    machines = yaml.safe_load(MACHINES_YAML.read_text())
    validate_config(prepare_config(machines))
    options = start_options(machines["head_start_ray_commands"][-1])
    assert len(machines["provider"]["worker_ips"]) == options["min_nodes"]

    expected = yaml.safe_load(CLUSTER_YAML.read_text())
    node_types = ("available_node_types", "head_node_type", "max_workers", "idle_timeout_minutes")
    region_and_boto3 = ("initialization_commands", "head_setup_commands")
    for key in (*node_types, *region_and_boto3):
        del expected[key]
    expected["provider"] = machines["provider"]
    expected["auth"]["ssh_private_key"] = machines["auth"]["ssh_private_key"]
    head_commands = expected["head_start_ray_commands"]
    head_commands[1] = head_commands[1].replace("; ", "; RAY_enable_autoscaler_v2=0 ")
    expected["worker_start_ray_commands"][1] += " --labels=rayqueue=broker"
    assert machines == expected
