"""`map_topic`, a continuous stage that applies a function to the records of a topic exactly once.

One supervisor actor owns a pool of worker actors. Each worker is a member of the stage's consumer group, and has a
transactional producer. It commits its output and its offsets together (KIP-447). The guarantee rests on those
transactions alone. The group coordinator stores which deployment is the current one, and what its supervisor reports.

The parts of a worker are these:

    worker          the threads, which perform the actions of the state machine
    state_machine   when to read, call, commit and give up a partition
    schedule        which records go into a call, and which ones are blamed for a failure
    input           the interface to the records, which `topic_input` implements for a topic
    runner          one call, from the batch through `function` to the `results`
    output          the transaction for a `checkpoint`
"""
