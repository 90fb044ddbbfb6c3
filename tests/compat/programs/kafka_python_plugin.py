"""A pytest plugin that connects kafka-python's integration tests to a running cluster.

The tests normally start a Kafka broker for each security protocol. With this plugin, they get the cluster that the
environment variable `COMPAT_CLUSTER` describes.
"""

import json
import os
import sys
import types
from unittest import mock

import kafka

# The source distribution lacks `test/__init__.py`, and `test/service.py`, which manages the broker's process.
sys.modules["test"] = types.ModuleType("test")
sys.modules["test"].__path__ = [os.path.abspath("test")]
sys.modules["test.service"] = mock.Mock()

from test.integration.fixtures import KafkaFixture, client_params  # noqa: E402


class RunningCluster(KafkaFixture):
    kafka_root = "."  # The base class requires that this directory exists.

    def start(self):
        """Does nothing, because the cluster is already running."""

    def get_topic_names(self):
        with kafka.KafkaAdminClient(**client_params(self)) as admin:
            return admin.list_topics()


def connect(broker_id, partitions=4, sasl_mechanism="PLAIN", **_):
    """Replaces the function that starts a broker. The cluster determines the security settings."""
    cluster = json.loads(os.environ["COMPAT_CLUSTER"])
    host, port = cluster["address"].split(":")
    mechanism = sasl_mechanism if cluster["user"] else None
    options = {"transport": cluster["protocol"], "sasl_mechanism": mechanism, "partitions": partitions}
    broker = RunningCluster(host, int(port), broker_id, external=True, **options)
    broker.broker_user, broker.broker_password = cluster["user"], cluster["password"]
    broker.ssl_dir = cluster["ssl_dir"]
    return broker


KafkaFixture.instance = connect
