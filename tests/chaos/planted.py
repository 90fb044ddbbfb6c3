"""Plants bugs in the server processes and in the workers of a stage, without any support from the product.

Ray calls a setup hook in each new worker process, before that process becomes an actor. The hook replaces a method with
a mutant, usually one of the simulator's. A process that Ray restarts therefore has the bug too.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace
from ray._private.ray_constants import WORKER_PROCESS_SETUP_HOOK_ENV_VAR

from rayqueue.client.admin.queues import DeadLetter
from rayqueue.common.format.tiered.manifests import RemoteTopic
from rayqueue.common.protocol.ledger import FILE_PREFIX, decode_file_entry
from rayqueue.common.protocol.stages import LetterRange
from rayqueue.pipelines.sources.files.state import FileSourceState
from rayqueue.pipelines.stages.calls import Result
from rayqueue.pipelines.stages.checkpoint import Checkpoint
from rayqueue.pipelines.stages.inputs.resending import Resender
from rayqueue.pipelines.stages.records import Records
from tests.chaos.processes import python_environment
from tests.client.queue.simulation import mutants as share_mutants
from tests.server.replication.simulation.mutants import TIERED_MUTANTS
from tests.server.transactions.simulation import mutants as transaction_mutants

_read_letters = Resender._read
_add_results = Checkpoint.add_results
_acquire = FileSourceState.acquire


def _read_earlier_letters_too(resender: Resender, topic: str, requested: LetterRange) -> tuple[list[DeadLetter], int]:
    earlier, _ = _read_letters(resender, topic, replace(requested, start=0, end=requested.start))
    letters, end = _read_letters(resender, topic, requested)
    return earlier + letters, end


def _add_results_in_front(checkpoint: Checkpoint, sources: list[Records], results: list[Result]) -> None:
    earlier = checkpoint.results
    checkpoint.results = []
    _add_results(checkpoint, sources, results)
    checkpoint.results += earlier


def _acquire_finished_files(source: FileSourceState, shard: int, records: Mapping[bytes, bytes]) -> None:
    finished = {}
    for key, value in records.items():
        if key.startswith(FILE_PREFIX) and decode_file_entry(value).state != "waiting":
            finished[key] = value
    _acquire(source, shard, finished)


MUTANTS = {
    **share_mutants.MUTANTS,
    **transaction_mutants.MUTANTS,
    **TIERED_MUTANTS,
    "garbage is never collected": (RemoteTopic, "collect_garbage", lambda topic, partition, committed: False),
    "finished letters are resent again": (Resender, "_read", _read_earlier_letters_too),
    "a transaction starts with its last result": (Checkpoint, "add_results", _add_results_in_front),
    "a new owner forgets the position in a file": (FileSourceState, "acquire", _acquire_finished_files),
}
MUTANT_VARIABLE = "RAYQUEUE_CHAOS_MUTANT"


class PlantedBug(NamedTuple):
    """A bug that a run must find, which shows that the suite can detect an anomaly on a real cluster.

    Attributes:
        anomaly: The kind of anomaly that the bug causes.
        mutant: The key in `MUTANTS` of the change to the servers, or "" if the workload plants the bug itself.
    """

    anomaly: str
    mutant: str = ""

    def node_environment(self) -> dict[str, str]:
        """Returns the environment variables with which the workers of a Ray node have the bug."""
        if not self.mutant:
            return {}
        hook = f"{__name__}.{plant_mutant.__name__}"
        return {**python_environment(), WORKER_PROCESS_SETUP_HOOK_ENV_VAR: hook, MUTANT_VARIABLE: self.mutant}


def plant_mutant() -> None:
    """Plants the mutant that the environment names, for the lifetime of this process."""
    owner, attribute, bug = MUTANTS[os.environ[MUTANT_VARIABLE]]
    setattr(owner, attribute, bug)
