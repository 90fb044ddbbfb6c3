# Joining small stored batches into one message. `runs` defines the result.
#
# Uses memory.pxi: Bounds, Declined, Input, MIN_BYTES_WITHOUT_GIL, Span, append, append_bit, bit_at, decline,
#   store_int64
# Uses arrow_writer.pxi: ColumnBuilder, MessageBuilder, add_end, add_row
# Uses arrow_reader.pxi: COMPRESSION_MASK, Column, ENTRY_SIZE, Entry, FORMAT_VERSION, LAYOUT_ATTRIBUTES,
#   LOG_APPEND_TIME, Message, SPARSE_BATCH, entry_at, int64_at, is_null, matches_crc, message_of, open_column,
#   read_bounds
# Uses fields.pxi: Field, FieldTable, KIND_BOOLEAN, KIND_NULL, KIND_TIMESTAMP, declare_fields, has_values
# Uses arrow_checker.pxi: MessageChecker

cdef int CONTROL_BATCH = batch_header.CONTROL_BATCH
cdef int RUN_ATTRIBUTES = batch_header.RUN_ATTRIBUTES


cdef inline bint continues_run(const Entry* first, const Entry* entry) noexcept nogil:
    """Is the twin of `runs.continues_run`."""
    cdef bint has_records = entry.record_count and not entry.attributes & CONTROL_BATCH
    cdef int compared = RUN_ATTRIBUTES if has_records else LAYOUT_ATTRIBUTES
    if (first.attributes ^ entry.attributes) & compared:
        return False
    return first.leader_epoch == entry.leader_epoch and first.schema_version == entry.schema_version


cdef int check_record_offsets(const Message* message, const Entry* entry) except -1 nogil:
    """Checks that the last column of a sparse batch ascends within the offsets of the batch."""
    cdef Column column
    cdef int64_t row, offset
    cdef int128 previous = <int128>entry.base_offset - 1
    open_column(&column, message, message.node_count - 1, message.buffer_count - 2, message.rows, 0, 64)
    for row in range(message.rows):
        offset = int64_at(&column, row)
        if not previous < offset <= entry.last_offset:
            decline()
        previous = offset
    return 0


cdef int check_stored(
    MessageChecker checker, Span data, Span entries, const Entry* entry, bint check_crc
) except -1 nogil:
    """Checks an uncompressed batch against its index entry, and locates its columns in `checker`."""
    cdef Span message = message_of(data, entries, entry)
    if entry.format_version != FORMAT_VERSION or entry.header_length > message.size:
        decline()
    if check_crc and not matches_crc(message, entry):
        decline()
    checker.check(message)
    if entry.attributes & SPARSE_BATCH:
        return check_record_offsets(&checker.message, entry)
    return 0 if checker.message.rows == entry.record_count else decline()


cdef int append_column(ColumnBuilder* builders, const Column* columns, const Field* field) except -1 nogil:
    """Appends the rows of a field that `MessageChecker` has accepted, but not those of its children."""
    cdef ColumnBuilder* builder = &builders[field.node]
    cdef const Column* column = &columns[field.node]
    cdef int64_t row, base, limit
    cdef Bounds bounds
    if field.kind == KIND_NULL:
        builder.length += column.length
        builder.null_count = builder.length
        return 0

    if field.offset_width:
        if has_values(field):
            base, limit = builder.values.size, column.values.size
            append(&builder.values, column.values.data, limit)
        else:
            base, limit = builders[field.children.node].length, columns[field.children.node].length
        for row in range(column.length):
            read_bounds(&bounds, column, row, limit)  # A mapped file could have changed since the check.
            add_end(builder, base + bounds.end)
    elif field.kind == KIND_BOOLEAN:
        for row in range(column.length):
            append_bit(&builder.values, builder.length + row, bit_at(column.values.data, row))
    elif has_values(field):
        append(&builder.values, column.values.data, column.length * field.value_width)

    if builder.null_count or column.validity.size >= 0:
        for row in range(column.length):
            add_row(builder, not is_null(column, row))
    else:
        builder.length += column.length
    return 0


