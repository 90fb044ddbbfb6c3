# Copying rows of Arrow batches and of earlier messages directly into messages.
#
# Both kinds of source are read as arrays of Arrow's C data interface. A first pass measures each message, and a second
# one fills it. Both passes run the same functions, which write only if the column has its buffers.
#
# A batch is hostile input, and its memory can change at any time. The interface has no sizes of buffers, so those come
# from pyarrow. `check_exported` compares them with the length of each array, and `copy_offsets` with each offset.
#
# Uses memory.pxi: Bounds, Buffer, Input, MIN_BYTES_WITHOUT_GIL, Span, append, bit_at, fail_invalid, fail_too_large,
#   load_int64, load_offset, store_int64, wrapping_add
# Uses utf8.pxi: is_utf8
# Uses arrow_writer.pxi: BodyWriter, NODES_AT, metadata_size, place_buffer, start_body, write_fixed_metadata
# Uses arrow_reader.pxi: Column, MAX_NODE_LENGTH, Message, open_column, open_message
# Uses fields.pxi: Field, FieldTable, KIND_BOOLEAN, KIND_LIST, KIND_NULL, KIND_STRING, KIND_STRUCT, has_values,
#   value_bits

# The interface's `ArrowArray`.
cdef struct ExportedArray:
    int64_t length
    int64_t null_count
    int64_t offset
    int64_t buffer_count
    int64_t child_count
    const uint8_t** buffers
    const ExportedArray** children
    const ExportedArray* dictionary
    void (*release)(ExportedArray*) noexcept nogil
    void* private_data


# An array for a field node of a message.
cdef struct MessageArray:
    ExportedArray array
    const uint8_t* buffers[3]


# One field node of a message. The buffers are NULL during the first pass.
cdef struct CopiedColumn:
    int64_t length
    int64_t null_count
    int64_t end  # The last offset.
    int64_t measured_end
    uint8_t* validity  # It stays NULL if the column has no nulls.
    uint8_t* offsets
    uint8_t* values


# Rows of one batch that go to one message.
cdef struct Selection:
    const ExportedArray* batch
    const int64_t* offset_limits  # For each field node with offsets, the number of bytes or items that it really has.
    CopiedColumn* columns
    const uint8_t* rows  # The row numbers as int64, or NULL for all rows.
    int64_t count


# Ranges of an array. Their positions are relative to `base`.
cdef struct Ranges:
    const Bounds* items
    int64_t count
    int64_t base
    int64_t length  # The total of all ranges.


cdef inline int128 min_child_length(const Field* field, int128 length) noexcept nogil:
    return 0 if field.offset_width else length * field.list_size if field.kind == KIND_LIST else length


cdef int check_exported(
    const Field* field, const ExportedArray* array, int128 min_length, object buffers, int64_t* offset_limits
) except -1:
    """Checks that the buffers and the children of an array are large enough for its length, and sets `offset_limits`.

    `buffers` is an iterator over the result of pyarrow's `Array.buffers`, in which a parent precedes its children.
    """
    cdef int128 end = <int128>array.offset + array.length
    cdef int position
    if array.offset < 0 or array.length < min_length or end > MAX_NODE_LENGTH:
        fail_short_buffer()
    if array.child_count != field.child_count or array.buffer_count != count_buffers(field):
        raise ValueError("The table has another schema than the copier.")
    cdef int64_t bitmap_size = next_buffer_size(buffers)
    cdef int64_t offsets_size = next_buffer_size(buffers) if field.offset_width else 0
    cdef int64_t values_size = next_buffer_size(buffers) if has_values(field) else 0
    if array.length and field.kind != KIND_NULL:  # An empty array need not have buffers.
        if array.buffers[0] != NULL and 8 * <int128>bitmap_size < end:
            fail_short_buffer()
        if offsets_size < field.offset_width * (end + 1) or 8 * <int128>values_size < value_bits(field) * end:
            fail_short_buffer()

    min_length = min_child_length(field, end)
    for position in range(field.child_count):
        check_exported(&field.children[position], array.children[position], min_length, buffers, offset_limits)
    if field.offset_width:
        offset_limits[field.node] = array.children[0].length if field.child_count else values_size
    return 0


