# Building columns value by value, and writing them as an Arrow message with the metadata that `ipc` describes.
#
# Uses memory.pxi: Buffer, MIN_BYTES_WITHOUT_GIL, Span, append, append_bit, append_byte, append_repeated, extend,
#   fail_too_large, padded, release_large, span_of, store_int32, store_int64

cdef int64_t PREFIX_SIZE = ipc.PREFIX_SIZE
cdef int64_t BODY_LENGTH_AT = ipc.BODY_LENGTH_AT
cdef int64_t VALUE_AT = ipc.VALUE_AT
cdef int64_t CRC_AT = ipc.CRC_AT
cdef int64_t CRC_END = ipc.CRC_END
cdef int64_t ROWS_AT = ipc.ROWS_AT
cdef int64_t NODES_AT = ipc.NODES_AT
cdef int64_t BUFFERS_REFERENCE_AT = ipc.BUFFERS_REFERENCE_AT

# The metadata of a message without rows and columns. The first `NODES_AT` bytes are the pattern for every message.
cdef bytes empty_metadata = ipc.EMPTY_HEADER.join(
    ipc.metadata_template(ipc.IpcMessage(0, b"", b"", "none", b"", pyarrow.py_buffer(b"")))
)
cdef const uint8_t* METADATA_PATTERN = empty_metadata


# From this size on, referring to a value costs less than a further copy of it.
cdef enum:
    MIN_BORROWED_BYTES = 8 * 1024


# A large value that stays in its place until the message is written. It follows `position` bytes of a column's `values`.
cdef struct BorrowedValue:
    int64_t position
    Span content


# One field node and its buffers. A type other than null has a validity bitmap, which stays empty until the first null.
cdef struct ColumnBuilder:
    int64_t length
    int64_t null_count
    bint has_validity
    bint has_value_buffer
    int offset_width  # It is 0 if the type has no offsets.
    bint is_omitted  # Whether the message leaves this column out.
    Buffer validity
    Buffer ends  # The offsets without the first one, which is 0.
    Buffer values
    Buffer borrowed  # Each `BorrowedValue` in order.
    int64_t borrowed_size


cdef inline void declare_column(ColumnBuilder* column, int offset_width, bint has_value_buffer) noexcept nogil:
    column.has_validity = True
    column.offset_width = offset_width
    column.has_value_buffer = has_value_buffer


