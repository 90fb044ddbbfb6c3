"""Decides which writes a replica flushes before it acknowledges them, as the leader or as a follower.

A topic with `flush.messages=1` keeps its acknowledged records through a power failure of all replicas. The state that
belongs to those records is stored in other topics, and must be as durable:

* The internal topics hold the transactions, the offsets and the acknowledgements.
* A dead-letter topic holds the records that a share group has given up.
* Any topic can hold a part of a transaction. Its commit and its offsets must not outlast that part.

One shard holds the state of many topics, and a transaction names its topics only as it writes to them. A replica
therefore cannot tell which topic the state belongs to. It flushes all state while any topic has the setting.
"""

from __future__ import annotations

from rayqueue.config.names import INTERNAL_TOPICS
from rayqueue.config.topic import TopicConfig


def must_flush(topic: str, config: TopicConfig, is_transactional: bool, has_flushed_topics: bool) -> bool:
    """Returns whether a write must reach the disk before it is acknowledged.

    Args:
        topic: The name of the topic that receives the write.
        config: Its settings.
        is_transactional: Whether the write contains a batch or a marker of a transaction.
        has_flushed_topics: The cluster's `ClusterState.has_flushed_topics`.
    """
    if config.flush_messages == 1:
        return True
    if not has_flushed_topics:
        return False
    return is_transactional or topic in INTERNAL_TOPICS or config.errors_deadletterqueue_group_enable