cdef inline int count_buffers(const Field* field) noexcept nogil:
    return 0 if field.kind == KIND_NULL else 1 + (field.offset_width > 0) + has_values(field)


cdef inline int64_t next_buffer_size(object buffers) except -1:
    buffer = next(buffers)
    return 0 if buffer is None else buffer.size


cdef int fail_short_buffer() except -1:
    return fail_invalid("A column of the table is too short. Table.validate(full=True) shows the damage.")


cdef inline void copy_bytes(uint8_t* target, const uint8_t* source, int64_t size) noexcept nogil:
    """Is `memcpy` without a call for the size of a usual value. The two copies of a constant size can overlap."""
    if 8 <= size <= 16:
        memcpy(target, source, 8)
        memcpy(target + size - 8, source + size - 8, 8)
    elif 4 <= size < 8:
        memcpy(target, source, 4)
        memcpy(target + size - 4, source + size - 4, 4)
    elif size:
        memcpy(target, source, size)


cdef int64_t copy_bits(uint8_t* target, int64_t at, const uint8_t* source, Ranges ranges) noexcept nogil:
    """Copies bits into a zeroed bitmap, or only reads them if `target` is NULL. Returns how many of them are set.

    A `source` of NULL has all bits set.
    """
    cdef int64_t index, start, end, size, set_bits = 0
    cdef unsigned int bits
    for index in range(ranges.count):
        start, end = ranges.base + ranges.items[index].start, ranges.base + ranges.items[index].end
        while start < end:
            size = min(end - start, 8 - max(start & 7, at & 7))  # These bits are within one byte on both sides.
            bits = (0xFF if source == NULL else source[start >> 3] >> (start & 7)) & ((1 << size) - 1)
            if target != NULL:
                target[at >> 3] |= bits << (at & 7)
            set_bits += bits if size == 1 else count_bits(bits)
            start += size
            at += size
    return set_bits


cdef void copy_values(uint8_t* target, const uint8_t* source, Ranges ranges, int64_t width) noexcept nogil:
    cdef int64_t index, size
    for index in range(ranges.count):
        size = (ranges.items[index].end - ranges.items[index].start) * width
        copy_bytes(target, source + (ranges.base + ranges.items[index].start) * width, size)
        target += size


cdef inline bint is_null_row(const ExportedArray* array, Ranges ranges, int64_t index) noexcept nogil:
    """Returns whether a range is one null. Like Arrow's `take`, the copy omits any value that such a null hides."""
    cdef Bounds rows = ranges.items[index]
    if not array.null_count or array.buffers[0] == NULL:
        return False
    return rows.end == rows.start + 1 and not bit_at(array.buffers[0], ranges.base + rows.start)


cdef void clear_nulls(uint8_t* values, const ExportedArray* array, Ranges ranges, int64_t width) noexcept nogil:
    cdef int64_t index
    for index in range(ranges.count if array.null_count else 0):
        if is_null_row(array, ranges, index):
            memset(values, 0, width)
        values += (ranges.items[index].end - ranges.items[index].start) * width


cdef inline int write_ends(
    uint8_t* target, const uint8_t* source, int width, Bounds rows, Bounds content, int64_t new_start
) except -1 nogil:
    """Writes the offset at which each row ends after `content` has moved to `new_start`. The offsets must ascend."""
    cdef int64_t row, offset, moved, previous = content.start, shift = new_start - content.start
    if rows.start == rows.end:
        return 0
    for row in range(rows.start + 1, rows.end):
        offset = load_offset(source, width, row)
        if offset < previous:
            fail_invalid_offsets()
        moved = wrapping_add(offset, shift)
        memcpy(target, &moved, width)
        target += width
        previous = offset
    moved = content.end + shift
    memcpy(target, &moved, width)
    return 0 if previous <= content.end else fail_invalid_offsets()


