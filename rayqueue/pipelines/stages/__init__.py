"""`map_topic`, a continuous stage that applies a function to the records of a topic exactly once.

One supervisor actor owns a pool of worker actors. Each worker is a member of the stage's consumer group, and has a
transactional producer. It commits its output and its offsets together (KIP-447). The guarantee rests on those
transactions alone. The group coordinator stores which deployment is the current one, and what its supervisor reports.

Each part imports only those below it:

    api, deployment   the user's process: the arguments, the handle, and the creation of a supervisor
    actors            the two classes that Ray runs
    control/          the supervisor: the rollout of a deployment, scaling, and the replacement of workers
    worker/           a worker: its state machine, the calls of the function, and the transactions
    inputs/           the origins of a worker's records. `rayqueue.pipelines.sources` has those of the sources.
    code/             the user's modules that travel with a deployment, and the digest of its code

The remaining modules have the values and the helpers that several parts share.

Exactly-once processing depends only on the workers' transactions and on the group. The entry decides which deployment
runs, but two deployments that overlap repeat no result.
"""