cdef inline int add_row(ColumnBuilder* column, bint is_valid) except -1 nogil:
    """Counts a row, whose offset or value the caller adds."""
    if not is_valid and column.null_count == 0:
        append_repeated(&column.validity, 0xFF, column.length // 8)
        if column.length % 8:
            append_byte(&column.validity, (1 << column.length % 8) - 1)
    if not is_valid:
        column.null_count += 1
    if column.null_count:
        append_bit(&column.validity, column.length, is_valid)
    column.length += 1
    return 0


cdef inline int add_end(ColumnBuilder* column, int64_t end) except -1 nogil:
    """Adds the offset at which the bytes or the items of a row end."""
    if column.offset_width == 8:
        store_int64(extend(&column.ends, 8), end)
    elif end <= INT32_MAX:
        store_int32(extend(&column.ends, 4), <int32_t>end)
    else:
        fail_too_large("A column of the batch has 2 GiB or more. Send less at once.")
    return 0


cdef inline int64_t size_of_values(const ColumnBuilder* column) noexcept nogil:
    return column.values.size + column.borrowed_size


cdef inline int add_bytes(ColumnBuilder* column, Span value) except -1 nogil:
    """Adds a row to a string or binary column."""
    append(&column.values, value.data, value.size)
    add_end(column, size_of_values(column))
    return add_row(column, value.size >= 0)


cdef inline int borrow_values(ColumnBuilder* column, Span content) except -1 nogil:
    """Appends bytes to the values of a column. They must stay unchanged until the message has been written."""
    if content.size < MIN_BORROWED_BYTES:
        return append(&column.values, content.data, content.size)
    cdef BorrowedValue value = BorrowedValue(column.values.size, content)
    append(&column.borrowed, &value, sizeof(BorrowedValue))
    column.borrowed_size += content.size
    return 0


cdef inline int add_borrowed_bytes(ColumnBuilder* column, Span value) except -1 nogil:
    """Works like `add_bytes`, with the condition of `borrow_values`."""
    borrow_values(column, value)
    add_end(column, size_of_values(column))
    return add_row(column, value.size >= 0)


cdef inline int add_fixed(ColumnBuilder* column, const void* value, int64_t width) except -1 nogil:
    """Adds a row to a column whose values have `width` bytes."""
    append(&column.values, value, width)
    return add_row(column, True)


cdef inline int add_boolean(ColumnBuilder* column, bint value) except -1 nogil:
    append_bit(&column.values, column.length, value)
    return add_row(column, True)


cdef inline int64_t metadata_size(int64_t node_count, int64_t buffer_count) noexcept nogil:
    return NODES_AT + 16 * node_count + 8 + 16 * buffer_count


cdef void write_fixed_metadata(
    uint8_t* message, int64_t rows, int64_t node_count, int64_t buffer_count, int64_t body_size
) noexcept nogil:
    """Writes the first `NODES_AT` bytes of a message."""
    memcpy(message, METADATA_PATTERN, NODES_AT)
    store_int32(message + 4, <int32_t>(metadata_size(node_count, buffer_count) - PREFIX_SIZE))
    store_int64(message + BODY_LENGTH_AT, body_size)
    store_int64(message + ROWS_AT, rows)
    store_int32(message + BUFFERS_REFERENCE_AT, <int32_t>(NODES_AT + 16 * node_count + 4 - BUFFERS_REFERENCE_AT))
    store_int32(message + NODES_AT - 4, <int32_t>node_count)


# The places at which the next Buffer struct and the next bytes of the body are written.
cdef struct BodyWriter:
    uint8_t* next_buffer
    uint8_t* body
    int64_t size


cdef BodyWriter start_body(uint8_t* message, int64_t node_count, int64_t buffer_count) noexcept nogil:
    """Writes the number of buffers into the metadata, and returns the writer for the first buffer."""
    cdef uint8_t* buffers = message + NODES_AT + 16 * node_count + 8
    store_int32(buffers - 8, 0)
    store_int32(buffers - 4, <int32_t>buffer_count)
    return BodyWriter(buffers, message + metadata_size(node_count, buffer_count), 0)


cdef uint8_t* place_buffer(BodyWriter* writer, int64_t size, int64_t leading_zeros) noexcept nogil:
    """Adds a buffer that the caller fills, and returns its address. A writer without a body only counts the size."""
    cdef uint8_t* start = NULL
    if writer.body != NULL:
        start = writer.body + writer.size
        memset(start, 0, leading_zeros)
        memset(start + size, 0, padded(size) - size)
        store_int64(writer.next_buffer, writer.size)
        store_int64(writer.next_buffer + 8, size)
        writer.next_buffer += 16
    writer.size += padded(size)
    return start


cdef void write_buffer(BodyWriter* writer, int64_t leading_zeros, const Buffer* content) noexcept nogil:
    cdef uint8_t* start = place_buffer(writer, leading_zeros + content.size, leading_zeros)
    memcpy(start + leading_zeros, span_of(content).data, content.size)


cdef void write_values(BodyWriter* writer, const ColumnBuilder* column) noexcept nogil:
    cdef uint8_t* target = place_buffer(writer, size_of_values(column), 0)
    cdef const uint8_t* values = span_of(&column.values).data
    cdef const BorrowedValue* borrowed = <const BorrowedValue*>column.borrowed.data
    cdef int64_t index, start = 0
    for index in range(column.borrowed.size // <int64_t>sizeof(BorrowedValue)):
        memcpy(target, values + start, borrowed[index].position - start)
        target += borrowed[index].position - start
        memcpy(target, borrowed[index].content.data, borrowed[index].content.size)
        target += borrowed[index].content.size
        start = borrowed[index].position
    memcpy(target, values + start, column.values.size - start)


cdef class MessageBuilder:
    """The columns of one message, in the order of their field nodes. An undeclared column has the null type."""

    cdef ColumnBuilder* columns
    cdef int column_count
    cdef int64_t node_count, buffer_count, body_size

    def __cinit__(self, int column_count):
        self.columns = <ColumnBuilder*>calloc(column_count, sizeof(ColumnBuilder))
        if self.columns == NULL:
            raise MemoryError
        self.column_count = column_count

    def __dealloc__(self):
        cdef int index
        for index in range(self.column_count):
            free(self.columns[index].validity.data)
            free(self.columns[index].ends.data)
            free(self.columns[index].borrowed.data)
            release_large(&self.columns[index].values)
        free(self.columns)

    cdef tuple finish(self, int64_t rows):
        """Returns the message and its `codec.wire_crc`."""
        self._measure()
        cdef int64_t size = metadata_size(self.node_count, self.buffer_count) + self.body_size
        cdef bytes message = PyBytes_FromStringAndSize(NULL, size)
        cdef uint8_t* output = <uint8_t*>PyBytes_AS_STRING(message)
        cdef uint32_t crc
        if size < 8 * MIN_BYTES_WITHOUT_GIL:  # Copying is much faster than parsing.
            crc = self._write(output, rows)
        else:
            with nogil:
                crc = self._write(output, rows)
        return message, crc

    cdef void _measure(self) noexcept:
        cdef const ColumnBuilder* column
        cdef int index
        for index in range(self.column_count):
            column = &self.columns[index]
            if column.is_omitted:
                continue
            self.node_count += 1
            if column.has_validity:
                self.buffer_count += 1
                self.body_size += padded(column.validity.size)
            if column.offset_width:
                self.buffer_count += 1
                self.body_size += padded(column.offset_width + column.ends.size)
            if column.has_value_buffer:
                self.buffer_count += 1
                self.body_size += padded(size_of_values(column))

    cdef uint32_t _write(self, uint8_t* message, int64_t rows) noexcept nogil:
        cdef int64_t body_at = metadata_size(self.node_count, self.buffer_count)
        cdef uint8_t* node = message + NODES_AT
        cdef BodyWriter writer = start_body(message, self.node_count, self.buffer_count)
        cdef const ColumnBuilder* column
        cdef int index
        write_fixed_metadata(message, rows, self.node_count, self.buffer_count, self.body_size)
        for index in range(self.column_count):
            column = &self.columns[index]
            if column.is_omitted:
                continue
            store_int64(node, column.length)
            store_int64(node + 8, column.null_count)
            node += 16
            if column.has_validity:
                write_buffer(&writer, 0, &column.validity)
            if column.offset_width:
                write_buffer(&writer, column.offset_width, &column.ends)
            if column.has_value_buffer:
                write_values(&writer, column)
        return crc32c_extend(crc32c_extend(0, writer.body, writer.size), message, body_at)
