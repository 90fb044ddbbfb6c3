"""Decides which writes a replica flushes before it acknowledges them, as the leader or as a follower.

A topic can opt out of flushing with its `flush.messages`. That risks only its own plain records, so these writes are
flushed whatever the setting is:

* The internal topics hold the transactions, the offsets and the acknowledgements of all topics.
* A dead-letter topic holds the only copy of the records that a share group has given up.
* Any topic can hold a part of a transaction. Its commit and its offsets must not outlast that part.
"""

# Decision: `flush.messages` is 1 by default, whereas Kafka flushes nothing. Only plain records can opt out. An unnamed
#   queue is flushed like any other, because its handles outlast a restart of the cluster.
# Reason: A shard mixes the state of many topics, and a transaction names its topics only as it writes to them. If only
#   a part of a transaction were flushed, its commit and its offsets could outlast its other records.
# Cost: Commits and transactions wait for an fsync, even in a cluster that has opted out. Offsets can outlast their
#   records, so a consumer checks the leader epoch of its position (KIP-320). That check applies to every topic, because
#   the setting may have changed since the records were written.

from __future__ import annotations

from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.common.config.topic import TopicConfig


def must_flush(topic: str, config: TopicConfig, is_transactional: bool) -> bool:
    """Returns whether a write must reach the disk before it is acknowledged.

    Args:
        topic: The name of the topic that receives the write.
        config: Its settings.
        is_transactional: Whether the write contains a batch or a marker of a transaction.
    """
    if config.flush_messages == 1:
        return True
    return is_transactional or topic in INTERNAL_TOPICS or config.errors_deadletterqueue_group_enable
