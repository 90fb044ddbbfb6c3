"""A consumer for the tools that show or copy whole records."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rayqueue.client.values.record_layout import RecordLayout
from rayqueue.consumer import Consumer


class RecordConsumer(Consumer):
    """A consumer whose tables contain whole records, as `record_layout` describes them."""

    def __init__(self, settings: Mapping[str, Any]) -> None:
        super().__init__(dict(settings))
        self._core.subscriptions.create_layout = RecordLayout
