"""Partition replicas: appending, replicating and serving records.

A produce request arrives in `apis`, passes through `replica_manager` and `log_validator`, and waits in its
`partition` until `leader` appends it. `fetch_session` sends the batch to the other replicas, where `replica_fetcher`
receives it and `follower` appends it. On each replica, `log_syncer` brings the batch to the disk, usually through the
`journal`. When `isr` shows that all in-sync replicas have done so, `leader` advances the high watermark and completes
the request.

All of this runs on one event loop. The package gets its time and its threads from that loop, and its files from a
`FileSystem`, so the simulator can run it unchanged.

From the log to the socket
--------------------------

A `FetchSession` serves one connection of a consumer or a follower, while that reader has credit and the socket has
room.

1. **Limit.** The subscription's `limit` returns the offset below which batches may be sent.
2. **Read.** Batches at the tail are in memory. For older ones, `ReplicaManager.read` runs `Segment.read` on the read
   pool, which selects whole batches from the index. A session has one such read at a time.
3. **Hold or copy.** On Linux, `Segment.read` returns a large range of committed batches as `PipedBytes`. Those are
   pipes that hold the pages of the page cache without a copy. It copies the range into `bytes` for TLS, for compressed
   batches, and if the leader may have to remove columns or aborted records. It also copies if no pipe is free or the
   file fails, so only that path reports errors.
4. **Describe.** The subscription's `part` has the batches' index entries and the watermarks. One frame carries the
   parts of many subscriptions, and is the same for both kinds of data.
5. **Send.** `ServerConnection.write` passes a frame to the event loop's transport, or to a `PipeSender` if it has
   pipes. Neither waits for a disk. The bytes that the socket has not accepted count towards `queued.max.bytes`.

A consumer that maps the files receives a part with the log's path instead of large batches. It may then read up to that
part's `readable_end`. With `read_committed`, the leader sends the path only after all aborted transactions below that
offset.
"""
