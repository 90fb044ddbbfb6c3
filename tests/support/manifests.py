"""Reads the Kubernetes manifests in deploy/."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import yaml

DEPLOY = Path(__file__).parents[2] / "deploy"
CLUSTER_YAML = DEPLOY.parent / "cluster.yaml"
MACHINES_YAML = DEPLOY / "machines.yaml"
TOKEN = "token-from-the-secret"
SECRETS = {"rayqueue-token": {"RAYQUEUE_TOKEN": TOKEN}}


def load(name: str) -> dict[str, list[dict[str, Any]]]:
    """Returns the documents of a manifest, by kind."""
    found: dict[str, list[dict[str, Any]]] = {}
    for document in yaml.safe_load_all((DEPLOY / name).read_text()):
        found.setdefault(document["kind"], []).append(document)
    return found


def groups() -> dict[str, dict[str, Any]]:
    """Returns the RayCluster's groups of pods, by name. The head's group has the name `head`."""
    (cluster,) = load("kuberay.yaml")["RayCluster"]
    found = {"head": cluster["spec"]["headGroupSpec"]}
    for group in cluster["spec"]["workerGroupSpecs"]:
        found[group["groupName"]] = group
    return found


def bucket_job() -> dict[str, Any]:
    """Returns the specification of the RayJob that has only a bucket."""
    (job,) = load("rayjob-bucket.yaml")["RayJob"]
    return job["spec"]


def container(group: dict[str, Any]) -> dict[str, Any]:
    (found,) = group["template"]["spec"]["containers"]
    return found


def environment(group: dict[str, Any]) -> dict[str, str]:
    """Returns the environment variables that the manifests give to the pods of a group."""
    config_maps = {one["metadata"]["name"]: one["data"] for one in load("kuberay.yaml")["ConfigMap"]}
    variables: dict[str, str] = {}
    for source in container(group).get("envFrom", []):
        if "secretRef" in source:
            variables |= SECRETS[source["secretRef"]["name"]]
        else:
            variables |= config_maps[source["configMapRef"]["name"]]
    for variable in container(group).get("env", []):
        variables[variable["name"]] = variable["value"]
    return variables
