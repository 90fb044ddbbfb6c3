"""The same tables each time: a task that Ray runs again has to give the blocks that it gave before.

Of a task that is cut short Ray keeps the blocks that it has, and takes of the next attempt those that follow, by their
number. But how a consumer's tables are cut depends on what had arrived, and Ray Data cuts blocks by the tables' sizes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import pyarrow as pa

from rayqueue.client.tables import COMPUTED_COLUMNS

TABLE_BYTES = 8 << 20


def rows_of(row_bytes: float) -> int:
    """How many rows a table of about TABLE_BYTES has."""
    return max(1, int(TABLE_BYTES / max(1.0, row_bytes)))


def even(tables: Iterable[pa.Table], rows: int) -> Iterator[pa.Table]:
    """The rows of these tables, `rows` at a time; the last ones may be fewer. What stands in the log is not copied.

    Args:
        tables: as by `read_range`: columns of the log in a piece for each batch.
    """
    waiting: list[pa.Table] = []
    count = 0
    for table in tables:
        waiting.append(table)
        count += table.num_rows
        if count < rows:
            continue
        whole = pa.concat_tables(waiting)
        for start in range(0, count - rows + 1, rows):
            yield _in_one_piece(whole.slice(start, rows))
        waiting, count = [whole.slice(count - count % rows)], count % rows
    if count:
        yield _in_one_piece(pa.concat_tables(waiting))


def _in_one_piece(table: pa.Table) -> pa.Table:
    """Columns that do not stand in the log have a piece for each table read; and each piece adds to the size."""
    for index, name in enumerate(table.column_names):
        column = table.column(index)
        if name in COMPUTED_COLUMNS and column.num_chunks > 1:
            table = table.set_column(index, table.field(index), column.combine_chunks())
    return table