cdef int64_t copy_offsets(
    CopiedColumn* column, const ExportedArray* array, int width, int64_t limit, Ranges ranges, Bounds* contents
) except -1 nogil:
    """Copies offsets, fills `contents` with the ranges of their bytes or items, and returns the total of those."""
    cdef const uint8_t* source = array.buffers[1] + ranges.base * width
    cdef uint8_t* target = column.offsets
    cdef int64_t index, first, last, end = column.end
    cdef Bounds rows
    if target != NULL:
        target += (column.length + 1) * width
    for index in range(ranges.count):
        rows = ranges.items[index]
        first, last = load_offset(source, width, rows.start), load_offset(source, width, rows.end)
        if not 0 <= first <= last <= limit:
            fail_invalid_offsets()
        if is_null_row(array, ranges, index):
            first = last
        if last - first > (INT32_MAX if width == 4 else MAX_NODE_LENGTH) - end:
            fail_too_large("A column of the batch has 2 GiB or more. Send less at once.")
        if target != NULL:
            if width == 4:  # A constant width gives each loop its own instructions.
                write_ends(target, source, 4, rows, Bounds(first, last), end)
            else:
                write_ends(target, source, 8, rows, Bounds(first, last), end)
            target += (rows.end - rows.start) * width
        contents[index] = Bounds(first, last)
        end += last - first
    if target != NULL and end > column.measured_end:
        fail_changed_table()
    return end - column.end


cdef int fail_invalid_offsets() except -1 nogil:
    return fail_invalid("A column of the table has invalid offsets. Table.validate(full=True) shows the damage.")


cdef int fail_changed_table() except -1 nogil:
    return fail_invalid("The memory of the table was changed while the producer copied it.")


cdef enum:
    MAX_RANGES = 128  # Each level of a nested column has this many on the stack.


cdef int copy_field(
    const Selection* selection, const Field* field, const ExportedArray* array, Ranges ranges
) except -1 nogil:
    """Appends at most `MAX_RANGES` ranges of a field and of its children."""
    cdef CopiedColumn* column = &selection.columns[field.node]
    cdef Bounds[MAX_RANGES] bounds
    cdef Ranges contents = Ranges(&bounds[0], ranges.count, 0, 0)
    cdef int64_t index, limit
    if ranges.length == 0:  # An empty array need not have buffers.
        return 0
    if (<int128>column.length + ranges.length) * max(1, field.value_width) > MAX_NODE_LENGTH:
        fail_too_large("A column of the batch has too many values. Send less at once.")
    ranges.base += array.offset
    if field.kind == KIND_NULL or array.null_count == array.length:
        column.null_count += ranges.length
    elif array.null_count:
        column.null_count += ranges.length - copy_bits(column.validity, column.length, array.buffers[0], ranges)
    elif column.validity != NULL:
        copy_bits(column.validity, column.length, NULL, ranges)

    if field.offset_width:
        limit = selection.offset_limits[field.node]
        contents.length = copy_offsets(column, array, field.offset_width, limit, ranges, bounds)
        if column.values != NULL and contents.length:
            copy_values(column.values + column.end, array.buffers[2], contents, 1)
        column.end += contents.length
    elif field.kind == KIND_LIST:
        for index in range(ranges.count):
            bounds[index].start = ranges.items[index].start * field.list_size
            bounds[index].end = ranges.items[index].end * field.list_size
        contents.base = ranges.base * field.list_size
        contents.length = ranges.length * field.list_size
    elif field.kind == KIND_STRUCT:
        contents = ranges
    elif column.values != NULL and field.kind == KIND_BOOLEAN:
        copy_bits(column.values, column.length, array.buffers[1], ranges)
    elif column.values != NULL and field.value_width:
        copy_values(column.values + column.length * field.value_width, array.buffers[1], ranges, field.value_width)
        clear_nulls(column.values + column.length * field.value_width, array, ranges, field.value_width)
    column.length += ranges.length
    for index in range(field.child_count):
        copy_field(selection, &field.children[index], array.children[index], contents)
    return 0


