# Checking the columns of an uncompressed message of any schema.
#
# The checker accepts the form that Arrow's writers produce, in which offsets start at 0 and a child has exactly the
# values of its parent. It declines everything else, whether that is valid or not, and Arrow then decides.

cdef int64_t MAX_VALUES_WITHOUT_BYTES = ipc.MAX_VALUES_WITHOUT_BYTES


cdef inline int64_t offset_at(const Column* column, int64_t index) noexcept nogil:
    if column.offset_width == 4:
        return load_int32(column.offsets.data + 4 * index)
    return load_int64(column.offsets.data + 8 * index)


cdef int check_null_count(const Column* column, int64_t null_count) except -1 nogil:
    cdef int64_t row
    for row in range(column.length):
        null_count -= is_null(column, row)
    return decline() if null_count else 0


cdef int64_t check_offsets(const Column* column, int64_t limit, bint is_text) except -1 nogil:
    """Checks that the offsets ascend from 0 to at most `limit`, and that text is UTF-8. Returns the last offset."""
    cdef int64_t row, start, end = 0
    # Even an empty column needs its first offset, because Arrow reads it.
    if column.offsets.size < column.offset_width or offset_at(column, 0) != 0:
        decline()
    for row in range(column.length):
        start, end = end, offset_at(column, row + 1)
        if not start <= end <= limit:
            decline()
        if is_text and not is_utf8(Span(column.values.data + start, end - start)):
            decline()
    return end


cdef int check_ranges(const Column* column, const Field* field) except -1 nogil:
    cdef int64_t row
    for row in range(column.length):
        if not is_null(column, row):
            check_range(field, load_integer(column.values.data + row * field.value_width, field))
    return 0


@cython.final
cdef class MessageChecker:
    """Locates and checks the columns that a `FieldTable` describes, in one message after the other."""

    cdef FieldTable table
    cdef Message message
    cdef Column* columns  # The position of a column is that of its field node.

    def __cinit__(self, FieldTable table):
        self.table = table
        self.columns = <Column*>calloc(table.node_count + 1, sizeof(Column))
        if self.columns == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.columns)

    cdef int check(self, Span data) except -1 nogil:
        """Fills `message` and `columns`, or raises `Declined` or `CorruptRecord`."""
        cdef const Field* root = self.table.fields
        cdef int position
        open_message(&self.message, data, self.table.node_count, self.table.buffer_count)
        self._check_buffers()
        for position in range(root.child_count):
            self._check_field(&root.children[position], self.message.rows)
        return 0

    cdef int _check_buffers(self) except -1 nogil:
        """Checks the extents of all buffers, including those of the columns that the table omits."""
        cdef const Message* message = &self.message
        cdef int64_t index, start, size, end = 0
        for index in range(message.buffer_count):
            start = load_int64(message.buffers + 16 * index)
            size = load_int64(message.buffers + 16 * index + 8)
            # Buffers that share their bytes would multiply when they are copied.
            if start < end or start % 8 or not 0 <= size <= message.body.size - start:
                decline()
            end = start + size
        return decline() if message.body.size % 8 else 0

    cdef int _check_field(self, const Field* field, int128 length) except -1 nogil:
        cdef const Message* message = &self.message
        cdef Column* column = &self.columns[field.node]
        cdef int64_t null_count = load_int64(message.nodes + 16 * field.node + 8)
        cdef int position
        if length > 8 * message.body.size + MAX_VALUES_WITHOUT_BYTES:
            decline()
        if field.kind == KIND_NULL:
            column.length = load_int64(message.nodes + 16 * field.node)
            return 0 if column.length == length == null_count else decline()
        open_column(column, message, field.node, field.buffer, 0, field.offset_width, value_bits(field))
        if column.length != length:
            decline()
        if null_count:
            check_null_count(column, null_count)

        if has_values(field):
            if field.offset_width:
                column.values.size = check_offsets(column, column.values.size, field.kind in (KIND_STRING, KIND_JSON))
            elif field.kind in (KIND_DECIMAL, KIND_DATE, KIND_TIME):
                check_ranges(column, field)
            return 0
        if field.offset_width:
            length = check_offsets(column, MAX_NODE_LENGTH, False)
        elif field.kind == KIND_LIST:
            length *= field.list_size
        for position in range(field.child_count):
            self._check_field(&field.children[position], length)
        # Arrow aborts the process if a map has a null as an entry or as a key.
        if field.kind == KIND_MAP and (self.has_nulls(field.children) or self.has_nulls(field.children.children)):
            decline()
        return 0

    cdef inline bint has_nulls(self, const Field* field) noexcept nogil:
        cdef const Column* column = &self.columns[field.node]
        return column.length > 0 if field.kind == KIND_NULL else column.validity.size >= 0
