"""The metadata quorum: Raft's rules as a deterministic machine, and the messages its nodes exchange.

Begin with `machine`: its table says what leads from one role to another. The roles are `follower`, `candidate` and
`leader`; how a node votes (`voting`) is the same in each. An *epoch* is Raft's term.

`events` says what the shell owes: it performs effects in order, and tells `Persisted(n)` once all disk effects up to
number n are durable. Only then does the machine send what promises them: a vote, or that entries are here. The shell is
`actors/coordination/loop.py`, by way of `coordination.node`.
`tests/scenarios/quorum` shows message by message what happens.
"""
