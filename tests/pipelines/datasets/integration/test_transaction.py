"""The limits of an atomic write."""

from __future__ import annotations

import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.datasets.transaction import TransactionPlan, WriteTransaction
from rayqueue.pipelines.datasets.writer import RowWriter, WriteTarget


@pytest.mark.slow
def test_too_many_writers_in_a_partition_fail(start_cluster) -> None:
    env = start_cluster(brokers=1, config={"max.producers.per.partition": 100})
    settings = {"request.timeout.ms": 3000, "delivery.timeout.ms": 4000}
    with connect({"bootstrap_servers": env.servers}) as (client, connection):
        target = WriteTarget.of(client.topic(env.topic()), connection, producer=settings)
    with WriteTransaction(target, TransactionPlan.for_thread("topic"), 1) as transaction, RowWriter(target) as writer:
        invitation = transaction.begin()
        with pytest.raises(errors.TooManyProducers):
            for _ in range(100):
                writer.write(writer.join(invitation), lambda: [pa.table({"value": [b"a"]})])
