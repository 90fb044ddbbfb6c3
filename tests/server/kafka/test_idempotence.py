"""An idempotent Kafka producer whose batches fail in different ways while they are in flight together."""

from __future__ import annotations

import pytest

from rayqueue import errors
from rayqueue.server.replication.leader import Leader
from rayqueue.server.replication.pending_appends import DelayedProduce


@pytest.mark.slow
def test_brief_loss_of_replicas_does_not_duplicate_a_batch(env, monkeypatch):
    """The first batch is appended but not acknowledged, the second is rejected, and the third then leaves a gap."""
    topic, values = env.topic(), [b"first", b"second", b"third"]
    check_append, complete = Leader._check_append, DelayedProduce.complete
    rejections, lost_acks = {1: errors.NotEnoughReplicas("")}, {0: errors.NotEnoughReplicasAfterAppend("")}
    requests = []

    def check_or_reject(leader, pending, offset):
        duplicate = check_append(leader, pending, offset)
        if pending.batch.is_pipelined:
            requests.append(pending.request)
        if pending.batch.is_pipelined and pending.batch.base_sequence in rejections:
            raise rejections.pop(pending.batch.base_sequence)
        return duplicate

    def complete_or_fail(request):
        if request in requests and request.results[0].base_offset in lost_acks:
            request.fail(0, lost_acks.pop(request.results[0].base_offset), appended=True)
        else:
            complete(request)

    monkeypatch.setattr(Leader, "_check_append", check_or_reject)
    monkeypatch.setattr(DelayedProduce, "complete", complete_or_fail)
    reports = env.kafka_produce(topic, [{"value": value} for value in values], batch_num_messages=1)
    assert not rejections and not lost_acks
    assert [message.value for message in env.read(topic)] == values
    assert [report.error() for report in reports] == [None] * 3
