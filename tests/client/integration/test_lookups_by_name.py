"""A call about one name downloads nothing about other topics, and its lookups do not count as rejected requests."""

from __future__ import annotations

from contextlib import closing

import pytest

from rayqueue import TopicPartition, errors
from rayqueue.client.network.client import NodeConnection
from rayqueue.common.protocol.controller import MetadataResponse
from rayqueue.common.protocol.replica import DescribeLogsResponse
from rayqueue.server.network.rejections import RejectionCounter
from rayqueue.testing import InProcessCluster
from tests.support.cli_support import Cli
from tests.support.env import Env


@pytest.fixture
def env(tmp_path):
    with InProcessCluster(tmp_path) as cluster, closing(Env(cluster)) as env:
        yield env


def test_calls_about_one_name_ask_only_for_that_name(env, monkeypatch):
    admin, cli = env.admin, Cli(env.servers)
    other_id = []
    received, missing = set(), []
    send = NodeConnection.send

    def record(connection, api, request, on_response=None, *arguments):
        def receive(response, buffers):
            if isinstance(response, MetadataResponse):
                received.update(topic.topic_id for topic in response.topics)
                other_id.extend(topic.topic_id for topic in response.topics if topic.name == "other")
            elif isinstance(response, DescribeLogsResponse):
                received.update(log.topic_id for log in response.logs)
            on_response(response, buffers)

        send(connection, api, request, on_response and receive, *arguments)

    monkeypatch.setattr(NodeConnection, "send", record)
    monkeypatch.setattr(RejectionCounter, "add_missing_topics", lambda _, __, topics: missing.extend(topics))
    admin.create_topic("other")
    admin.describe_topic("other")
    received.clear()

    admin.create_queue("jobs")
    with pytest.raises(errors.TopicAlreadyExists):
        admin.create_queue("jobs")
    assert admin.describe_queue("jobs").dead_letters == 0
    assert admin.list_dead_letters("jobs") == []
    cli("queue", "create", "more", "--exist-ok")
    cli("topic", "create", "events", "--exist-ok")
    admin.describe_topic("events")
    admin.reset_group_offsets("readers", {TopicPartition("events", 0): 0})
    assert [offset.topic for offset in admin.describe_group("readers").offsets] == ["events"]
    assert [reset.topic for reset in admin.reset_group_offsets("readers", "earliest")] == ["events"]
    with pytest.raises(errors.GroupNotFound):
        admin.describe_group("nobody")
    with pytest.raises(errors.TransactionalIdNotFound):
        admin.describe_transaction("none")
    admin.delete_queue("jobs")
    admin.delete_topic("events")
    assert received and other_id[0] not in received
    assert missing == []
