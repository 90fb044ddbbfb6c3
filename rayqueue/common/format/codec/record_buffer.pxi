# The records of a producer's open batch. `plain.RecordBuffer` documents the methods.
#
# `append` first checks and measures the record, then allocates, and only then changes the buffer. On its way to
# accepting a record, it runs no Python code, creates no object that could start the garbage collector, and keeps the
# GIL. So the arguments cannot change between these steps, and no thread, signal handler or finalizer sees a part of a
# record. The readers accept only a sealed buffer, whose memory no longer changes or moves.
#
# Uses memory.pxi: Buffer, Cursor, MIN_BYTES_WITHOUT_GIL, Span, append, bytes_or_none, cursor_of, extend,
#   fail_too_large, load_int32, release_large, reserve, reserve_large, span_of, store_int32, store_int64
# Uses arrow_writer.pxi: MIN_BORROWED_BYTES, MessageBuilder, add_borrowed_bytes, add_bytes, add_fixed
# Uses arrow_reader.pxi: HAS_HEADERS, HAS_KEYS
# Uses record_messages.pxi: HEADER_NODES, HeaderBuilders, RECORD_NODES, RecordBuilders, add_header,
#   declare_default_schema, declare_records, end_headers
# Uses fields.pxi: declare_fields
# Uses row_writer.pxi: CompiledRowWriter, EncodedRow

from posix.time cimport CLOCK_REALTIME, clock_gettime, timespec

from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA

cdef int64_t RECORD_OVERHEAD = types.RECORD_OVERHEAD
cdef int64_t HEADER_OVERHEAD = types.HEADER_OVERHEAD
cdef int64_t USUAL_TIMESTAMPS_START = types.USUAL_TIMESTAMPS.start
cdef int64_t USUAL_TIMESTAMPS_STOP = types.USUAL_TIMESTAMPS.stop


# A record is stored as this prefix, followed by its key, its value, and the name and the content of each header. Each
# of these parts is an int32 size, which is -1 for null, and the bytes. A large value of the type `bytes` is not copied.
# Its part has the size `SHARED_PART`, and then a `Span`.
cdef struct RecordPrefix:
    int64_t timestamp
    int64_t size  # It includes the prefix.
    int32_t partition  # It is -1 if the caller has not chosen one.
    int32_t header_count


cdef enum:
    SHARED_PART = -2


cdef struct TimeRange:
    int64_t smallest
    int64_t largest


# A pass over the parts of a new record. It only measures them if `output` is NULL.
cdef struct PartWriter:
    uint8_t* output
    int64_t part_count
    int64_t data_size
    int64_t saved_size  # The part of `data_size` that a shared value does not take in the buffer.


cdef inline bint put_part(PartWriter* writer, object part) except -1:
    """Adds None, `bytes` or a `str`. Returns false for anything else, and for invalid Unicode."""
    cdef const char* data = <const char*>NO_BYTES
    cdef Py_ssize_t size = 0
    if type(part) is bytes:
        data, size = PyBytes_AS_STRING(part), PyBytes_GET_SIZE(part)
    elif type(part) is str:
        try:
            data = PyUnicode_AsUTF8AndSize(part, &size)
        except UnicodeEncodeError:
            return False
    elif part is not None:
        return False
    if writer.output != NULL:
        store_int32(writer.output, -1 if part is None else <int32_t>size)
        memcpy(writer.output + 4, data, size)
        writer.output += 4 + size
    writer.part_count += 1
    writer.data_size += size
    return True


cdef inline bint is_shared(object value) noexcept:
    return type(value) is bytes and PyBytes_GET_SIZE(value) >= MIN_BORROWED_BYTES


cdef inline bint put_record_value(PartWriter* writer, object value) except -1:
    if not is_shared(value):
        return put_part(writer, value)
    cdef Span content = Span(<const uint8_t*>PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value))
    if writer.output != NULL:
        store_int32(writer.output, SHARED_PART)
        memcpy(writer.output + 4, &content, sizeof(Span))
        writer.output += 4 + sizeof(Span)
    writer.part_count += 1
    writer.data_size += content.size
    writer.saved_size += content.size - <int64_t>sizeof(Span)
    return True


cdef inline bint put_header(PartWriter* writer, object name, object content) except -1:
    return type(name) is str and put_part(writer, name) and put_part(writer, content)


