"""The progress bar of long operations."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from rayqueue.common.util.clock import monotonic_s

_DELAY_S = 0.5


@contextmanager
def progress_bar(description: str, total: int | None, enabled: bool = True) -> Iterator[Callable[[int], None]]:
    """Show a progress bar if standard error is a terminal, and yield a function that advances it.

    Args:
        description: The label of the bar.
        total: The number of steps, or `None` if it is unknown.
        enabled: Pass `False` to hide the bar, for example when results go to the same terminal.
    """
    if not enabled or not sys.stderr.isatty():
        yield lambda steps: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True, redirect_stdout=False) as progress:
        task = progress.add_task(description, total=total)
        yield lambda steps: progress.advance(task, steps)


@contextmanager
def delayed_progress_bar(description: str, total: int, enabled: bool = True) -> Iterator[Callable[[int], None]]:
    """Works like `progress_bar`, but shows nothing for an operation that ends within half a second."""
    shown_at_s = monotonic_s() + _DELAY_S
    unreported = 0
    advance_bar: Callable[[int], None] | None = None
    with ExitStack() as stack:

        def advance(steps: int) -> None:
            nonlocal unreported, advance_bar
            unreported += steps
            if monotonic_s() >= shown_at_s:
                advance_bar = advance_bar or stack.enter_context(progress_bar(description, total, enabled))
                advance_bar(unreported)
                unreported = 0

        yield advance
