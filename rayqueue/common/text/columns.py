"""Aligns the columns of a table for a terminal."""

# Decision: rich measures the cells, but `rich.table.Table` does not lay them out.
# Reason: It takes about a millisecond for each row, so a list of 10,000 partitions would take ten seconds.

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence

from rayqueue.common.text.control_characters import printable

_MIN_FIRST_WIDTH = 20


def aligned(
    headings: Sequence[str], rows: Iterable[Sequence[object]], right: Container[str] = (), width: int | None = None
) -> list[str]:
    """Returns a line for the headings and one for each row. None becomes "-", and control characters are escaped.

    Args:
        headings: The names of the columns.
        rows: The cells.
        right: The headings of the columns to align right.
        width: The first column is shortened until the lines fit into this width, or until it is narrow.
    """
    from rich.cells import cell_len, set_cell_size  # The servers import this module, and print no tables.

    lines = [list(headings), *(["-" if cell is None else printable(str(cell)) for cell in row] for row in rows)]
    widths = [max(map(cell_len, cells)) for cells in zip(*lines, strict=True)]
    if width is not None:
        widths[0] = min(widths[0], max(_MIN_FIRST_WIDTH, width - sum(one + 2 for one in widths[1:])))

    def fit(heading: str, text: str, size: int) -> str:
        if (room := size - cell_len(text)) < 0:
            return set_cell_size(text, size - 3) + "..."
        return " " * room + text if heading in right else text + " " * room

    return ["  ".join(map(fit, headings, line, widths)).rstrip() for line in lines]
