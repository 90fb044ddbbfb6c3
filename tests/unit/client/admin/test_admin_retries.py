"""The admin client asks again when an answer is lost, and must not fail on its own success."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from rayqueue.admin import AdminClient
from rayqueue.channels.data_channel import DataChannel
from rayqueue.errors import BrokerNotAvailable, InvalidPartitions, TopicAlreadyExists
from rayqueue.testing.inprocess import InProcessCluster


def test_a_change_whose_answer_was_lost_succeeds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    to_lose, call = {"create_topics", "create_partitions"}, DataChannel.call

    def losing(channel: DataChannel, action: str, *rest: Any, **named: Any) -> Any:
        answer = call(channel, action, *rest, **named)
        if action in to_lose:
            to_lose.remove(action)
            raise BrokerNotAvailable("the connection broke")
        return answer

    monkeypatch.setattr(DataChannel, "call", losing)
    with InProcessCluster(tmp_path, brokers=1) as cluster, AdminClient(cluster.bootstrap_servers) as admin:
        admin.create_topic("a")
        admin.create_partitions("a", 2)
        assert not to_lose
        with pytest.raises(TopicAlreadyExists):
            admin.create_topic("a")
        with pytest.raises(InvalidPartitions):
            admin.create_partitions("a", 2)
