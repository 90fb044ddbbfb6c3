"""The producer: partitioning, batching, sequence numbers and retries.

A record takes these steps through this package:

1. `BaseProducer.produce` in `producer.py` appends the record to the `RecordBuffer` of its topic's open `TopicBatch`,
   without a lock. For a typed topic, the codec's `RowWriter` validates and copies the row first. If there is no open
   batch, or if the codec declines an argument, `ProducerCore.prepare_record` converts or rejects the record.
2. `ProducerCore.append` adds a new topic batch to the topic's `pending` batches, within `buffer.memory`, and calls
   `Sender.on_append`. If the buffer is full or another caller waits, the call waits until
   `RecordAccumulator.grant_memory` reaches it.
3. `SendPolicy` in `policy.py` decides when the batch is due. Its docstring has the table of all rules, and each row is
   a method. A record of an idle producer is due at once. If the producer is idempotent and connected, the caller's
   thread sends up to 64 KiB itself. The sender checks a waiting batch again after each response, and at the policy's
   deadline.
4. `RecordAccumulator.enqueue` seals the batch, and puts a `BatchSlice` into the `PartitionQueue` of each partition that
   it has records for. `TopicBatch.partition` computes the slices. For a large table, the caller has already done that.
   The codec's `TableCopier` copies the rows of each partition. From here on, only the slices have the records.
5. Once the leader's connection accepts a request, `PartitionQueue.build_batch` encodes the waiting slices as one
   `ProducerBatch`. `SequenceState` numbers it, and `Sender._send` writes the request. If a schema change has given a
   name another meaning in the meantime, `PartitionQueue.convert_batch` first converts the batch again.
6. `Sender._on_response` retries the batch, splits it to find a rejected record, or passes its outcome to
   `RecordAccumulator.complete`. That frees the memory, and wakes the futures and the callbacks.

A table replaces step 1 with three steps on the caller's thread. Only the last one takes the lock.

1. **Convert.** `TableConverter` makes a `_Plan` once for each Arrow schema. If a table has exactly the topic's columns,
   the extension checks it and copies it into one Arrow message in a single call. Otherwise the converter checks the
   buffers, casts only the columns that the plan lists, and then makes that copy. A DataFrame or a dict of arrays first
   becomes a table. The rows of a list go through the `RowWriter`, as in `produce`. If that declines a row, the
   converter takes the whole list as columns.
2. **Route.** `ProducerCore._route` gives the resulting `TablePart` its destination, which is one partition unless its
   rows have keys.
3. **Append.** `RecordAccumulator.add_table` adds the message to the topic's open batch, so the keys are hashed and the
   rows are divided once for many calls. A table that would fill more than half of that batch gets its own, which the
   caller partitions.

Each call keeps its own outcome. Its future waits only for the slices that have its rows, and a rejected batch is
divided between calls.
"""
