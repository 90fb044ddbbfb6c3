"""A worker of a stage, which reads its input, calls the function and commits the results.

Its parts are these:

    service         the messages of the supervisor and of the other workers
    threads         the threads, which perform the actions of the state machine
    series          the calls that follow each other on the thread of the function, without the state machine
    state_machine   when to read, call, commit and give up a partition
    schedule        which records go into a call
    runs            the records that the worker holds, and the order of their results
    failure_search  which records are retried, and which ones are blamed for a failure
    health          the evidence on unknown errors. `outages` has that on services and rate limits.
    flow_control    how much the worker may write before it waits for the readers of its targets
    runner          one call, from the batch through `function` to the `results` or an error's `classification`
    output          the transaction for a checkpoint
"""
