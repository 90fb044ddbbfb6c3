"""All workloads, in the order in which they run.

Workloads that use the same number of brokers are adjacent, because they share their clusters and the JVM warm-up.
"""

from benchmarks.workloads import (
    asyncio_client,
    batches,
    calls,
    connections,
    decoding,
    failover,
    idle,
    kafka_java,
    kafka_services,
    latency,
    overload,
    queues,
    ray_data,
    records,
    security,
    share_groups,
    tiering,
    transactions,
)
from benchmarks.workloads.base import Workload

WORKLOADS: list[Workload] = [
    calls.WORKLOAD,
    # One broker
    idle.WORKLOAD,
    kafka_services.EVENTS,
    kafka_services.TYPED,
    kafka_services.TINY_BATCHES,
    kafka_java.WORKLOAD,
    kafka_services.GROUPS_AT_TAIL,
    kafka_services.IDLE_CONSUMER,
    records.PRODUCE,
    records.CONSUME,
    batches.PRODUCE_RF1,
    batches.PRODUCE_FSYNC,
    batches.CONSUME,
    batches.CPU,
    latency.RF1_1K,
    latency.RF1_10K,
    latency.FSYNC,
    ray_data.WORKLOAD,
    decoding.AVRO,
    decoding.PROTOBUF,
    queues.THROUGHPUT,
    queues.WAIT,
    share_groups.WORKLOAD,
    transactions.THROUGHPUT,
    transactions.LATENCY,
    transactions.STAGE,
    asyncio_client.WORKLOAD,
    connections.WORKLOAD,
    overload.WORKLOAD,
    security.ACLS,
    security.QUOTAS,
    tiering.READ,
    tiering.PRODUCE,
    # Three brokers
    batches.PRODUCE_RF3,
    latency.RF3,
    latency.RF3_12_PARTITIONS,
    failover.WORKLOAD,
    failover.WITH_MANY_PARTITIONS,
]
