"""Connects a `StageWorker` to its supervisor and to the other workers through Ray."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any

import ray

from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.errors import ProducerFenced, StageFailed
from rayqueue.pipelines.stages.calls import CallRequest, Outcome
from rayqueue.pipelines.stages.failures import FailureReport, LaneRanges, Verdict
from rayqueue.pipelines.stages.messages import Fields, Message, fields_of, message, spec_from_fields
from rayqueue.pipelines.stages.pickled_code import unpack
from rayqueue.pipelines.stages.worker.threads import ProcessBroken, StageWorker

log = logging.getLogger("rayqueue.stage")

# Ray raises the second error for an actor that its memory monitor has killed.
DEATHS = (ray.exceptions.RayActorError, ray.exceptions.OutOfMemoryError)
# A worker has this many threads for `run` and the short messages, and one more for each call of a peer.
SERVICE_THREADS = 4


class RayLinks:
    """Implements `WorkerLinks`.

    Attributes:
        peers: The actors of the other workers, by their ids. Any thread may replace the dict.
    """

    def __init__(self, supervisor: Any, worker_id: str) -> None:
        self.peers: dict[str, Any] = {}
        self._supervisor = supervisor
        self._worker_id = worker_id

    def announce(self, record_ids: Sequence[int]) -> int:
        return int(self._ask_supervisor("announce", record_ids=list(record_ids)))

    def count_failure(self, successes: int, record_id: int) -> int:
        return int(self._ask_supervisor("count_failure", successes=successes, record_id=record_id))

    def judge(self, report: FailureReport) -> Verdict:
        return Verdict(self._ask_supervisor("judge", report=fields_of(report)))

    def ask_free_slots(self, peer: str, on_response: Callable[[int], None]) -> None:
        self._ask_peer(peer, message("free_slots", release=THIS_RELEASE.version), on_response, default=0)

    def send_call(self, peer: str, request: CallRequest, on_end: Callable[[Outcome | None], None]) -> None:
        self._ask_peer(peer, message("call", request=request), on_end, default=None)

    def _ask_supervisor(self, kind: str, **arguments: Any) -> Any:
        return ray.get(self._supervisor.handle.remote(message(kind, worker_id=self._worker_id, **arguments)))

    def _ask_peer(self, peer: str, request: Message, callback: Callable[[Any], None], default: Any) -> None:
        actor = self.peers.get(peer)
        if actor is None:
            callback(default)
        else:
            actor.handle.remote(request).future().add_done_callback(partial(_pass_response, callback, default))


def _pass_response(callback: Callable[[Any], None], default: Any, response: Future[Any]) -> None:
    error = response.exception()
    if error is None:
        callback(response.result())
        return
    if not isinstance(error, DEATHS):  # The supervisor logs a death.
        log.warning("A request to another worker of the stage has failed: %s", error)
    callback(default)


class WorkerService:
    """Runs a `StageWorker` on the thread of the message `run`, and serves the other messages on further threads.

    Attributes:
        handlers: The method for each kind of message.
    """

    def __init__(self, spec: Fields, slot: int, worker_id: str, supervisor: Any) -> None:
        stage = unpack(spec_from_fields(spec))
        self._links = RayLinks(supervisor, worker_id)
        self._worker = StageWorker(stage, slot, self._links)
        self.handlers: dict[str, Callable[..., Any]] = {
            "run": self.run,
            "poll": self.poll,
            "isolate": self.isolate,
            "stop": self.stop,
            "free_slots": self.free_slots,
            "call": self._worker.run_for_peer,
        }

    # Messages of the supervisor

    def run(self, is_active: bool, announces_batches: bool, is_on_trial: bool) -> Fields:
        """Returns when the worker has ended. The response has its last report, and why it has ended."""
        self.poll(is_active, announces_batches, is_on_trial, None)
        failure = ""
        broken_by = ""
        is_fenced = False
        try:
            self._worker.run()
        except StageFailed as error:
            failure = str(error)
        except ProducerFenced:
            is_fenced = True
        except ProcessBroken as error:
            broken_by = str(error)
        return {
            "report": fields_of(self._worker.report()),
            "failure": failure,
            "is_fenced": is_fenced,
            "broken_by": broken_by,
        }

    def poll(self, is_active: bool, announces_batches: bool, is_on_trial: bool, peers: dict[str, Any] | None) -> Fields:
        """Configures the worker, and returns its `WorkerReport`. `peers` is None if they have not changed."""
        if peers is not None:
            self._links.peers = peers
        self._worker.configure(announces_batches, list(self._links.peers), is_on_trial)
        if is_active:
            self._worker.activate()
        return fields_of(self._worker.report())

    def isolate(self, ranges: LaneRanges, triggers: list[int]) -> None:
        self._worker.isolate(ranges, triggers)

    def stop(self) -> None:
        self._worker.stop()

    # Messages of other workers

    def free_slots(self, release: str) -> int:
        """Offers no slot to another release. Only the message `call` can therefore contain classes of rayqueue."""
        return self._worker.free_slots() if release == THIS_RELEASE.version else 0
