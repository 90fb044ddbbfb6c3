# Record messages, which have the default schema. `plain` describes their layout.
#
# Uses memory.pxi: Bounds, Input, Span, null_span
# Uses arrow_writer.pxi: ColumnBuilder, MessageBuilder, add_bytes, add_end, add_fixed, add_row, declare_column
# Uses arrow_reader.pxi: Column, Message, NO_VALUES, VARIABLE_SIZE, is_null, open_column, read_bounds, read_bytes

cdef enum:
    RECORD_NODES = 7
    RECORD_BUFFERS = 17
    HEADER_NODES = 4
    HEADER_BUFFERS = 9

# The position of each column's first field node and first buffer.
cdef enum:
    KEY_NODE_AT = 0
    KEY_BUFFER_AT = 0
    VALUE_NODE_AT = 1
    VALUE_BUFFER_AT = 3
    HEADERS_NODE_AT = 2
    HEADERS_BUFFER_AT = 6
    TIMESTAMP_NODE_AT = 6
    TIMESTAMP_BUFFER_AT = 15


# Writing


# The four consecutive field nodes of the headers column.
cdef struct HeaderBuilders:
    ColumnBuilder lists
    ColumnBuilder pairs
    ColumnBuilder names
    ColumnBuilder contents


# The builders for the fields of a record. They belong to a `MessageBuilder`.
cdef struct RecordBuilders:
    ColumnBuilder* keys
    ColumnBuilder* values
    HeaderBuilders* headers
    ColumnBuilder* timestamps


cdef RecordBuilders declare_records(MessageBuilder builder, int keys, int values, int headers, int timestamps) noexcept:
    """Declares the columns of records, which have their first field nodes at the given positions."""
    cdef ColumnBuilder* columns = builder.columns
    cdef RecordBuilders records = RecordBuilders(
        &columns[keys], &columns[values], <HeaderBuilders*>&columns[headers], &columns[timestamps]
    )
    declare_column(records.keys, 4, True)
    declare_column(records.values, 4, True)
    declare_column(&records.headers.lists, 4, False)
    declare_column(&records.headers.pairs, 0, False)
    declare_column(&records.headers.names, 4, True)
    declare_column(&records.headers.contents, 4, True)
    declare_column(records.timestamps, 0, True)
    return records


cdef inline RecordBuilders declare_default_schema(MessageBuilder builder) noexcept:
    return declare_records(builder, KEY_NODE_AT, VALUE_NODE_AT, HEADERS_NODE_AT, TIMESTAMP_NODE_AT)


cdef inline int add_header(HeaderBuilders* headers, Span name, Span content) except -1 nogil:
    add_bytes(&headers.names, name)
    add_bytes(&headers.contents, content)
    return add_row(&headers.pairs, True)


cdef inline int end_headers(HeaderBuilders* headers, bint has_headers) except -1 nogil:
    """Ends the headers of a record."""
    add_end(&headers.lists, headers.pairs.length)
    return add_row(&headers.lists, has_headers)


cdef int add_object(ColumnBuilder* column, object value) except -1:
    """Adds None or a bytes-like object to a binary column."""
    if value is None:
        return add_bytes(column, null_span())
    if type(value) is bytes:
        return add_bytes(column, Span(<const uint8_t*>PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value)))
    cdef Input source = Input(value)
    return add_bytes(column, source.span)


cdef int add_header_objects(HeaderBuilders* headers, object pairs) except -1:
    cdef Py_ssize_t size
    cdef const char* text
    cdef int64_t first = headers.pairs.length
    for name, content in pairs or ():
        text = PyUnicode_AsUTF8AndSize(name, &size)
        add_bytes(&headers.names, Span(<const uint8_t*>text, size))
        add_object(&headers.contents, content)
        add_row(&headers.pairs, True)
    return end_headers(headers, headers.pairs.length > first)


def write_message(keys, values, headers, times):
    cdef MessageBuilder builder = MessageBuilder(RECORD_NODES)
    cdef RecordBuilders records = declare_default_schema(builder)
    cdef Py_ssize_t row, count = len(values)
    cdef int64_t timestamp
    for row in range(count):
        add_object(records.keys, None if keys is None else PySequence_GetItem(keys, row))
        add_object(records.values, PySequence_GetItem(values, row))
        add_header_objects(records.headers, None if headers is None else PySequence_GetItem(headers, row))
        timestamp = PySequence_GetItem(times, row)
        add_fixed(records.timestamps, &timestamp, 8)
    return builder.finish(count)


# Reading


cdef struct HeaderColumns:
    Column lists
    Column pairs
    Column names
    Column contents


cdef int open_headers(HeaderColumns* headers, const Message* message, int64_t node, int64_t buffer) except -1 nogil:
    open_column(&headers.lists, message, node, buffer, message.rows, 4, NO_VALUES)
    open_column(&headers.pairs, message, node + 1, buffer + 2, 0, 0, NO_VALUES)
    open_column(&headers.names, message, node + 2, buffer + 3, headers.pairs.length, 4, VARIABLE_SIZE)
    return open_column(&headers.contents, message, node + 3, buffer + 6, headers.pairs.length, 4, VARIABLE_SIZE)


cdef inline int read_header_bounds(Bounds* pairs, const HeaderColumns* headers, int64_t row) except -1 nogil:
    if is_null(&headers.lists, row):
        pairs[0] = Bounds(0, 0)
        return 0
    return read_bounds(pairs, &headers.lists, row, headers.pairs.length)


cdef inline int read_header(Span* name, Span* content, const HeaderColumns* headers, int64_t pair) except -1 nogil:
    read_bytes(name, &headers.names, pair)
    if name.size < 0:
        name[0] = Span(NO_BYTES, 0)
    return read_bytes(content, &headers.contents, pair)


cdef struct RecordColumns:
    Column keys
    Column values
    HeaderColumns headers
    Column timestamps


cdef int open_records(RecordColumns* records, const Message* message) except -1 nogil:
    open_column(&records.keys, message, KEY_NODE_AT, KEY_BUFFER_AT, message.rows, 4, VARIABLE_SIZE)
    open_column(&records.values, message, VALUE_NODE_AT, VALUE_BUFFER_AT, message.rows, 4, VARIABLE_SIZE)
    open_headers(&records.headers, message, HEADERS_NODE_AT, HEADERS_BUFFER_AT)
    return open_column(&records.timestamps, message, TIMESTAMP_NODE_AT, TIMESTAMP_BUFFER_AT, message.rows, 0, 64)
