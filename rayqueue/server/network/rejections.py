"""Counts the requests that a process rejects, so that an operator sees the errors that clients hide."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable

from rayqueue import errors
from rayqueue.common.config.names import MAX_NAME_LENGTH, is_topic_name
from rayqueue.common.protocol.health import Rejection
from rayqueue.common.text.control_characters import printable
from rayqueue.common.util.clock import wall_ms
from rayqueue.common.util.commands import ADVISED_COMMAND

# Each error has its own limit, so that requests for many missing topics do not hide the errors of existing topics.
MAX_TOPICS_PER_ERROR = 32
# A topic without a rejection for this long yields its place. New metric series therefore appear at a bounded rate.
IDLE_MS = 3_600_000
MAX_MESSAGE_CHARACTERS = 400
MAX_CLIENT_CHARACTERS = 200

# Correct clients receive these errors in normal operation and handle them, although they are not retriable.
_ROUTINE = (
    errors.ClusterMismatch,
    errors.GroupNotFound,
    errors.IllegalGeneration,
    errors.OutOfOrderSequence,
    errors.RebalanceInProgress,
    errors.SchemaNotFound,
    errors.StaleMemberEpoch,
    errors.SubjectNotFound,
    errors.SubjectVersionNotFound,
    errors.TopicAlreadyExists,
    errors.UnknownMember,
)
# These errors need the operator's attention, although a retry may work.
_NOT_ROUTINE = (errors.NotEnoughReplicas, errors.TooManyProducers)


def is_routine(error: errors.RayQueueError) -> bool:
    """Returns whether an error is a part of normal operation."""
    return isinstance(error, _ROUTINE) or (error.retriable and not isinstance(error, _NOT_ROUTINE))


class RejectionCounter:
    """The rejections of one process by error and topic. Its size is bounded, and any thread may use it.

    Args:
        clock: Returns the time in milliseconds since the epoch.
    """

    def __init__(self, clock: Callable[[], int] = wall_ms) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        # The topics of each error are in the order of their latest rejections.
        self._by_topic: defaultdict[str, dict[str, Rejection]] = defaultdict(dict)
        self._without_topic: dict[str, Rejection] = {}

    def add(self, client: object, topic: str, error: errors.RayQueueError) -> None:
        """Counts a rejection unless the error is routine.

        Args:
            client: The client's connection. Only its text is kept.
            topic: Any name that the client sent, or "".
            error: The error that the client receives.
        """
        if not is_routine(error):
            self._count(client, topic, _name_of(error), str(error), is_missing_topic=False)

    def add_missing_topics(self, client: object, topics: list[str]) -> None:
        """Counts a request for the metadata of topics that do not exist. Only the first few topics count."""
        for topic in topics[:MAX_TOPICS_PER_ERROR]:
            message = (
                f"The client asked for topic {topic[:MAX_NAME_LENGTH]!r}, which does not exist. Create the topic, or "
                "correct its name in the client."
            )
            self._count(client, topic, errors.UnknownTopicOrPartition.__name__, message, is_missing_topic=True)

    def rejections(self) -> list[Rejection]:
        """Returns all counts."""
        with self._lock:
            by_topic = [rejection for topics in self._by_topic.values() for rejection in topics.values()]
            return [*by_topic, *self._without_topic.values()]

    def _count(self, client: object, topic: str, error: str, message: str, is_missing_topic: bool) -> None:
        now_ms = self._clock()
        peer = printable(str(client), MAX_CLIENT_CHARACTERS)
        # A message can quote the client's text, so a command in it must not reach the operator as our advice.
        message = ADVISED_COMMAND.sub("[a command]", printable(message, MAX_MESSAGE_CHARACTERS))
        with self._lock:
            counts = self._by_topic[error]
            key = topic
            if not (topic in counts or (is_topic_name(topic) and _make_room(counts, now_ms))):
                counts = self._without_topic
                key = error
                topic = ""
            count = counts.pop(key).count if key in counts else 0
            counts[key] = Rejection(topic, error, count + 1, now_ms, peer, message, is_missing_topic)


def _name_of(error: errors.RayQueueError) -> str:
    """Returns the name of the class that declares the error's code, which is the class that a client raises."""
    return next(kind.__name__ for kind in type(error).__mro__ if "code" in vars(kind))


def _make_room(topics: dict[str, Rejection], now_ms: int) -> bool:
    """Returns whether another topic fits, after removing an idle one if necessary."""
    if len(topics) == MAX_TOPICS_PER_ERROR and now_ms - (oldest := next(iter(topics.values()))).time_ms >= IDLE_MS:
        del topics[oldest.topic]
    return len(topics) < MAX_TOPICS_PER_ERROR
