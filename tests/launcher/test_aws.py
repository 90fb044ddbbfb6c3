"""Follows "Deploy on AWS" in docs/deployment.md with cluster.yaml, on a simulated AWS."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from rayqueue.testing import wait_until
from tests.launcher.aws import SimulatedAws
from tests.launcher.machines import TIMEOUT_S, Machine, Network
from tests.launcher.operations import Operator, Rows, call, guide_block, report
from tests.support.manifests import CLUSTER_YAML

pytestmark = pytest.mark.launcher

REGION = yaml.safe_load(CLUSTER_YAML.read_text())["provider"]["region"]
BUCKET = "example-bucket"


@pytest.fixture
def aws(network: Network, tmp_path: Path) -> Iterator[SimulatedAws]:
    with contextlib.closing(SimulatedAws(network, REGION, tmp_path / "aws.log")) as aws:
        yield aws
    assert aws.denied_requests() == []


@pytest.fixture
def operator(network: Network, aws: SimulatedAws) -> Operator:
    """An operator who has created the bucket and the roles, and has entered an image ID."""
    operator = Operator(network, CLUSTER_YAML, aws.operator_credentials | {"AWS_DEFAULT_REGION": REGION})
    operator.run(guide_block("aws iam create-role").replace("YOUR_BUCKET", BUCKET))
    image_id = operator.run("aws ec2 describe-images --query 'Images[0].ImageId' --output text").strip()
    for node_type in operator.config["available_node_types"].values():
        node_type["node_config"]["ImageId"] = image_id
    return operator


def test_cluster_yaml_keeps_every_row_and_has_a_backup(aws: SimulatedAws, operator: Operator) -> None:
    operator.up()
    operator.wait_for_boot()
    (head,), brokers = aws.running("head"), aws.running("broker")
    rows = Rows(head)
    rows.check_and_write(brokers)

    report("The brokers and a GPU worker use the bucket.")
    operator.run(guide_block("config set backup.uri").replace("YOUR_BUCKET", BUCKET))
    operator.run_on_head(f"rayqueue backup create && rayqueue backup verify s3://{BUCKET}/backup")
    assert call(head, "list_in_gpu_task", BUCKET) == [f"{BUCKET}/backup"]
    operator.run_on_head(f"rayqueue config set remote.storage.uri=s3://{BUCKET}/tiered")
    rows.check_and_write(brokers)

    operator.down()
    assert aws.running("head") == aws.running("broker") == aws.running("gpu-spot") == []
    operator.up()
    operator.wait_for_boot()
    rows.check_and_write(brokers)

    report("A changed node_config has no effect while the instances are running.")
    node_config = operator.config["available_node_types"]["broker"]["node_config"]
    instance_type = node_config["InstanceType"]
    node_config["InstanceType"] = "m6i.2xlarge"
    operator.up()
    operator.wait_for_boot()
    rows.check_and_write(brokers)

    report("After they have stopped, the change gives the brokers empty disks.")
    operator.down()
    operator.up()
    wait_until(lambda: "node_config" in boot_log(head), TIMEOUT_S, "the boot to name the cause")
    status = operator.run_on_head("rayqueue status 2>&1 || true")
    assert "Waiting for nodes" in " ".join(status.split()) and "node_config" in status
    assert len(set(aws.running("broker")) - set(brokers)) == 3

    report("The reverted file brings the old disks back.")
    node_config["InstanceType"] = instance_type
    operator.down()
    operator.up()
    operator.wait_for_boot()
    rows.check_and_write(brokers)

    report("A broker's instance is terminated.")
    operator.run_on_head("rayqueue config set broker.replacement.timeout.ms=20000")
    operator.run(f"aws ec2 terminate-instances --instance-ids {brokers[0].name}")
    rows.check_and_write()
    wait_until(lambda: len(aws.running("broker")) == 3, TIMEOUT_S, "the autoscaler to launch another instance")
    rows.check_and_write(aws.running("broker"))
    operator.run_on_head(f"rayqueue backup create && rayqueue backup verify s3://{BUCKET}/backup")


def boot_log(head: Machine) -> str:
    return head.run("cat /tmp/ray/session_latest/logs/job-driver-rayqueue-boot.log || true")