@cython.final
cdef class JoinedMessage:
    """The state of one call of `CompiledBatchJoiner.join`."""

    cdef CompiledBatchJoiner joiner
    cdef MessageChecker checker
    cdef MessageBuilder builder
    cdef int64_t next_batch, rows, size
    cdef bint is_consistent  # It is false while only some columns of a batch have been appended.

    def __cinit__(self, CompiledBatchJoiner joiner, int64_t start):
        self.joiner = joiner
        self.checker = MessageChecker(joiner.stored)
        self.builder = MessageBuilder(joiner.table.node_count)
        self.next_batch = start
        self.is_consistent = True
        declare_fields(self.builder, joiner.table)

    cdef int check_next(self, Span data, Span entries, const Entry* entry, bint check_crc) except -1 nogil:
        check_stored(self.checker, data, entries, entry, check_crc)
        if self.joiner.timestamp_node >= 0 and self.checker.columns[self.joiner.timestamp_node].validity.size >= 0:
            decline()  # The append time would have to replace these nulls.
        return 0

    cdef int append_checked(self, const Entry* entry) except -1 nogil:
        cdef int64_t row, rows = self.checker.message.rows
        cdef int index, timestamp_node = self.joiner.timestamp_node
        # A field precedes its children in the table, so a list sees the length that its items had before.
        for index in range(1, self.joiner.table.field_count):
            append_column(self.builder.columns, self.checker.columns, &self.joiner.table.fields[index])
        if entry.attributes & LOG_APPEND_TIME and timestamp_node >= 0:
            for row in range(self.rows, self.rows + rows):
                store_int64(self.builder.columns[timestamp_node].values.data + 8 * row, entry.max_timestamp)
        self.rows += rows
        return 0

    cdef int add_batches(
        self, Span data, Span entries, const Entry* first, int64_t max_bytes, bint check_crc
    ) except -1 nogil:
        cdef Entry entry
        while self.next_batch < entries.size // ENTRY_SIZE and self.size < max_bytes:
            entry = entry_at(entries, self.next_batch)
            if not continues_run(first, &entry):
                break
            if not entry.attributes & CONTROL_BATCH:
                if entry.attributes & COMPRESSION_MASK or entry.length > self.joiner.max_batch_bytes:
                    break
                self.check_next(data, entries, &entry, check_crc)
                self.is_consistent = False
                self.append_checked(&entry)
                self.is_consistent = True
                self.size += entry.length
            self.next_batch += 1
        return 0


cdef class CompiledBatchJoiner:
    """Implements `types.BatchJoiner`."""

    cdef FieldTable stored
    cdef FieldTable table  # The selected columns.
    cdef int timestamp_node
    cdef int64_t max_batch_bytes

    def __cinit__(self, stored, layout, timestamp_column, int64_t max_batch_bytes):
        self.stored = FieldTable(stored)
        self.table = FieldTable(layout)
        self.max_batch_bytes = max_batch_bytes
        self.timestamp_node = -1
        for column in layout.row.children:
            if column.name == timestamp_column and column.kind == KIND_TIMESTAMP:
                self.timestamp_node = column.node

    def join(self, data, entries, int64_t first, int64_t start, int64_t max_bytes, bint check_crc):
        cdef Input messages = Input(data), index = Input(entries)
        if not 0 <= first <= start < index.span.size // ENTRY_SIZE:
            raise ValueError("The batch has no index entry.")
        cdef Entry first_entry = entry_at(index.span, first)
        cdef JoinedMessage joined = JoinedMessage(self, start)
        try:
            if messages.span.size < 8 * MIN_BYTES_WITHOUT_GIL:  # Copying is much faster than parsing.
                joined.add_batches(messages.span, index.span, &first_entry, max_bytes, check_crc)
            else:
                with nogil:
                    joined.add_batches(messages.span, index.span, &first_entry, max_bytes, check_crc)
        except (Declined, CorruptRecord, RecordTooLarge):
            # The caller passes the next batch to Arrow, which decodes it or describes its damage.
            if not joined.is_consistent:
                return None
        if joined.next_batch == start:
            return None
        return joined.builder.finish(joined.rows)[0], joined.next_batch, joined.size


def batch_joiner(stored, selected, timestamp_column, max_batch_bytes):
    return CompiledBatchJoiner(stored, selected, timestamp_column, max_batch_bytes)
