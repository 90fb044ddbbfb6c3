"""Sources, which are stages that bring files and Kafka topics into a topic.

`files_api` and `kafka_api` are the entry points, and `files` and `kafka` implement the two sources. Both use the other
modules. Each part that does I/O leaves its decisions about the ledger to a state machine:

| I/O, threads and clocks | Decisions |
|---|---|
| `ledger_input.py` | `ledger_state.py` |
| `files/source.py` | `files/state.py` and `files/read.py` |
| `kafka/source.py` | `kafka/state.py` |
"""
