"""What a reassignment does to the throttle, which is one for the whole cluster."""

from types import SimpleNamespace

import pytest

from rayqueue.client.admin.partitions import reassign_request


@pytest.mark.parametrize(("replicas", "throttle", "sent"), [(None, None, -1), (None, 5, 5), ([1], None, 0)])
def test_cancelling_leaves_the_throttle_unless_one_is_given(replicas, throttle, sent):
    topic = SimpleNamespace(topic_id=b"id", partitions=[SimpleNamespace(partition=0)])
    assert reassign_request({("t", 0): replicas}, throttle, lambda _: topic).throttle == sent
