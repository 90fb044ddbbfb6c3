# Checking the columns of an uncompressed message of any schema.
#
# The checker accepts the form that Arrow's writers produce, in which offsets start at 0 and a child has exactly the
# values of its parent. It declines everything else, whether that is valid or not, and Arrow then decides.
#
# Uses memory.pxi: Bounds, Declined, Input, Span, decline, fail_corrupt, load_int64, load_offset
# Uses utf8.pxi: is_utf8
# Uses arrow_reader.pxi: Column, MAX_NODE_LENGTH, Message, int64_at, is_null, open_column, open_message, read_bounds
# Uses fields.pxi: Field, FieldTable, KIND_DATE, KIND_DECIMAL, KIND_JSON, KIND_LIST, KIND_MAP, KIND_NULL, KIND_OPAQUE,
#   KIND_STRING, KIND_TIME, check_range, has_values, load_integer, value_bits

cdef int64_t MAX_VALUES_WITHOUT_BYTES = ipc.MAX_VALUES_WITHOUT_BYTES


cdef inline int64_t offset_at(const Column* column, int64_t index) noexcept nogil:
    return load_offset(column.offsets.data, column.offset_width, index)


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


cdef inline int read_items(
    Bounds* bounds, const Column* column, const Field* field, int64_t row, int64_t limit
) except -1 nogil:
    """Reads the range of the items in a row of a list or a map, which has `limit` items in total."""
    if field.offset_width:
        return read_bounds(bounds, column, row, limit)
    if <int128>field.list_size * (row + 1) > limit:
        fail_corrupt("A column has too few values.")
    bounds[0] = Bounds(field.list_size * row, field.list_size * (row + 1))
    return 0


cdef int check_tensors(const Column* column, const Column* items, const Field* field) except -1 nogil:
    """Checks that each tensor has the items of its shape, and that none of them is null."""
    cdef int64_t row, item
    cdef Bounds bounds
    for row in range(column.length):
        if is_null(column, row):
            continue
        read_items(&bounds, column, field, row, items.length)
        if bounds.end - bounds.start != field.list_size:
            decline()
        for item in range(bounds.start, bounds.end if items.validity.size >= 0 else 0):
            if is_null(items, item):
                decline()
    return 0


@cython.final
cdef class MessageChecker:
    """Locates and checks the columns that a `FieldTable` describes, in one message after the other."""

    cdef FieldTable table
    cdef Message message
    cdef Column* columns  # The position of a column is that of its field node.
    # These own the memory of the message after `check_object`.
    cdef object source
    cdef Input input

    def __cinit__(self, FieldTable table):
        self.table = table
        self.columns = <Column*>calloc(table.node_count + 1, sizeof(Column))
        if self.columns == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.columns)

    cdef int check(self, Span data) except -1 nogil:
        """Fills `message` and `columns`, or raises `Declined` or `CorruptRecord`."""
        open_message(&self.message, data, self.table.node_count, self.table.buffer_count)
        return self._check_columns()

    cdef int check_object(self, message) except -1:
        """Works like `check` for the bytes of a message, or for an `ipc.IpcMessage`."""
        self.source = message
        if type(message) is not ipc.IpcMessage:
            self.input = Input(message)
            return self.check(self.input.span)
        cdef bytes nodes = message.nodes, buffers = message.buffers
        cdef int64_t node_count = self.table.node_count, buffer_count = self.table.buffer_count
        if message.codec != "none" or message.length < 0:
            decline()
        if len(nodes) != 16 * node_count or len(buffers) != 16 * buffer_count:
            decline()
        self.input = Input(message.body)
        self.message = Message(message.length, node_count, buffer_count, nodes, buffers, self.input.span)
        return self._check_columns()

    cdef int _check_columns(self) except -1 nogil:
        cdef const Field* root = self.table.fields
        cdef int position
        self._check_buffers()
        for position in range(root.child_count):
            self._check_field(&root.children[position], self.message.rows)
        return 0

    cdef int _check_buffers(self) except -1 nogil:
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
        return check_tensors(column, &self.columns[field.children.node], field) if field.is_tensor else 0

    cdef inline bint has_nulls(self, const Field* field) noexcept nogil:
        cdef const Column* column = &self.columns[field.node]
        return column.length > 0 if field.kind == KIND_NULL else column.validity.size >= 0

    cdef int check_required_fields(self) except -1:
        """Declines a null in a required field at any depth, unless it is inside a null or belongs to no row."""
        cdef const Field* root = self.table.fields
        cdef int position
        for position in range(root.child_count):
            if self._has_required_nulls(&root.children[position]):
                self._check_required(&root.children[position], Bounds(0, self.message.rows))
        return 0

    cdef bint _has_required_nulls(self, const Field* field) noexcept:
        cdef int position
        for position in range(field.child_count):
            if self._has_required_nulls(&field.children[position]):
                return True
        return not field.nullable and self.has_nulls(field)

    cdef int _check_required(self, const Field* field, Bounds rows) except -1:
        cdef const Column* column = &self.columns[field.node]
        cdef int64_t row
        cdef int position
        cdef Bounds nested
        for row in range(rows.start, rows.end):
            if field.kind == KIND_NULL or is_null(column, row):
                if not field.nullable:
                    decline()
                continue
            nested = Bounds(row, row + 1)
            if field.kind in (KIND_LIST, KIND_MAP):
                read_items(&nested, column, field, row, self.columns[field.children.node].length)
            for position in range(field.child_count):
                self._check_required(&field.children[position], nested)
        return 0


cdef class CompiledBatchChecker:
    """Implements `types.BatchChecker`."""

    cdef FieldTable table
    cdef int timestamp_node

    def __cinit__(self, layout, timestamp_column):
        self.table = FieldTable(layout)
        (self.timestamp_node,) = [one.node for one in layout.row.children if one.name == timestamp_column]

    def check(self, message):
        cdef MessageChecker checker = MessageChecker(self.table)
        try:
            checker.check_object(message)
            checker.check_required_fields()
        except (Declined, CorruptRecord):
            return None

        cdef const Field* key = self.table.key_column
        cdef const Column* times = &checker.columns[self.timestamp_node]
        cdef int64_t row, null_keys = 0, low = INT64_MAX, high = -INT64_MAX - 1
        for row in range(times.length):
            low, high = min(low, int64_at(times, row)), max(high, int64_at(times, row))
            null_keys += key == NULL or is_null(&checker.columns[key.node], row)
        return (times.length, null_keys, low, high) if times.length else None


def batch_checker(layout, timestamp_column):
    cdef CompiledBatchChecker checker = CompiledBatchChecker(layout, timestamp_column)
    # The extension cannot check the precision of a decimal that is opaque to it.
    return None if any([field.kind == KIND_OPAQUE for field in checker.table.layouts]) else checker
