"""Topics and settings of a consumer, however they are given."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from rayqueue.config.settings import merge
from rayqueue.errors import ConfigError


def split_arguments(given: Sequence[Any], settings: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Topics and settings out of `Consumer("a", "b", {...}, key=value)`.

    Settings that ask for nothing (`group_id=None`) are left out.

    Raises:
        ConfigError: a setting stands twice with two values, or an argument is neither topic nor settings.
    """
    topics: list[Any] = []
    merged: dict[str, Any] = dict(settings)
    for argument in given:
        if isinstance(argument, Mapping):
            merged = merge(argument, merged)
        else:
            topics += topic_list(argument)
    for name in ("group.id", "group_id"):
        if name in merged and merged[name] is None:
            del merged[name]
    return topics, merged


def topic_list(topics: Any) -> list[str | re.Pattern[str]]:
    """Topics given as a name, a pattern, or a list of these.

    Raises:
        ConfigError: it is none of these.
    """
    if isinstance(topics, (str, re.Pattern)):
        return [topics]
    if isinstance(topics, (list, tuple, set, frozenset)):
        return list(topics)
    raise ConfigError(f"topics must be a name, a '^pattern' or a list of these, not {topics!r}.")
