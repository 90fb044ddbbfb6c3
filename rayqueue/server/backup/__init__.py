"""The continuous backup of a cluster. `cut` explains why it is consistent.

`manager` runs in the active coordinator. It takes a `cut`, lets `pieces` decide what the store lacks, and commits the
backup through `ownership`. `participant` is the part of a replica actor. `restore` turns a backup into metadata and
logs.

The restore of a backup without the clean mark is a *rollback*. It reuses offsets, partition numbers and schema
versions. Three rules keep the lost ones out of the new cluster.

* **Each shard handles a restore before its first request.** It aborts the ongoing transactions, and writes the markers
  of the decided ones as after any load. After a rollback, it also removes all members of its groups. It then stores the
  epoch of the restore, so a crash or another restore cannot skip the step. The locks of share groups stay, because the
  cut has their records.
* **A rollback fences all producer ids below `rollback_producer_id`** at the transaction coordinators. A higher epoch
  would not be enough, because the producer may have reached it in a lost transaction, or its transactional id may be
  lost.
* **A native consumer or producer ends with `ClusterRolledBack`** when `rollback_epoch` rises in a response that locates
  a leader or a coordinator. It therefore never reaches those servers, and none of its caches needs a rule. Queue
  handles, the Serve adapter and stages replace their clients. Kafka's clients rely on the leader epochs instead
  (KIP-320).
"""
