"""The consumer: positions, fetches, group membership and commits.

The `Fetcher` connects the three parts of the read path. `FetchSessions` has the connections, their subscriptions and
their credit. A `FetchBuffer` has the stored batches and the position of one partition. `FetchCollector` chooses the
next partition, and decodes its batches.

A *session* is one connection to a replica actor. In it, a *subscription* streams one partition from an offset on. It is
unrelated to the application's `subscribe`. Each response has *parts*, which carry the watermarks of one subscription
and its next batches. Each batch comes with its *index entry*, which has its offsets, its size and its checksum. The
server sends batches only while both the session and the subscription have *credit*, which counts bytes.

A record takes these steps from the socket to a dict:

1. **Receive.** In `client/network/`, `SocketTransport.read` passes bytes to `NodeConnection.bytes_received`, which
   assembles the frames. `FetchSessions._on_response` finds the subscription of each part, and subtracts the part's size
   from both credits.
2. **Buffer.** `Fetcher._on_part` wraps the batches in a `CompletedFetch`, and adds it to the partition's `FetchBuffer`.
   It also puts the partition into the collector's `ready` queue. Nothing is decoded yet.
3. **Choose.** `FetchCollector.take_message` calls `_next_rows`, which passes the first partition of that queue to
   `_decode`. With `fetch.min.bytes`, the `MinBytesGate` first holds the partitions back until they have enough.
   `_decode` checks for a pause, the end and a missing schema. It then gets the fetch with the next record from
   `Fetcher.next_fetch` and `FetchBuffer.load`. For a mapped partition, `load` reads the files, and steps 1 and 2 only
   announce how far it may read.
4. **Decode.** `CompletedFetch.decode` checks one *run* of about 256 KiB, and returns it as `DecodedBatches`. For small
   batches, the extension's `RunReader` builds the dicts directly from the stored bytes. It declines a batch that is
   large, compressed, compacted, damaged or of another schema version. `RunDecoder` in `common/format/log/runs.py` then
   decodes that batch with Arrow, or raises `CorruptRecord`.
5. **Return.** `DecodedBatches.messages` creates up to `max.poll.records` messages, and `SubscriptionState.prepare` lets
   the position follow those that the application has taken. `Consumer._iterate` yields them without a further poll.
6. **Convert.** `LazyMessage.value` looks up its row in `DecodedBatches.values`. For a run from Arrow, the first access
   lets `DictConverter` convert 512 rows. A row with lists or dicts is converted alone instead, and is freed with its
   message.
7. **Advance.** In the next poll, `FetchCollector._take_back` and `_advance` move the buffer past the returned messages.
   `FetchSessions.update_credit` grants the server the room that has become free. When the run has ended, the partition
   goes to the end of the queue.

A blocking consumer runs these steps on the caller's thread, inside `Consumer._read`. While the application does not
poll, the I/O thread runs steps 1 and 2 once a second. An asyncio consumer runs those two steps whenever its loop finds
the socket readable.

A table always gets its run from `RunDecoder`, and `TableBuilder` replaces steps 5 and 6. For an exact batch, the
decoded rows wait in their buffers until there are enough. The docstring of `FetchBuffer` shows how the position stays
in front of them. That of `fetch_sessions.py` explains how the credit bounds the memory and keeps the partitions fair.

Small batches are slices of one table, because each call of Arrow has a fixed cost for each column. The collector builds
that table from a run, `batch_slices.py` converts and divides it, and the batches are then prepared results, as messages
are. Their number doubles while the application takes all of them. `train_iterator` uses the same module, after it has
sorted the rows that its shards have in memory by their step.

`ConsumerCore` manages the subscription, the rebalances and the positions. `CommitManager` decides which offsets to
commit, and its `CommitSender` sends them to the group coordinator in order.
"""
