"""What processes say to each other, as msgspec structs: MessagePack arrays, so a field may be added at the end.

| module | who speaks to whom |
|---|---|
| `hello` | anybody to any server: opening a connection, `identify` |
| `produce` `fetch` | producers and consumers to replica actors: exchanges |
| `logs` | clients to replica actors: actions on the logs of partitions |
| `metadata` | clients to brokers |
| `follow` | followers to leaders |
| `watch` | every process to the coordinators: the metadata log, and who lives |
| `topics` `partitions` `processes` | commands to the coordinator; handlers: `coordination.commands`, same names |
| `groups` | members and clients to group coordinators |

An *action* is one request and one reply. An *exchange* is a stream each way, opened by a `Hello` and answered by a
`Welcome`; rows of Arrow travel beside its messages.

Ids: `topic_id` is the 16 bytes of the topic's UUID. Timestamps are ms since the epoch. Offsets count records.
"""
