"""`Deserializers`, which converts keys and values to the Python objects that a reader's settings select."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import msgspec

from rayqueue.client.conversion.event_classes import instance_builder
from rayqueue.client.conversion.serialization import decode_numpy
from rayqueue.client.conversion.tables import TopicLayout
from rayqueue.common.config.clients import DeserializingConfig
from rayqueue.errors import ConfigError, SerializationError

log = logging.getLogger("rayqueue.consumer")

# Takes a value, and the reason why its record was rescued or None.
ToInstance = Callable[[Any, str | None], Any]
Deserializer = Callable[[bytes], Any]

_NAMED_DESERIALIZERS: dict[str, Deserializer] = {
    "json": msgspec.json.decode,
    "utf-8": bytes.decode,
    "numpy": decode_numpy,
}


class Deserializers:
    """How one consumer converts the keys and the values of its messages.

    Attributes:
        key: The function of `key.deserializer`. None keeps the bytes.
        value: The function of `value.deserializer`. None keeps the bytes.
        value_type: The class of the values, or None.
        keeps_bytes: Whether the records of an untyped topic need no conversion.

    Raises:
        ConfigError: `value_type` is not a class of events.
    """

    def __init__(self, key: Deserializer | None, value: Deserializer | None, value_type: type | None = None) -> None:
        self.key = key
        self.value = value
        self.value_type = value_type
        self.keeps_bytes = key is None and value is None and value_type is None
        self._converters: WeakKeyDictionary[TopicLayout, ToInstance] = WeakKeyDictionary()
        # A named deserializer, such as "json", lets one consumer read typed and untyped topics alike.
        self._must_warn = value is not None and value not in _NAMED_DESERIALIZERS.values()
        if value_type is not None:
            instance_builder(value_type)

    @classmethod
    def of(cls, config: DeserializingConfig) -> Deserializers:
        """Returns the conversions that a consumer's settings select, or raises `ConfigError`."""
        return cls(
            _resolve(config.key_deserializer, "key.deserializer"),
            _resolve(config.value_deserializer, "value.deserializer"),
            config.value_type,
        )

    def deserialize(self, name: str, data: bytes | None) -> Any:
        """Applies the deserializer of the "key" or the "value", or raises `SerializationError`."""
        deserializer = self.key if name == "key" else self.value
        if deserializer is None or data is None:
            return data
        try:
            return deserializer(data)
        except Exception as error:
            raise SerializationError(f"The {name} deserializer failed on {len(data)} bytes: {error}") from error

    def instance_converter(self, layout: TopicLayout) -> ToInstance:
        """Returns the function that converts a row or a deserialized value of a topic to `value_type`.

        For a topic with `value.format`, it takes the result of `Decoding.own_value`. The function raises
        `SerializationError` if the class rejects the value, or if the record was rescued.

        Raises:
            ConfigError: The topic's values remain bytes.
        """
        if (convert := self._converters.get(layout)) is None:
            assert self.value_type is not None
            if not layout.has_rows and self.value is None:
                raise ConfigError(
                    f"The values of topic {layout.topic!r} are bytes, which value_type cannot convert. Also pass "
                    "value_deserializer='json' for JSON, or value_format='registry' for a registered schema."
                )
            build = instance_builder(self.value_type, layout.types if layout.decoding is None else None)
            convert = self._converters[layout] = partial(_to_instance, build, self.value_type.__name__)
        return convert

    def warn_if_unused(self, layout: TopicLayout) -> None:
        """Logs one warning if the user's function does not apply to a topic, whose values are rows."""
        if self._must_warn and layout.typed and layout.decoding is None:
            self._must_warn = False
            log.warning(
                "Topic %r is typed, so its values are dicts and value_deserializer does not apply to them. To get "
                "instances of a class, pass the class as value_type",
                layout.topic,
            )


def _resolve(setting: Any, name: str) -> Deserializer | None:
    """Returns the function for the value of a deserializer setting, or raises `ConfigError`."""
    if isinstance(setting, str) and setting in _NAMED_DESERIALIZERS:
        return _NAMED_DESERIALIZERS[setting]
    if setting is None or callable(setting):
        return setting
    raise ConfigError(f"{name} must be 'json', 'utf-8', 'numpy' or a function, not {setting!r}.")


def _to_instance(build: Callable[[Any], Any], class_name: str, value: Any, rescued_error: str | None) -> Any:
    if rescued_error is not None:  # The class's defaults would replace the fields that do not fit.
        raise SerializationError(f"It was rescued, so read its rescued_value instead. {rescued_error}")
    try:
        return build(value)
    except Exception as error:  # The validators of a class can raise anything.
        raise SerializationError(f"{class_name} rejects its value: {error}") from error
