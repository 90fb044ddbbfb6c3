"""The actors of a cluster, one in each file. This directory is installed as `rayqueue.actors`.

::

    coordinator.py          Coordinator        1, 3 or 5           keeps the metadata and assigns the leaders
    broker.py               Broker             one on each node    owns a disk, and supervises the actors below
      partition_replica.py  PartitionReplica   a pool per broker   leads or follows partitions, and serves their records
      group_coordinator.py  GroupCoordinator   one per broker      manages consumer groups, queues and transactions
      console.py            Console            at most one         serves the web console and the metrics

    runtime/                the base classes of the actors, their processes and their supervision
    deployment/             the Ray actor classes, and the code that places, starts, restores, upgrades and stops them

The five classes connect the parts of `rayqueue.server`, and do not import Ray. `deployment/ray_actors.py` has the Ray
actor with the same name for each. `rayqueue.testing.InProcessCluster` therefore runs the same code on threads.
"""

if __name__ == "actors":
    # A second name would load a second copy of each module, whose classes would not match those in pickles.
    raise ImportError("Import this package as `rayqueue.actors`, not as `actors`.")
