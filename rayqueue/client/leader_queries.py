"""Questions to the leaders of partitions: grouped by replica actor, asked again when a leader has moved."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

from rayqueue.client.cluster_client import ClusterClient
from rayqueue.errors import NotLeaderOrFollower, RayQueueError, UnknownTopicOrPartition, from_code
from rayqueue.net.blocking import BlockingClient
from rayqueue.protocol.api import MAX_SHORT_LIST
from rayqueue.protocol.replica import LIST_OFFSETS, ListOffsetsRequest, OffsetQuery, OffsetResult


class Answer(Protocol):
    """The result for one partition. An error code of 0 means success."""

    @property
    def error(self) -> int: ...

    @property
    def message(self) -> str: ...


class Question(NamedTuple):
    """What the leader of a partition is asked.

    Attributes:
        query: whatever `ask` makes a request of.
        topic_id: filled in before it is asked.
    """

    topic: str
    partition: int
    query: Any = None
    topic_id: bytes = b""

    @property
    def where(self) -> str:
        """The partition, for messages."""
        return f"{self.topic}-{self.partition}"


A = TypeVar("A", bound=Answer)
# Asks one replica actor some questions, within so many seconds; answers in their order.
Ask = Callable[[BlockingClient, Sequence[Question], float], Sequence[A]]


def ask_leaders(
    client: ClusterClient, questions: Sequence[Question], ask: Ask[A], timeout_s: float | None = None
) -> list[A]:
    """The answers, in the order of the questions.

    Args:
        timeout_s: seconds for all of it; None: `request.timeout.ms`.

    Raises:
        UnknownTopicOrPartition: a topic or partition does not exist.
        RayQueueError: what the first partition without an answer said last; of some the answers may have come.
    """
    outcomes = try_leaders(client, questions, ask, timeout_s)
    answers = [outcome for outcome in outcomes if not isinstance(outcome, RayQueueError)]
    if len(answers) == len(outcomes):
        return answers
    failed = [(one, error) for one, error in zip(questions, outcomes, strict=True) if isinstance(error, RayQueueError)]
    question, error = failed[0]
    others = f" (and {len(failed) - 1} other questions failed)" if len(failed) > 1 else ""
    raise type(error)(f"{question.where}: {error}{others}") from error


def try_leaders(
    client: ClusterClient, questions: Sequence[Question], ask: Ask[A], timeout_s: float | None
) -> list[A | RayQueueError]:
    """As `ask_leaders`, but in place of an answer that did not come stands the last error."""
    client.check_process()
    deadline = time.monotonic() + (client.request_timeout_s if timeout_s is None else timeout_s)
    outcomes: dict[int, A | RayQueueError] = {}
    pending = list(range(len(questions)))
    attempt = 0
    while pending:
        for address, places in _by_leader(client, questions, pending, outcomes, refresh=attempt > 0).items():
            asked = [questions[place]._replace(topic_id=topic_id) for place, topic_id in places]
            answers: list[A] = []
            try:
                for start in range(0, len(asked), MAX_SHORT_LIST):
                    left_s = max(0.05, deadline - time.monotonic())
                    answers += ask(client.channel(*address), asked[start : start + MAX_SHORT_LIST], left_s)
            except RayQueueError as error:
                outcomes.update((place, error) for place, _ in places)
                continue
            for (place, _), answer in zip(places, answers, strict=True):
                outcomes[place] = _failure(answer) if answer.error else answer
        pending = [place for place in pending if getattr(outcomes[place], "retriable", False)]
        wait_s = client.backoff(attempt)
        if not pending or time.monotonic() + wait_s >= deadline:
            break
        time.sleep(wait_s)
        attempt += 1
    return [outcomes[place] for place in range(len(questions))]


def _by_leader(
    client: ClusterClient,
    questions: Sequence[Question],
    pending: Iterable[int],
    outcomes: dict[int, Any],
    *,
    refresh: bool,
) -> dict[tuple[str, int], list[tuple[int, bytes]]]:
    """Places of questions, with their topic's id, by the address of the replica actor that leads; where nobody does
    that is the outcome."""
    topics = {name: client.topic(name, refresh=refresh) for name in {questions[place].topic for place in pending}}
    found: dict[tuple[str, int], list[tuple[int, bytes]]] = {}
    for place in pending:
        question = questions[place]
        info = client.partition(question.topic, question.partition)
        if info.leader < 0 or not info.port:
            outcomes[place] = NotLeaderOrFollower(
                f"{question.where} has no leader. Run `rayqueue status` to see which brokers are offline."
            )
            continue
        found.setdefault((info.host, info.port), []).append((place, topics[question.topic].topic_id))
    return found


def _failure(answer: Answer) -> RayQueueError:
    error = from_code(answer.error, answer.message)
    if isinstance(error, UnknownTopicOrPartition):
        # The metadata has the partition: it has moved, or is about to come up there.
        return NotLeaderOrFollower(str(error))
    return error


def query_offsets(
    client: ClusterClient, questions: Iterable[tuple[str, int, int]], timeout_s: float | None = None
) -> list[OffsetResult]:
    """Offsets by time: of each (topic, partition, ms since the epoch, or EARLIEST_TIMESTAMP or LATEST_TIMESTAMP).

    Raises: as `ask_leaders`.
    """
    return ask_leaders(client, [Question(*one) for one in questions], _ask_offsets, timeout_s)


def _ask_offsets(channel: BlockingClient, questions: Sequence[Question], timeout_s: float) -> list[OffsetResult]:
    queries = [OffsetQuery(one.topic_id, one.partition, one.query) for one in questions]
    return channel.call(LIST_OFFSETS, ListOffsetsRequest(queries), timeout_s).results
