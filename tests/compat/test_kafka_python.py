"""Runs kafka-python's integration tests."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from rayqueue.common.security.sasl import MECHANISMS
from tests.compat import install
from tests.compat.harness import PASSWORD, PROGRAMS_DIR, Cluster, difference, listed_tests, run

pytestmark = pytest.mark.compat

# The suite selects its tests and its expectations by this version, which kafka-python infers from the API versions.
KAFKA_VERSION = "4.1"

# `admin::test_x` stands for `test/integration/test_admin_integration.py::test_x`.
ALLOWED = [
    "admin::test_create_describe_delete_acls",
    "admin::test_describe_configs_broker_resource_returns_configs",
    "admin::test_describe_configs_topic_resource_returns_configs",
    "admin::test_describe_configs_mixed_resources_returns_configs",
    "admin::test_describe_configs_invalid_broker_id_raises",
    "admin::test_describe_group_exists",
    "admin::test_delete_groups",
    "admin::test_delete_groups_with_errors",
    "admin::test_delete_records",
    "admin::test_delete_records_with_errors",
    "admin::test_create_delete_topics",
    "admin::test_create_partitions",
    "admin::test_elect_leaders",
    "admin::test_describe_log_dirs",
    "admin::test_alter_partition_reassignments",
    "admin::test_list_partition_reassignments",
    "admin::test_describe_topic_partitions",
    "admin::test_describe_topic_partitions_pagination",
    "admin::test_list_partition_offsets",
    "admin::test_list_config_resources",
    "consumer::test_consumer",
    "consumer::test_consumer_topics",
    "consumer::test_paused",
    "consumer::test_kafka_version_infer",
    "consumer::test_kafka_consumer",
    "consumer::test_kafka_consumer_unsupported_encoding",
    "consumer::test_kafka_consumer__blocking",
    "consumer::test_kafka_consumer__offset_commit_resume",
    "consumer::test_kafka_consumer_max_bytes_simple",
    "consumer::test_kafka_consumer_max_bytes_one_msg",
    "consumer::test_kafka_consumer_offsets_for_time",
    "consumer::test_kafka_consumer_offsets_search_many_partitions",
    "consumer::test_kafka_consumer_offsets_for_times_errors",
    "consumer::test_kafka_consumer_position_after_seek_to_end",
    "consumer::test_group",
    "consumer::test_heartbeat_thread",
    "producer::test_end_to_end[None]",
    "producer::test_end_to_end[gzip]",
    "producer::test_end_to_end[snappy]",
    "producer::test_end_to_end[lz4]",
    "producer::test_end_to_end[zstd]",
    "producer::test_kafka_producer_proper_record_metadata[None]",
    "producer::test_kafka_producer_proper_record_metadata[gzip]",
    "producer::test_kafka_producer_proper_record_metadata[snappy]",
    "producer::test_kafka_producer_proper_record_metadata[lz4]",
    "producer::test_kafka_producer_proper_record_metadata[zstd]",
    "producer::test_idempotent_producer",
    "producer::test_idempotent_producer_max_in_flight[1]",
    "producer::test_idempotent_producer_max_in_flight[2]",
    "producer::test_idempotent_producer_max_in_flight[5]",
    "producer::test_idempotent_producer_high_throughput",
    "producer::test_transactional_producer_messages",
    "producer::test_transactional_producer_offsets",
    *(f"sasl::test_{test}[{name}]" for test in ("admin", "produce_and_consume", "client") for name in MECHANISMS),
    "ssl::TestSSLConnection::test_ssl_handshake",
    "ssl::TestSSLConnection::test_legacy_kafka_client_ssl",
]
EXCLUDED = {
    "admin::test_alter_replica_log_dirs": difference("AlterReplicaLogDirs is not supported."),
    "admin::test_describe_metadata_quorum": difference("DescribeQuorum is not supported."),
    "consumer::test_kafka_consumer_offsets_for_time_old": difference("The protocol of Kafka 0.10 is not supported."),
}
# These tests assume one node. They put a replica on every node, or expect the records of all partitions in one poll.
SINGLE_NODE = ["admin::test_alter_partition_reassignments", "admin::test_delete_records"]
# The tests of transactions expect that this topic is created automatically with four partitions.
TRANSACTIONS_TOPIC = "transactional_test_topic"


def run_pytest(*arguments: str, cluster: object = None) -> str:
    environment = {
        **os.environ,
        "PYTHONPATH": str(PROGRAMS_DIR),
        "PYTEST_ADDOPTS": "",
        "KAFKA_VERSION": KAFKA_VERSION,
        "COMPAT_CLUSTER": json.dumps(cluster),
    }
    options = ["-p", "kafka_python_plugin", "--quiet", "-rs", "--log-level=INFO", "--tb=short", "--disable-warnings"]
    command = [install.python(), "-m", "pytest", *options, *arguments]
    return run(command, cwd=install.kafka_python(), env=environment).stdout


def test_every_test_is_listed() -> None:
    output = run_pytest("--collect-only", "test/integration")
    found = re.findall(r"^test/integration/test_(\w+)_integration\.py(::.+)$", output, re.MULTILINE)
    assert sorted(file + test for file, test in found) == sorted([*ALLOWED, *EXCLUDED])


@pytest.mark.parametrize("name", listed_tests(ALLOWED, EXCLUDED))
def test_suite(name: str, cluster: Cluster, extra_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    file, test = name.split("::", 1)
    protocol = {"sasl": "SASL_PLAINTEXT", "ssl": "SSL"}.get(file, "PLAINTEXT")
    if protocol != "PLAINTEXT" or name in SINGLE_NODE:
        cluster = extra_cluster(protocol, brokers=1)
    if "transactional" in name and TRANSACTIONS_TOPIC not in cluster.admin.list_topics():
        cluster.admin.create_topic(TRANSACTIONS_TOPIC, partitions=4)
    if cluster.ca_file:
        shutil.copy(cluster.ca_file, tmp_path / "ca-cert")
    description = {
        "address": cluster.bootstrap_servers.split(",")[0],
        "protocol": cluster.security_protocol,
        "user": cluster.create_user("all topic *", "all group *", "all cluster") if cluster.token else None,
        "password": PASSWORD,
        "ssl_dir": str(tmp_path),
    }
    output = run_pytest(f"test/integration/test_{file}_integration.py::{test}", cluster=description)
    assert re.search(r"^1 passed\b", output, re.MULTILINE), "The suite skipped the test."
