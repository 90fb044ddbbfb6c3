"""Matches topic names against the regular expressions of Kafka consumers (KIP-848).

The expressions have RE2's syntax, as in Kafka. RE2 does not backtrack, but a large expression can still be slow for
many topics. The matching therefore runs on a thread, for one expression at a time, and has a limit on its CPU time.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Sequence

from rayqueue.common.protocol.kafka.apis import InvalidRegularExpression
from rayqueue.common.protocol.kafka_groups import MAX_REGEX_CHARACTERS

MAX_CPU_TIME_S = 1.0
MAX_CACHED_EXPRESSIONS = 256


class TopicMatcher:
    """Caches the matches of each expression until the topics change, because every heartbeat needs them."""

    def __init__(self) -> None:
        self._topics: list[str] = []
        self._cache: OrderedDict[str, list[str]] = OrderedDict()
        self._lock = asyncio.Lock()

    async def match(self, regex: str, topics: list[str]) -> list[str]:
        """Returns the topics whose whole name matches, sorted. The empty expression matches nothing.

        Raises:
            InvalidRegularExpression: The expression is invalid or too slow.
        """
        if not regex:
            return []
        if topics == self._topics and regex in self._cache:
            self._cache.move_to_end(regex)
            return self._cache[regex]
        async with self._lock:
            if topics != self._topics:
                self._topics = topics
                self._cache = OrderedDict()
            if regex not in self._cache:
                self._cache[regex] = await asyncio.to_thread(match_topics, regex, topics)
                if len(self._cache) > MAX_CACHED_EXPRESSIONS:
                    self._cache.popitem(last=False)
            return self._cache[regex]


def match_topics(regex: str, topics: Sequence[str]) -> list[str]:
    """Computes the result of `TopicMatcher.match` on the calling thread."""
    # Only a process that serves such consumers pays for these imports.
    import pyarrow as pa
    import pyarrow.compute as pc

    if len(regex) > MAX_REGEX_CHARACTERS:
        raise InvalidRegularExpression(f"A regular expression may have at most {MAX_REGEX_CHARACTERS} characters.")
    deadline_s = time.thread_time() + MAX_CPU_TIME_S
    names = pa.array(sorted(topics), pa.string())
    matches: list[str] = []
    start = 0
    try:
        # The enclosing group would make an expression such as "a)|(b" valid, so it is first compiled without it.
        pc.match_substring_regex(pa.array([""]), regex)
        while start < len(names):
            if time.thread_time() > deadline_s:
                raise InvalidRegularExpression(
                    f"Matching the names took over {MAX_CPU_TIME_S:g} s. Simplify {regex!r}."
                )
            chunk = names[start : 2 * start + 1]  # The chunks double, so each takes as long as all previous ones.
            matches += chunk.filter(pc.match_substring_regex(chunk, f"^(?:{regex})$")).to_pylist()
            start += len(chunk)
    except pa.ArrowInvalid as error:
        raise InvalidRegularExpression(f"{regex!r} is not a valid RE2 expression: {error}") from error
    return matches