cdef int copy_selection(const Field* root, const Selection* selection) except -1 nogil:
    cdef const ExportedArray* batch = selection.batch
    cdef Bounds[MAX_RANGES] bounds
    cdef Ranges ranges = Ranges(&bounds[0], 1, batch.offset, batch.length)
    cdef int64_t index, row, done = 0
    bounds[0] = Bounds(0, batch.length)
    while done < selection.count:
        if selection.rows != NULL:
            ranges.count = ranges.length = min(selection.count - done, <int64_t>MAX_RANGES)
            for index in range(ranges.count):
                row = load_int64(selection.rows + 8 * (done + index))
                if not 0 <= row < batch.length:
                    fail_invalid("The table lacks a selected row.")
                bounds[index] = Bounds(row, row + 1)
        for index in range(root.child_count):
            copy_field(selection, &root.children[index], batch.children[index], ranges)
        done += ranges.length
    return 0


cdef void place_children(BodyWriter* writer, CopiedColumn* columns, const Field* parent) noexcept nogil:
    """Adds the buffers of the measured fields below a parent, in the order of a message."""
    cdef const Field* field
    cdef CopiedColumn* column
    cdef int64_t index, bitmap_size
    for index in range(parent.child_count):
        field = &parent.children[index]
        column = &columns[field.node]
        bitmap_size = (column.length + 7) // 8
        if field.kind == KIND_NULL:
            continue
        if column.null_count:
            column.validity = place_buffer(writer, bitmap_size, bitmap_size)
        else:
            place_buffer(writer, 0, 0)
        if field.offset_width:
            column.offsets = place_buffer(writer, (column.length + 1) * field.offset_width, field.offset_width)
        if field.kind == KIND_BOOLEAN:
            column.values = place_buffer(writer, bitmap_size, bitmap_size)
        elif has_values(field) and field.offset_width:
            column.values = place_buffer(writer, column.end, 0)
        elif has_values(field):
            column.values = place_buffer(writer, column.length * field.value_width, 0)
        place_children(writer, columns, field)


cdef bint has_valid_text(const CopiedColumn* columns, const Field* field) noexcept nogil:
    """Returns whether the copied strings of a field and of its children are UTF-8."""
    cdef const CopiedColumn* column = &columns[field.node]
    cdef int64_t index, start
    if field.kind == KIND_STRING and column.end:
        if not is_utf8(Span(column.values, column.end)):
            return False
        for index in range(column.length):  # No string may start in the middle of a character.
            start = load_offset(column.offsets, field.offset_width, index)
            if 0 <= start < column.end and column.values[start] & 0xC0 == 0x80:
                return False
    for index in range(field.child_count):
        if not has_valid_text(columns, &field.children[index]):
            return False
    return True


@cython.final
cdef class ExportedColumn:
    """Keeps the memory of an array that Arrow has exported."""

    cdef ExportedArray array

    def __dealloc__(self):
        if self.array.release != NULL:
            self.array.release(&self.array)


