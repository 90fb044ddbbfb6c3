"""Validates cluster.yaml with Ray, and deploy/kuberay.yaml with a schema of the fields that it uses.

KubeRay's full CRD is too large to keep here. Look up a new field in the CRD before you add it to the schema.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import click
import jsonschema
import pytest
import yaml

from rayqueue.cli.main import cli
from rayqueue.config.broker import BrokerConfig
from rayqueue.server.controller.placement import COORDINATOR_PORT_OFFSET
from rayqueue.server.options import BrokerOptions, external_options

ROOT = Path(__file__).parents[1]
CLUSTER_YAML = ROOT / "cluster.yaml"
KUBERAY = ROOT / "deploy" / "kuberay.yaml"
SPOT = {"ray.io/market-type": "spot"}

TEXT, COUNT = {"type": "string"}, {"type": "integer", "minimum": 0}
TEXTS = {"type": "object", "additionalProperties": TEXT}


def fields(*optional: str, **known: Any) -> dict[str, Any]:
    """Return the schema of an object that has only these fields. All but the optional ones are required."""
    required = [name for name in known if name not in optional]
    return {"type": "object", "properties": known, "required": required, "additionalProperties": False}


def items(schema: dict[str, Any]) -> dict[str, Any]:
    return {"type": "array", "items": schema, "minItems": 1}


QUANTITIES = {"type": "object", "additionalProperties": {"type": "string", "pattern": r"^[0-9]+(m|Mi|Gi|Ti)?$"}}
RESOURCES = fields("limits", requests=QUANTITIES, limits=QUANTITIES)
CONTAINER = fields(
    "env",
    "ports",
    "volumeMounts",
    name=TEXT,
    image=TEXT,
    env=items(fields(name=TEXT, value=TEXT)),
    ports=items(fields(name=TEXT, containerPort=COUNT)),
    resources=RESOURCES,
    volumeMounts=items(fields(name=TEXT, mountPath=TEXT)),
)
SPREAD = fields(
    maxSkew=COUNT,
    topologyKey=TEXT,
    whenUnsatisfiable={"enum": ["DoNotSchedule", "ScheduleAnyway"]},
    labelSelector=fields(matchLabels=TEXTS),
)
TEMPLATE = fields(
    spec=fields(
        "nodeSelector",
        "topologySpreadConstraints",
        "securityContext",
        "volumes",
        nodeSelector=TEXTS,
        topologySpreadConstraints=items(SPREAD),
        securityContext=fields(fsGroup=COUNT),
        containers=items(CONTAINER),
        volumes=items(fields(name=TEXT, persistentVolumeClaim=fields(claimName=TEXT))),
    ),
)
WORKERS = fields(
    groupName=TEXT,
    replicas=COUNT,
    minReplicas=COUNT,
    maxReplicas=COUNT,
    labels=TEXTS,
    rayStartParams=TEXTS,
    template=TEMPLATE,
)
RAY_CLUSTER = fields(
    apiVersion={"const": "ray.io/v1"},
    kind={"const": "RayCluster"},
    metadata=fields(name=TEXT),
    spec=fields(
        rayVersion=TEXT,
        authOptions=fields(mode={"const": "token"}),
        enableInTreeAutoscaling={"const": True},
        autoscalerOptions=fields(version={"enum": ["v1", "v2"]}, idleTimeoutSeconds=COUNT),
        headGroupSpec=fields(rayStartParams=TEXTS, template=TEMPLATE),
        workerGroupSpecs=items(WORKERS),
    ),
)
CLAIM = fields(
    apiVersion={"const": "v1"},
    kind={"const": "PersistentVolumeClaim"},
    metadata=fields(name=TEXT),
    spec=fields(accessModes=items({"const": "ReadWriteOnce"}), resources=RESOURCES),
)
SERVICE = fields(
    apiVersion={"const": "v1"},
    kind={"const": "Service"},
    metadata=fields(name=TEXT),
    spec=fields(selector=TEXTS, ports=items(fields(name=TEXT, port=COUNT))),
)
SERVICES = fields(apiVersion={"const": "v1"}, kind={"const": "List"}, items=items(SERVICE))
SCHEMAS = {"RayCluster": RAY_CLUSTER, "PersistentVolumeClaim": CLAIM, "List": SERVICES}


@pytest.fixture(scope="module")
def manifest() -> dict[str, list[dict[str, Any]]]:
    """The documents of the KubeRay manifest, by kind."""
    found: dict[str, list[dict[str, Any]]] = {}
    for document in yaml.safe_load_all(KUBERAY.read_text()):
        found.setdefault(document["kind"], []).append(document)
    return found


@pytest.mark.slow
def test_documents_match_the_schema(manifest: dict[str, list[dict[str, Any]]]) -> None:
    for kind, documents in manifest.items():
        for document in documents:
            jsonschema.validate(document, SCHEMAS[kind])
    assert len(manifest["RayCluster"]) == 1


def start_options(path: Path) -> tuple[dict[str, str], Path]:
    """Returns the node selector and the data directory of the `rayqueue start` command in a file's instructions."""
    (arguments,) = re.findall(r"rayqueue start (--[^'\n]+)", path.read_text())
    words = arguments.split()
    cli.get_command(click.Context(cli), "start").make_context("start", list(words))  # Rejects invalid options.
    options = dict(zip(words[::2], words[1::2], strict=True))
    key, value = options["--node-selector"].split("=")
    return {key: value}, Path(options["--data-dir"])


