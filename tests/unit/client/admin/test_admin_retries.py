"""The admin client asks again when an answer is lost, and must not fail on its own success."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from rayqueue.admin import AdminClient
from rayqueue.errors import BrokerNotAvailable, InvalidPartitions, TopicAlreadyExists
from rayqueue.net.blocking import BlockingClient
from rayqueue.testing.inprocess import InProcessCluster


def test_a_change_whose_answer_was_lost_succeeds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    to_lose, call = {"CreateTopics", "CreatePartitions"}, BlockingClient.call

    def losing(channel: BlockingClient, api: Any, *rest: Any, **named: Any) -> Any:
        answer = call(channel, api, *rest, **named)
        if api.name in to_lose:
            to_lose.remove(api.name)
            raise BrokerNotAvailable("the connection broke")
        return answer

    monkeypatch.setattr(BlockingClient, "call", losing)
    with InProcessCluster(tmp_path, brokers=1) as cluster, AdminClient(cluster.bootstrap_servers) as admin:
        admin.create_topic("a")
        admin.create_partitions("a", 2)
        assert not to_lose
        with pytest.raises(TopicAlreadyExists):
            admin.create_topic("a")
        with pytest.raises(InvalidPartitions):
            admin.create_partitions("a", 2)
