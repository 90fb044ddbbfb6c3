"""Faults that wait until a source is in the middle of a large file, and then kill a process."""

from __future__ import annotations

from typing import NamedTuple

from tests.chaos.context import FaultContext
from tests.chaos.faults.evidence import describe_processes
from tests.chaos.faults.outcome import FaultSkipped, Outcome, TargetUnavailable
from tests.chaos.faults.signals import kill, stopped
from tests.chaos.faults.stage import WORKER, actor_pids
from tests.chaos.processes import open_files
from tests.chaos.waiting import WaitTimeout, wait_for
from tests.pipelines.sources.chaos.files_workload import FilesWorkload
from tests.server.transactions.chaos.transaction_clients import STAGE_GROUP

READ_TIMEOUT_S = 60.0


class _Read(NamedTuple):
    """A file that a worker has open, and the number of its rows that the ledger shows as committed."""

    pid: int
    name: str
    rows: int


def kill_worker_in_file(context: FaultContext) -> Outcome:
    """Kills the worker that reads a large file."""
    read = _wait_for_read(context)
    return Outcome(WORKER, _kill_during(context, read, [read.pid]))


def kill_leader_in_file(context: FaultContext) -> Outcome:
    """Kills the broker that leads a partition of the target, and its replica actors."""
    _, leader = context.choose_leader()
    targets = [process for process in context.broker_processes(leader) if process.role in ("broker", "replica")]
    if not targets:
        raise TargetUnavailable(f"broker {leader} does not respond")
    read = _wait_for_read(context)
    return Outcome(describe_processes(targets), _kill_during(context, read, [process.pid for process in targets]))


def _workload_of(context: FaultContext) -> FilesWorkload:
    if not isinstance(context.workload, FilesWorkload):
        raise FaultSkipped("the workload has no source of files")
    return context.workload


def _wait_for_read(context: FaultContext) -> _Read:
    workload = _workload_of(context)

    def find_read() -> _Read | None:
        for pid in actor_pids(context, WORKER):
            for name in workload.landed_among(open_files(pid)):
                for file in context.admin.list_files(STAGE_GROUP, "waiting"):
                    if file.path == name and file.rows:
                        return _Read(pid, name, file.rows)
        return None

    try:
        return wait_for(find_read, READ_TIMEOUT_S, "a worker to be in the middle of a large file")
    except WaitTimeout as error:
        raise FaultSkipped(str(error)) from error


def _kill_during(context: FaultContext, read: _Read, pids: list[int]) -> str:
    """Kills processes, and returns the evidence. The worker is stopped meanwhile, so it cannot finish the file."""
    workload = _workload_of(context)
    with stopped([read.pid]):
        if read.name not in workload.landed_among(open_files(read.pid)):
            raise TargetUnavailable(f"the worker has finished {read.name}")
        killed = kill(pids)
    workload.record_interruption(read.name)
    return f"{killed} in the middle of {read.name}, after at least {read.rows:,} committed rows"