def test_kuberay_selector_matches_three_pods_with_their_own_volumes(manifest: dict[str, list[dict[str, Any]]]) -> None:
    selector, data_dir = start_options(KUBERAY)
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
    assert len(claimed) == 3
    assert sorted(claimed) == sorted(claim["metadata"]["name"] for claim in manifest["PersistentVolumeClaim"])


def test_each_broker_pod_advertises_a_service_with_all_ports(manifest: dict[str, list[dict[str, Any]]]) -> None:
    (command,) = re.findall(r"rayqueue start --.*", KUBERAY.read_text())
    config = BrokerConfig.parse(dict(re.findall(r" -c (\S+)=(\S+)", command)))
    common = dict.fromkeys(("name", "data_dir", "listen_host", "advertised_host", "member_token"), "")
    offsets = {COORDINATOR_PORT_OFFSET + number for number in range(4)}
    for broker in (BrokerOptions(**common, config=config, coordinators=(), broker_id=number) for number in range(3)):
        offsets |= {broker.port_offset, broker.groups_port_offset}
        offsets |= set(map(broker.replica_port_offset, range(config.num_replica_actors)))
    groups = manifest["RayCluster"][0]["spec"]["workerGroupSpecs"]
    services = manifest["List"][0]["items"]
    assert len(services) == 3
    for service in services:
        (labels,) = (one["labels"] for one in groups if service["spec"]["selector"].items() <= one["labels"].items())
        assert external_options(config, "", labels).advertised_host == f"{service['metadata']['name']}.default.svc"
        assert {one["port"] - config.external_port for one in service["spec"]["ports"]} == offsets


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
    selector, data_dir = start_options(CLUSTER_YAML)
    node_types = config["available_node_types"]

    (brokers,) = (one for one in node_types.values() if selector.items() <= one.get("labels", {}).items())
    assert brokers["min_workers"] == brokers["max_workers"] == 3
    assert "InstanceMarketOptions" not in brokers["node_config"]
    assert [disk["Ebs"]["DeleteOnTermination"] for disk in brokers["node_config"]["BlockDeviceMappings"]] == [False]
    assert any(str(data_dir) in command for command in config["worker_setup_commands"])

    workers = node_types["gpu-spot"]
    assert workers["labels"] == SPOT
    assert workers["min_workers"] == 0 < workers["max_workers"] <= config["max_workers"] - brokers["max_workers"]