cdef bint put_headers(PartWriter* writer, object headers) except -1:
    cdef Py_ssize_t position = 0
    cdef PyObject* name
    cdef PyObject* content
    if type(headers) is dict:
        while PyDict_Next(headers, &position, &name, &content):
            if not put_header(writer, <object>name, <object>content):
                return False
        return True
    if type(headers) is not list and type(headers) is not tuple:
        return False
    for position in range(len(headers)):
        pair = (<list>headers)[position] if type(headers) is list else (<tuple>headers)[position]
        if type(pair) is not tuple or len(<tuple>pair) != 2:
            return False
        if not put_header(writer, (<tuple>pair)[0], (<tuple>pair)[1]):
            return False
    return True


cdef inline bint put_parts(PartWriter* writer, object key, object value, object headers) except -1:
    return put_part(writer, key) and put_record_value(writer, value) and (headers is None or put_headers(writer, headers))


cdef inline bint is_integer_in(object number, int64_t start, int64_t stop, int64_t* result) except -1:
    cdef int overflow
    if type(number) is not int:
        return False
    result[0] = PyLong_AsLongLongAndOverflow(number, &overflow)
    return not overflow and start <= result[0] < stop


cdef inline int64_t current_time_ms() noexcept nogil:
    cdef timespec now
    clock_gettime(CLOCK_REALTIME, &now)
    return <int64_t>now.tv_sec * 1000 + now.tv_nsec // 1000000


cdef inline int pad_with_none(list objects, int64_t length) except -1:
    while len(objects) < length:
        objects.append(None)
    return 0


cdef inline const uint8_t* read_prefix(RecordPrefix* prefix, const uint8_t* record) noexcept nogil:
    """Returns the address of the record's first part."""
    memcpy(prefix, record, sizeof(RecordPrefix))
    return record + sizeof(RecordPrefix)


cdef inline Span next_buffered_part(const uint8_t** at) noexcept nogil:
    cdef Span part = Span(at[0] + 4, load_int32(at[0]))
    if part.size == SHARED_PART:
        at[0] = part.data + sizeof(Span)
        memcpy(&part, at[0] - sizeof(Span), sizeof(Span))
    else:
        at[0] = part.data + max(part.size, 0)
    return part


cdef int add_buffered_records(RecordBuilders* builders, Span records, TimeRange* times) except -1 nogil:
    """Adds records to a message. It widens `times` to include their timestamps."""
    cdef Cursor rest = cursor_of(records)
    cdef RecordPrefix prefix
    cdef Span name
    cdef int32_t _
    while rest.at < rest.end:
        rest.at = read_prefix(&prefix, rest.at)
        add_bytes(builders.keys, next_buffered_part(&rest.at))
        add_borrowed_bytes(builders.values, next_buffered_part(&rest.at))
        for _ in range(prefix.header_count):
            name = next_buffered_part(&rest.at)
            add_header(builders.headers, name, next_buffered_part(&rest.at))
        end_headers(builders.headers, prefix.header_count > 0)
        add_fixed(builders.timestamps, &prefix.timestamp, 8)
        times[0] = TimeRange(min(times.smallest, prefix.timestamp), max(times.largest, prefix.timestamp))
    return 0


