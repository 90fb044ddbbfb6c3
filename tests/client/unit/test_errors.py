"""Exceptions survive the two ways in which they travel between processes."""

import pickle

import pytest

from rayqueue import errors
from rayqueue.common.protocol.dead_letters import error_text
from rayqueue.errors import RayQueueError, from_code

ERROR_CLASSES = [
    value
    for value in vars(errors).values()
    if getattr(value, "__module__", None) == errors.__name__
    and isinstance(value, type)
    and issubclass(value, RayQueueError)
]


@pytest.mark.slow
@pytest.mark.parametrize("error_class", ERROR_CLASSES)
def test_error_survives_the_wire_and_pickling(error_class):
    for arrived in (from_code(error_class.code, "why"), pickle.loads(pickle.dumps(error_class("why")))):
        assert (type(arrived), str(arrived)) == (error_class, "why")


@pytest.mark.parametrize("secret", ["password=S3CR3T", "password='a S3CR3T b'", "s3://S3CR3T:S3CR3T@bucket"])
def test_long_message_keeps_its_ends_and_no_part_of_a_password(secret):
    for shift in range(0, len(secret) + 1, 3):
        padding = "." * (999 - shift)
        message = str(RayQueueError(f"{padding} {secret} {' ' * 30_000} {secret} {padding}"))
        assert "S3" not in message and "3T" not in message
        assert message.startswith(padding) and message.endswith(padding) and len(message) < 2100


def test_end_of_a_long_password_is_not_kept():
    assert "x" not in str(RayQueueError(f"password={'x' * 30_000} was rejected."))


def test_only_the_ends_of_a_long_text_are_searched_for_passwords(monkeypatch):
    searched = []
    monkeypatch.setattr(
        "rayqueue.common.text.excerpts.without_passwords", lambda text: searched.append(len(text)) or text
    )
    assert error_text(ValueError("x" * 10**6)) == "ValueError: " + "x" * 988
    assert sum(searched) <= 20_000


def test_unknown_code_becomes_the_base_class():
    assert type(from_code(31_000, "why")) is RayQueueError
