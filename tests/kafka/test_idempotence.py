"""An idempotent Kafka producer whose batches fail in different ways while they are in flight together."""

from __future__ import annotations

import pytest

from rayqueue import errors
from rayqueue.server.kafka import produce
from rayqueue.server.replication.leader import Leader


@pytest.mark.slow
def test_brief_loss_of_replicas_does_not_duplicate_a_batch(env, monkeypatch):
    """The first batch is appended but not acknowledged, the second is rejected, and the third then leaves a gap."""
    topic, values = env.topic(), [b"first", b"second", b"third"]
    check_append, complete = Leader._check_append, produce._complete
    rejections, lost_acks = {1: errors.NotEnoughReplicas("")}, {0: errors.NotEnoughReplicasAfterAppend.code}

    def check_or_reject(leader, pending, offset):
        duplicate = check_append(leader, pending, offset)
        if pending.batch.is_pipelined and pending.batch.base_sequence in rejections:
            raise rejections.pop(pending.batch.base_sequence)
        return duplicate

    def complete_or_fail(request, future):
        response = request.body["topic_data"][0]["partition_responses"][0]
        if response["base_offset"] in lost_acks:
            response.update(error_code=lost_acks.pop(response["base_offset"]), base_offset=-1)
        complete(request, future)

    monkeypatch.setattr(Leader, "_check_append", check_or_reject)
    monkeypatch.setattr(produce, "_complete", complete_or_fail)
    reports = env.kafka_produce(topic, [{"value": value} for value in values], batch_num_messages=1)
    assert not rejections and not lost_acks
    assert [message.value for message in env.read(topic)] == values
    assert [report.error() for report in reports] == [None] * 3