cdef class RecordBuffer:
    cdef public int64_t room, timestamps_start, timestamps_stop
    cdef readonly int64_t count
    cdef bint stores_rows, is_sealed, has_partitions
    cdef Buffer records
    cdef Buffer timestamps
    cdef readonly CompiledRowWriter row_writer
    # A list ends with the last record that needs it, or with None. An allocation that failed can leave the latter.
    cdef list row_objects  # The rows of a typed topic, or the shared values.
    cdef list callback_objects

    def __cinit__(self, int64_t room, bint stores_rows=False):
        self.room = room
        self.timestamps_start = USUAL_TIMESTAMPS_START
        self.timestamps_stop = USUAL_TIMESTAMPS_STOP
        self.stores_rows = stores_rows
        self.row_objects = []
        self.callback_objects = []

    def __dealloc__(self):
        release_large(&self.records)
        free(self.timestamps.data)

    def append(self, value, key, partition, headers, timestamp, on_delivery, int64_t max_size, int64_t size=-1):
        cdef PartWriter writer = PartWriter(NULL, 0, 0, 0)
        cdef RecordPrefix prefix
        cdef int64_t chosen = -1
        cdef bint is_prepared = size >= 0
        cdef CompiledRowWriter value_writer = (<EncodedRow>value).writer if type(value) is EncodedRow else None
        if self.stores_rows and not is_prepared:
            # The caller must compare a key with the key column.
            if value_writer is None or (key is not None and value_writer.table.key_column != NULL):
                return -1
        stored_value = None if self.stores_rows else value
        if not put_parts(&writer, key, stored_value, headers):
            return -1
        if partition is not None and not is_integer_in(partition, 0, INT32_MAX, &chosen):
            return -1
        if on_delivery is not None and not PyCallable_Check(on_delivery):
            return -1
        if timestamp is None:
            prefix.timestamp = current_time_ms()
        elif not is_integer_in(
            timestamp,
            -INT64_MAX if is_prepared else self.timestamps_start,
            USUAL_TIMESTAMPS_STOP if is_prepared else self.timestamps_stop,
            &prefix.timestamp,
        ):
            return -1
        cdef int64_t header_count = writer.part_count // 2 - 1
        if not is_prepared:
            size = RECORD_OVERHEAD + HEADER_OVERHEAD * header_count + writer.data_size
            size += (<EncodedRow>value).size if self.stores_rows else 0
        if size > max_size or size > self.room or self.is_sealed:
            return -1
        prefix.size = sizeof(RecordPrefix) + 4 * writer.part_count + writer.data_size
        if prefix.size > INT32_MAX:
            fail_too_large("The record has 2 GiB or more. Send smaller records.")
        prefix.size -= writer.saved_size
        prefix.partition = <int32_t>chosen
        prefix.header_count = <int32_t>header_count

        cdef object row = self.count
        if self.records.capacity - self.records.size <= prefix.size:
            reserve(&self.records, prefix.size)
        if self.timestamps.capacity - self.timestamps.size <= 8:
            reserve(&self.timestamps, 8)
        if self.stores_rows or is_shared(value):
            pad_with_none(self.row_objects, self.count + 1)
        if on_delivery is not None:
            pad_with_none(self.callback_objects, self.count + 1)

        # Nothing can fail from here on.
        cdef uint8_t* record = extend(&self.records, prefix.size)
        memcpy(record, &prefix, sizeof(RecordPrefix))
        writer.output = record + sizeof(RecordPrefix)
        put_parts(&writer, key, stored_value, headers)
        store_int64(extend(&self.timestamps, 8), prefix.timestamp)
        if self.stores_rows or is_shared(value):
            self.row_objects[self.count] = value
        if self.stores_rows:
            self.row_writer = value_writer if self.count == 0 or value_writer is self.row_writer else None
        if on_delivery is not None:
            self.callback_objects[self.count] = on_delivery
        self.has_partitions |= partition is not None
        self.room -= size
        self.count += 1
        return row

    def seal(self):
        self.is_sealed = True

    cdef int _check_sealed(self) except -1:
        if not self.is_sealed:
            raise ValueError("The buffer must be sealed before it is read.")
        return 0

    def times(self):
        self._check_sealed()
        return memoryview(bytes_or_none(span_of(&self.timestamps))).cast("q")

    def callbacks(self):
        self._check_sealed()
        for callback in self.callback_objects:
            if callback is not None:
                return self.callback_objects[: self.count] + [None] * (self.count - len(self.callback_objects))
        return None

    def rows(self):
        self._check_sealed()
        return self.row_objects[: self.count] if self.stores_rows else []

    def keys(self, column=None):
        self._check_sealed()
        if column is not None:
            return [(<EncodedRow?>row).key(column) for row in self.rows()]
        cdef Cursor rest = cursor_of(span_of(&self.records))
        cdef RecordPrefix prefix
        cdef const uint8_t* part
        cdef list keys = []
        while rest.at < rest.end:
            part = read_prefix(&prefix, rest.at)
            keys.append(bytes_or_none(next_buffered_part(&part)))
            rest.at += prefix.size
        return keys

    def partitions(self):
        self._check_sealed()
        cdef Cursor rest = cursor_of(span_of(&self.records))
        cdef RecordPrefix prefix
        if not self.has_partitions:
            return None
        cdef list partitions = []
        while rest.at < rest.end:
            read_prefix(&prefix, rest.at)
            partitions.append(None if prefix.partition < 0 else prefix.partition)
            rest.at += prefix.size
        return partitions

    def select(self, rows):
        self._check_sealed()
        cdef Cursor rest = cursor_of(span_of(&self.records))
        cdef RecordBuffer selected = RecordBuffer(0, self.stores_rows)
        cdef RecordPrefix prefix
        cdef int64_t row, next_row = 0
        for row in rows:
            if not next_row <= row < self.count:
                raise IndexError(f"Row {row} is out of order or out of range.")
            while next_row <= row:
                read_prefix(&prefix, rest.at)
                rest.at += prefix.size
                next_row += 1
            append(&selected.records, rest.at - prefix.size, prefix.size)
            append(&selected.timestamps, &prefix.timestamp, 8)
            if self.row_objects:
                selected.row_objects.append(self.row_objects[row] if row < len(self.row_objects) else None)
            selected.count += 1
        selected.row_writer = self.row_writer
        selected.is_sealed = True
        return selected

    def size(self):
        self._check_sealed()
        cdef Cursor rest = cursor_of(span_of(&self.records))
        cdef RecordPrefix prefix
        cdef int64_t data_size, total = 0
        while rest.at < rest.end:
            read_prefix(&prefix, rest.at)
            data_size = prefix.size - <int64_t>sizeof(RecordPrefix) - 8 * (1 + <int64_t>prefix.header_count)
            total += RECORD_OVERHEAD + HEADER_OVERHEAD * prefix.header_count + data_size
            rest.at += prefix.size
        for row in self.row_objects[: self.count]:
            if type(row) is EncodedRow:
                total += (<EncodedRow>row).size
            elif not self.stores_rows and row is not None:
                total += PyBytes_GET_SIZE(row) - <int64_t>sizeof(Span)
        return total

    def to_table(self):
        return pyarrow.ipc.read_record_batch(write_records([self], None)[0], DEFAULT_SCHEMA)