@cython.final
cdef class CopySource:
    """Keeps the memory of a record batch or a message whose buffers are large enough for its rows."""

    cdef FieldTable table
    cdef const ExportedArray* root
    cdef int64_t* offset_limits
    # These have an entry for each field of `table`. They describe the columns that Arrow has not exported.
    cdef MessageArray* arrays
    cdef const ExportedArray** children
    cdef list memory  # The objects that have the values of all arrays.

    def __cinit__(self, FieldTable table not None):
        self.table = table
        self.memory = []
        self.offset_limits = <int64_t*>calloc(table.node_count + 1, sizeof(int64_t))
        self.arrays = <MessageArray*>calloc(table.field_count, sizeof(MessageArray))
        self.children = <const ExportedArray**>calloc(table.field_count, sizeof(ExportedArray*))
        if self.offset_limits == NULL or self.arrays == NULL or self.children == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.offset_limits)
        free(self.arrays)
        free(self.children)

    cdef int open_batch(self, batch, int column_count) except -1:
        """Exports a record batch that has the first `column_count` columns of the table."""
        cdef Field row = self.table.fields[0]
        row.child_count = column_count
        rows = pyarrow.RecordBatch.to_struct_array(batch)
        self.root = self._export(&row, rows, 0)
        return 0

    cdef const ExportedArray* _export(self, const Field* field, array, int64_t min_length) except NULL:
        """Exports the Arrow array for a field, and checks the sizes of its buffers."""
        cdef ExportedColumn column = ExportedColumn()
        self.memory.append(column)
        array._export_to_c(<size_t>&column.array)  # `__arrow_c_array__` would also export the schema.
        check_exported(field, &column.array, min_length, iter(array.buffers()), self.offset_limits)
        return &column.array

    cdef int add_timestamps(self, int64_t timestamp) except -1:
        """Adds the last column to an exported batch that lacks it."""
        cdef const ExportedArray* batch = self.root
        cdef int position
        self._describe_timestamps(batch.offset + batch.length, timestamp)
        for position in range(batch.child_count):
            self.children[1 + position] = batch.children[position]
        self.root = &self._describe(self.table.fields, batch.length).array
        self.arrays[0].array.offset = batch.offset
        return 0

    cdef int open_values(self, list buffers, int64_t rows, int64_t timestamp) except -1:
        """Describes all columns but the last. Each is an Arrow array, or a buffer of values without nulls."""
        cdef const Field* row = self.table.fields
        cdef const Field* field
        cdef int128 length
        cdef Input values
        cdef int position
        if len(buffers) != row.child_count - 1 or rows < 0:
            raise ValueError("The table has another schema than the copier.")
        for position in range(row.child_count - 1):
            if isinstance(buffers[position], pyarrow.Array):
                self.children[1 + position] = self._export(&row.children[position], buffers[position], rows)
                continue
            field, length, values = &row.children[position], rows, Input(buffers[position])
            self.memory.append(values)
            if field.kind == KIND_LIST and not field.offset_width:
                self._describe(field, rows)
                field, length = field.children, min_child_length(field, rows)
            if field.offset_width or not has_values(field):
                raise ValueError("The table has another schema than the copier.")
            if length > MAX_NODE_LENGTH or 8 * <int128>values.span.size < value_bits(field) * length:
                fail_short_buffer()
            self._describe(field, <int64_t>length).buffers[1] = values.span.data
        self.root = &self._describe(row, rows).array
        return self._describe_timestamps(rows, timestamp)

    cdef int _describe_timestamps(self, int64_t rows, int64_t timestamp) except -1:
        """Describes a last column that has one timestamp in all rows."""
        cdef const Field* field = &self.table.fields[0].children[self.table.fields[0].child_count - 1]
        cdef int64_t row
        if field.value_width != 8:
            raise ValueError("The last column of the copier has no timestamps.")
        memory = PyBytes_FromStringAndSize(NULL, 8 * rows)
        self.memory.append(memory)
        cdef uint8_t* values = <uint8_t*>PyBytes_AS_STRING(memory)
        for row in range(rows):
            store_int64(values + 8 * row, timestamp)
        self._describe(field, rows).buffers[1] = values
        return 0

    cdef int open_stored(self, data) except -1:
        """Locates the columns of a message that the extension has written."""
        cdef Message message
        cdef Input stored = Input(data)
        self.memory.append(stored)
        open_message(&message, stored.span, self.table.node_count, self.table.buffer_count)
        self.root = &self._describe(self.table.fields, message.rows).array
        return self._open_children(&message, self.table.fields, message.rows)

    cdef int _open_children(self, const Message* message, const Field* parent, int128 min_length) except -1:
        cdef const Field* field
        cdef MessageArray* described
        cdef Column column
        cdef int position
        if min_length > MAX_NODE_LENGTH:
            fail_short_buffer()
        for position in range(parent.child_count):
            field = &parent.children[position]
            if field.kind == KIND_NULL:
                self._describe(field, load_int64(message.nodes + 16 * field.node))
                continue
            open_column(
                &column, message, field.node, field.buffer, <int64_t>min_length, field.offset_width, value_bits(field)
            )
            described = self._describe(field, column.length)
            if column.validity.size >= 0:
                described.array.null_count = load_int64(message.nodes + 16 * field.node + 8)
                described.buffers[0] = column.validity.data
            if field.offset_width:
                described.buffers[1] = column.offsets.data
            if has_values(field):
                described.buffers[count_buffers(field) - 1] = column.values.data
            self._open_children(message, field, min_child_length(field, column.length))
            if field.offset_width:
                self.offset_limits[field.node] = (
                    described.array.children[0].length if field.child_count else column.values.size
                )
        return 0

    cdef MessageArray* _describe(self, const Field* field, int64_t length) noexcept:
        """Returns the array of a field, without nulls and buffers. The children of a field are consecutive."""
        cdef MessageArray* described = &self.arrays[field - self.table.fields]
        described.array.length = length
        described.array.buffers = described.buffers
        described.array.children = self.children + (field.children - self.table.fields)
        self.children[field - self.table.fields] = &described.array
        return described


