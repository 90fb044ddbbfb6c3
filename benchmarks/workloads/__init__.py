"""All workloads, in the order in which they run.

Workloads that use the same number of brokers are adjacent, because they share their clusters and the JVM warm-up.
"""

from benchmarks.workloads import (
    asyncio_client,
    batches,
    calls,
    connections,
    failover,
    idle,
    latency,
    overload,
    ray_data,
    ray_queue,
    records,
)
from benchmarks.workloads.base import Workload

WORKLOADS: list[Workload] = [
    calls.WORKLOAD,
    # One broker
    idle.WORKLOAD,
    records.PRODUCE,
    records.CONSUME,
    records.KAFKA_PRODUCE,
    records.KAFKA_CONSUME,
    batches.PRODUCE_RF1,
    batches.PRODUCE_FSYNC,
    batches.CONSUME,
    batches.CPU,
    latency.RF1_1K,
    latency.RF1_10K,
    latency.FSYNC,
    ray_data.WORKLOAD,
    ray_queue.WORKLOAD,
    asyncio_client.WORKLOAD,
    connections.WORKLOAD,
    overload.WORKLOAD,
    # Three brokers
    batches.PRODUCE_RF3,
    latency.RF3,
    latency.RF3_12_PARTITIONS,
    failover.WORKLOAD,
]

METRICS = [metric for workload in WORKLOADS for metric in workload.metrics]
