"""Asynchronous inference in Ray Serve, with a durable queue instead of Celery and Redis.

This package needs Ray Serve. To install it, run `pip install '.[serve]'` in a clone of rayqueue's repository.
"""

from rayqueue.serve.adapter import BacklogAutoscalingPolicy, QueueAdapter, QueueAdapterConfig
from rayqueue.serve.result_store import TaskStatus

__all__ = ["BacklogAutoscalingPolicy", "QueueAdapter", "QueueAdapterConfig", "TaskStatus"]
