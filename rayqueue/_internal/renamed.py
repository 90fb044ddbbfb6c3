"""Keeps the former names of arguments and values working for one release, with a `DeprecationWarning`."""

from __future__ import annotations

import functools
import inspect
import sys
import warnings
from collections.abc import Callable
from typing import Any, TypeVar, cast

from rayqueue.errors import ConfigError

F = TypeVar("F", bound=Callable[..., Any])


def warn_of_former_name(former: str, current: str) -> None:
    """Issues a `DeprecationWarning` for the line outside of rayqueue that has made the current call."""
    frame = sys._getframe()
    level = 1
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("rayqueue."):
        frame = frame.f_back
        level = level + 1
    message = f"{former} is deprecated, and rayqueue 0.4 will reject it. Use {current}."
    warnings.warn(message, DeprecationWarning, stacklevel=level)


def renamed_argument(former: str, current: str) -> Callable[[F], F]:
    """Returns a decorator that lets a function accept its argument `current` under the keyword `former` too."""

    def decorate(function: F) -> F:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if former in kwargs:
                value = kwargs.pop(former)
                if current in inspect.signature(function).bind_partial(*args, **kwargs).arguments:
                    raise ConfigError(f"{former} is the former name of {current}. Pass only {current}.")
                warn_of_former_name(f"The argument {former}", current)
                kwargs[current] = value
            return function(*args, **kwargs)

        return cast(F, call)

    return decorate
