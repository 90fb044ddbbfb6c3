"""Transactional producers, and the records that they write."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from rayqueue import Producer
from tests.support.env import Env, unique_name


class Failure(Exception):
    """An error of the application."""


def transactional(env: Env, name: str = "", **settings: Any) -> Producer:
    return env.producer(transactional_id=name or unique_name("txn"), **settings)


def write(producer: Producer, topic: str, values: list[Any], commit: bool = True, **options: Any) -> None:
    with suppress(Failure), producer.transaction():
        for value in values:
            producer.produce(topic, value, **options)
        if not commit:
            producer.flush()
            raise Failure


def values(env: Env, topic: str, **settings: Any) -> list[Any]:
    return [message.value for message in env.read(topic, **settings)]