def write_buffers(buffers):
    cdef RecordBuffer first = <RecordBuffer?>buffers[0]
    return write_records(buffers, (<EncodedRow?>first.rows()[0]).writer if first.stores_rows else None)


cdef tuple write_records(object buffers, CompiledRowWriter writer):
    """Writes the columns of a typed topic with a writer, and otherwise those of the default schema."""
    cdef MessageBuilder builder = MessageBuilder(RECORD_NODES + (0 if writer is None else writer.table.node_count))
    cdef RecordBuilders builders
    cdef TimeRange times = TimeRange(INT64_MAX, -INT64_MAX)
    cdef RecordBuffer buffer
    cdef Span records
    cdef int first
    if writer is None:
        builders = declare_default_schema(builder)
    else:
        declare_fields(builder, writer.table)
        first = writer.table.node_count
        builders = declare_records(builder, first + 1, first + 2 + HEADER_NODES, first + 2, first)
    cdef tuple owners = tuple(buffers)  # The builder borrows their values.
    for item in owners:
        buffer = <RecordBuffer?>item
        buffer._check_sealed()
        records = span_of(&buffer.records)
        if writer is not None:
            add_encoded_rows(builder, writer, buffer)
        elif builders.values.values.data == NULL:
            reserve_large(&builders.values.values, records.size)
        if records.size < 8 * MIN_BYTES_WITHOUT_GIL:
            add_buffered_records(&builders, records, &times)
        else:
            with nogil:
                add_buffered_records(&builders, records, &times)
    cdef int optional_columns = 0 if writer is None else omit_unused_columns(&builders)
    message, crc = builder.finish(builders.values.length)
    return message, crc, times.smallest, times.largest, optional_columns


cdef int add_encoded_rows(MessageBuilder builder, CompiledRowWriter writer, RecordBuffer buffer) except -1:
    for row in buffer.rows():
        if (<EncodedRow?>row).writer is not writer:
            raise ValueError("The rows of one message must have the same writer.")
        (<EncodedRow>row).add_to(builder.columns)
    return 0


cdef int omit_unused_columns(RecordBuilders* builders) noexcept:
    """Omits the values, and the optional columns that no record of a typed topic uses. Returns the bits of the rest."""
    cdef HeaderBuilders* headers = builders.headers
    builders.values.is_omitted = True
    builders.keys.is_omitted = builders.keys.null_count == builders.keys.length
    if headers.pairs.length == 0:
        headers.lists.is_omitted = headers.pairs.is_omitted = True
        headers.names.is_omitted = headers.contents.is_omitted = True
    return (0 if builders.keys.is_omitted else HAS_KEYS) | (0 if headers.lists.is_omitted else HAS_HEADERS)