@cython.final
cdef class CopiedMessage:
    """One message that a `CopyOperation` writes."""

    cdef CopiedColumn* columns
    cdef int64_t rows
    cdef object data

    def __cinit__(self, int node_count):
        self.columns = <CopiedColumn*>calloc(node_count + 1, sizeof(CopiedColumn))
        if self.columns == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.columns)

    cdef int64_t measure(self, FieldTable table) noexcept:
        """Returns the size of the message after the first pass."""
        cdef BodyWriter writer = BodyWriter(NULL, NULL, 0)
        place_children(&writer, self.columns, table.fields)
        return metadata_size(table.node_count, table.buffer_count) + writer.size

    cdef int allocate(self, FieldTable table) except -1:
        """Writes the metadata of the measured columns, and prepares them for the second pass."""
        cdef int64_t index, size = self.measure(table), body_at = metadata_size(table.node_count, table.buffer_count)
        self.data = pyarrow.allocate_buffer(size)  # Unlike `malloc`, Arrow reuses large blocks.
        cdef uint8_t* message = <uint8_t*><size_t>self.data.address
        write_fixed_metadata(message, self.rows, table.node_count, table.buffer_count, size - body_at)
        cdef BodyWriter writer = start_body(message, table.node_count, table.buffer_count)
        place_children(&writer, self.columns, table.fields)
        cdef CopiedColumn* column
        for index in range(table.node_count):
            column = &self.columns[index]
            store_int64(message + NODES_AT + 16 * index, column.length)
            store_int64(message + NODES_AT + 16 * index + 8, column.null_count)
            column.measured_end = column.end
            column.length = column.null_count = column.end = 0
        return 0


@cython.final
cdef class CopyOperation:
    """The state of one call of a `CompiledTableCopier`."""

    cdef CompiledTableCopier copier
    cdef Buffer selections
    cdef dict messages
    cdef list owners  # The objects to which the selections point.

    def __cinit__(self, CompiledTableCopier copier):
        self.copier = copier
        self.messages = {}
        self.owners = []

    def __dealloc__(self):
        free(self.selections.data)

    cdef int select(self, CopySource source, partition, rows) except -1:
        """Adds some rows of a batch, or all of them for None, to the message of a partition."""
        cdef CopiedMessage message = self.messages.get(partition)
        if message is None:
            message = self.messages[partition] = CopiedMessage(self.copier.table.node_count)
        self.owners.append(source)
        cdef const ExportedArray* batch = source.root
        cdef Selection selection = Selection(batch, source.offset_limits, message.columns, NULL, batch.length)
        cdef bytes numbers
        if rows is not None:
            is_array = type(rows) is ndarray and rows.dtype is INT64
            numbers = (rows if is_array else types.row_array(rows)).tobytes()
            self.owners.append(numbers)
            selection.rows = numbers
            selection.count = len(numbers) // 8
        message.rows += selection.count
        return append(&self.selections, &selection, sizeof(Selection))

    cdef dict finish(self, int64_t max_size=INT64_MAX):
        """Returns the message of each partition, or no message if they exceed `max_size` bytes together."""
        cdef CopiedMessage message
        cdef int64_t index, size = 0
        self._run_pass()
        for message in self.messages.values():
            size += message.measure(self.copier.table)
        if size > max_size:
            return {}
        for message in self.messages.values():
            message.allocate(self.copier.table)
        if size < 8 * MIN_BYTES_WITHOUT_GIL:  # Copying is much faster than parsing.
            self._run_pass()
        else:
            with nogil:
                self._run_pass()
        for message in self.messages.values():
            for index in range(self.copier.table.node_count):
                if message.columns[index].end != message.columns[index].measured_end:
                    fail_changed_table()  # The message would contain uninitialized memory.
        return {partition: (<CopiedMessage>copied).data for partition, copied in self.messages.items()}

    cdef int _run_pass(self) except -1 nogil:
        cdef int64_t index
        for index in range(self.selections.size // <int64_t>sizeof(Selection)):
            copy_selection(self.copier.table.fields, <const Selection*>self.selections.data + index)
        return 0


cdef object INT64 = dtype("int64")


cdef class CompiledTableCopier:
    """Is the twin of `plain.TableCopier`."""

    cdef object schema
    cdef FieldTable table

    def __cinit__(self, schema):
        self.schema = schema
        self.table = FieldTable(layouts.describe_row(map(layouts.describe_field, schema)))

    cdef CopySource _open(self, table):
        cdef CopySource source = CopySource(self.table)
        if not isinstance(table, pyarrow.RecordBatch):
            source.open_stored(table)
        elif self.schema.equals(table.schema):
            source.open_batch(table, self.table.fields[0].child_count)
        else:
            raise ValueError("The table has another schema than the copier.")
        return source

    def snapshot(self, batch, int64_t max_size):
        return self._snapshot(batch, max_size, None, False)

    def snapshot_unchecked(self, batch, int64_t max_size, timestamp):
        try:
            batch.validate()
            return self._snapshot(batch, max_size, timestamp, True)
        except (pyarrow.ArrowException, InvalidRecord):
            return None

    cdef object _snapshot(self, batch, int64_t max_size, timestamp, bint checks_text):
        if batch.num_rows > max_size // 8:  # Each row has a timestamp.
            return None
        cdef CopySource source = CopySource(self.table)
        source.open_batch(batch, self.table.fields[0].child_count - (timestamp is not None))
        if timestamp is not None:
            source.add_timestamps(timestamp)
        return self._copy(source, max_size, checks_text)

    def snapshot_values(self, list buffers, int64_t rows, int64_t max_size, int64_t timestamp):
        if rows > max_size // 8:
            return None
        cdef CopySource source = CopySource(self.table)
        source.open_values(buffers, rows, timestamp)
        return self._copy(source, max_size, False)

    cdef object _copy(self, CopySource source, int64_t max_size, bint checks_text):
        cdef CopyOperation operation = CopyOperation(self)
        operation.select(source, 0, None)
        try:
            if not operation.finish(max_size):
                return None
        except RecordTooLarge:
            return None
        cdef CopiedMessage message = operation.messages[0]
        return None if checks_text and not has_valid_text(message.columns, self.table.fields) else message.data

    def distribute(self, table, assignment):
        cdef CopyOperation operation = CopyOperation(self)
        cdef CopySource source = self._open(table)
        for partition, rows in assignment:
            operation.select(source, partition, rows)
        return operation.finish()

    def write(self, tables):
        cdef CopyOperation operation = CopyOperation(self)
        for table in tables:
            operation.select(self._open(table), 0, None)
        return operation.finish()[0]

    def null_counts(self, message):
        cdef CopySource source = CopySource(self.table)
        cdef const Field* row = self.table.fields
        cdef int position
        source.open_stored(message)
        cdef const ExportedArray** columns = source.root.children
        return [
            columns[position].length if row.children[position].kind == KIND_NULL else columns[position].null_count
            for position in range(row.child_count)
        ]

    def time_range(self, message, int column):
        cdef CopySource source = CopySource(self.table)
        cdef const Field* row = self.table.fields
        if not 0 <= column < row.child_count or row.children[column].value_width != 8:
            raise ValueError("The column has no timestamps.")
        source.open_stored(message)
        cdef const uint8_t* times = source.root.children[column].buffers[1]
        cdef int64_t index, earliest = INT64_MAX, latest = -INT64_MAX
        for index in range(source.root.length):
            earliest, latest = min(earliest, load_int64(times + 8 * index)), max(latest, load_int64(times + 8 * index))
        return earliest, latest


def table_copier(schema):
    return CompiledTableCopier(schema)
