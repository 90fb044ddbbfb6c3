# Kafka's records, which `plain` describes. The values are bytes in an untyped topic, and JSON in a typed one.
#
# Uses memory.pxi: Bounds, Buffer, Cursor, Input, MIN_BYTES_WITHOUT_GIL, Span, append, append_byte, bit_at,
#   bytes_or_none, cursor_of, decline, fail_corrupt, fail_invalid, null_span, release_large, reserve_large, span_of,
#   wrapping_add, wrapping_subtract
# Uses utf8.pxi: is_utf8
# Uses arrow_writer.pxi: ColumnBuilder, MessageBuilder, add_boolean, add_bytes, add_fixed, declare_column
# Uses arrow_reader.pxi: COMPRESSION_MASK, Column, ENTRY_SIZE, Entry, HAS_HEADERS, HAS_KEYS, HAS_RESCUED,
#   HAS_TOMBSTONES, LAYOUT_ATTRIBUTES, LOG_APPEND_TIME, Message, SPARSE_BATCH, VARIABLE_SIZE, entry_at, int64_at,
#   message_of, open_column, open_message, parse_message, read_bytes
# Uses record_messages.pxi: HEADER_BUFFERS, HEADER_NODES, HeaderBuilders, RECORD_BUFFERS, RECORD_NODES, RecordBuilders,
#   RecordColumns, add_header, declare_default_schema, declare_records, end_headers, open_headers, open_records,
#   read_header, read_header_bounds
# Uses fields.pxi: FieldTable
# Uses json_parser.pxi: JsonParser
# Uses json_writer.pxi: JsonWriter

cdef int64_t MAX_ITEMS_PER_BATCH = types.MAX_ITEMS_PER_BATCH
cdef int64_t MAX_OFFSET_DELTA = types.MAX_OFFSET_DELTA
cdef int64_t NO_TIMESTAMP = batch_header.NO_TIMESTAMP

cdef enum:
    MAX_VARINT_BYTES = 10
    # The columns `rescued_value` and `rescued_error` together.
    RESCUED_NODES = 2
    RESCUED_BUFFERS = 6


# From Kafka


cdef inline int read_varint(int64_t* number, Cursor* source) except -1 nogil:
    cdef uint64_t zigzag = 0
    cdef uint8_t byte
    cdef int position
    number[0] = 0
    for position in range(min(MAX_VARINT_BYTES, source.end - source.at)):
        byte = source.at[position]
        zigzag |= <uint64_t>(byte & 0x7F) << 7 * position
        if byte < 0x80:
            source.at += position + 1
            number[0] = <int64_t>(zigzag >> 1) ^ -<int64_t>(zigzag & 1)
            return 0
    return fail_invalid("A varint is incomplete or longer than ten bytes.")


cdef inline int take(Span* taken, Cursor* source, int64_t size) except -1 nogil:
    if not 0 <= size <= source.end - source.at:
        fail_invalid("The record batch is shorter than its lengths declare.")
    taken[0] = Span(source.at, size)
    source.at += size
    return 0


cdef inline int read_sized(Span* value, Cursor* source, bint is_nullable) except -1 nogil:
    """Reads a length and that many bytes."""
    cdef int64_t size
    read_varint(&size, source)
    if size < 0 and is_nullable:
        value[0] = null_span()
        return 0
    return take(value, source, size)


cdef inline int check_end(const Cursor* source) except -1 nogil:
    return 0 if source.at == source.end else fail_invalid("The record batch is longer than its lengths declare.")


cdef int fail_too_many_items() except -1 with gil:
    raise RecordTooLarge(f"A batch may have at most {MAX_ITEMS_PER_BATCH} records and headers.")


cdef class KafkaBatchReader:
    """Converts the records of one Kafka batch to an Arrow message.

    The message of a typed topic has the user's columns, the timestamps, and those optional columns that a record uses.
    """

    cdef MessageBuilder builder
    cdef RecordBuilders records
    cdef JsonParser parser  # It is None for an untyped topic.
    cdef ColumnBuilder* tombstones
    cdef bint has_tombstones
    cdef int64_t count, base_timestamp, now_ms, min_timestamp, max_timestamp, item_count
    cdef bint uses_append_time

    def __cinit__(self, int64_t count, int64_t base_timestamp, int64_t now_ms, bint uses_append_time):
        self.count = self.item_count = count
        self.base_timestamp = base_timestamp
        self.now_ms = now_ms
        self.uses_append_time = uses_append_time
        self.min_timestamp, self.max_timestamp = INT64_MAX, -INT64_MAX - 1

    cdef object read_untyped(self, data):
        cdef Input source = Input(data)
        self.builder = MessageBuilder(RECORD_NODES)
        self.records = declare_default_schema(self.builder)
        reserve_large(&self.records.values.values, source.span.size)
        self._read(source.span)
        return self._finish(0)

    cdef object read_typed(self, data, FieldTable table, int64_t max_null_bytes, bint needs_keys):
        cdef Input source = Input(data)
        cdef int timestamps = table.node_count
        self.builder = MessageBuilder(timestamps + RECORD_NODES)
        self.parser = JsonParser(table, self.builder, max_null_bytes)
        # The tombstones take the place of the values, which a typed topic does not store as bytes.
        self.records = declare_records(
            self.builder,
            keys=timestamps + 1,
            values=timestamps + 2 + HEADER_NODES,
            headers=timestamps + 2,
            timestamps=timestamps,
        )
        self.tombstones = self.records.values
        declare_column(self.tombstones, 0, True)
        self._read(source.span)
        if needs_keys and self.records.keys.null_count:
            decline()
        return self._finish(self._omit_unused_columns())

    cdef int _read(self, Span data) except -1:
        if data.size < MIN_BYTES_WITHOUT_GIL:
            return self._read_records(cursor_of(data))
        with nogil:
            self._read_records(cursor_of(data))
        return 0

    cdef object _finish(self, int optional_columns):
        message, crc = self.builder.finish(self.count)
        return ArrowBatch(message, crc, optional_columns, self.min_timestamp, self.max_timestamp, self.item_count)

    cdef int _omit_unused_columns(self) noexcept:
        """Returns the bits of the optional columns that remain."""
        cdef HeaderBuilders* headers = self.records.headers
        cdef bint has_keys = self.records.keys.null_count < self.count and self.parser.table.key_column == NULL
        cdef bint has_headers = headers.pairs.length > 0
        self.records.keys.is_omitted = not has_keys
        headers.lists.is_omitted = headers.pairs.is_omitted = not has_headers
        headers.names.is_omitted = headers.contents.is_omitted = not has_headers
        self.tombstones.is_omitted = not self.has_tombstones
        return HAS_KEYS * has_keys | HAS_HEADERS * has_headers | HAS_TOMBSTONES * self.has_tombstones

    cdef int _read_records(self, Cursor batch) except -1 nogil:
        cdef Span record
        cdef int64_t row
        for row in range(self.count):
            read_sized(&record, &batch, False)
            self._read_record(cursor_of(record), row)
        return check_end(&batch)

    cdef int _read_record(self, Cursor record, int64_t row) except -1 nogil:
        cdef Span attributes, key, value
        cdef int64_t timestamp, offset_delta
        take(&attributes, &record, 1)
        read_varint(&timestamp, &record)
        read_varint(&offset_delta, &record)
        read_sized(&key, &record, True)
        read_sized(&value, &record, True)
        self._read_headers(&record)
        check_end(&record)

        timestamp = wrapping_add(self.base_timestamp, timestamp)
        if self.uses_append_time or timestamp == NO_TIMESTAMP:
            timestamp = self.now_ms
        self.min_timestamp, self.max_timestamp = min(self.min_timestamp, timestamp), max(self.max_timestamp, timestamp)
        add_fixed(self.records.timestamps, &timestamp, 8)
        add_bytes(self.records.keys, key)
        if self.tombstones == NULL:
            return add_bytes(self.records.values, value)
        self.has_tombstones |= value.size < 0
        add_boolean(self.tombstones, value.size < 0)
        return self.parser.parse_record(row, key, value)

    cdef int _read_headers(self, Cursor* record) except -1 nogil:
        cdef int64_t index, count
        cdef Span name, content
        read_varint(&count, record)
        if count < 0:
            fail_invalid("A record has a negative number of headers.")
        if count > MAX_ITEMS_PER_BATCH - self.item_count:
            fail_too_many_items()
        self.item_count += count
        for index in range(count):
            read_sized(&name, record, False)
            if not is_utf8(name):
                fail_invalid("The key of a record header is not valid UTF-8.")
            read_sized(&content, record, True)
            add_header(self.records.headers, name, content)
        return end_headers(self.records.headers, count > 0)


def from_kafka(data, count, base_timestamp, now_ms, uses_append_time):
    return KafkaBatchReader(count, base_timestamp, now_ms, uses_append_time).read_untyped(data)


# To Kafka


cdef inline uint64_t zigzag_of(int64_t number) noexcept nogil:
    return (<uint64_t>number << 1) ^ <uint64_t>(number >> 63)


cdef inline int varint_size(int64_t number) noexcept nogil:
    cdef uint64_t zigzag = zigzag_of(number)
    cdef int size = 1
    while zigzag >= 0x80:
        zigzag >>= 7
        size += 1
    return size


cdef inline int write_varint(Buffer* output, int64_t number) except -1 nogil:
    cdef uint64_t zigzag = zigzag_of(number)
    while zigzag >= 0x80:
        append_byte(output, zigzag & 0x7F | 0x80)
        zigzag >>= 7
    return append_byte(output, zigzag)


cdef inline int64_t sized_size(Span value) noexcept nogil:
    return varint_size(value.size) + max(0, value.size)


cdef inline int write_sized(Buffer* output, Span value) except -1 nogil:
    write_varint(output, value.size)
    return append(output, value.data, value.size)


cdef inline bint can_share_batch(const Entry* first, const Entry* other) noexcept nogil:
    cdef int compared = LAYOUT_ATTRIBUTES | COMPRESSION_MASK | LOG_APPEND_TIME
    return (
        other.leader_epoch == first.leader_epoch
        and other.schema_version == first.schema_version
        and other.attributes & compared == first.attributes & compared
        and (other.max_timestamp == first.max_timestamp or not first.attributes & LOG_APPEND_TIME)
    )


cdef class KafkaBatchWriter:
    """Converts stored records to the records of one Kafka batch."""

    cdef JsonWriter json  # It is None for an untyped topic.
    cdef bint is_typed
    cdef int64_t max_bytes

    # The stored batch that is being read. An untyped topic has keys and headers whatever its attributes are.
    cdef Entry entry
    cdef Message message
    cdef RecordColumns records
    cdef Column tombstones, rescued_values, offsets
    cdef bint has_keys, has_headers

    # The result so far. `KafkaRun` describes these fields.
    cdef Buffer payload
    cdef Buffer headers  # The encoded headers of the current record.
    cdef int64_t count, base_offset, next_offset, base_timestamp, max_timestamp
    cdef Entry first

    def __cinit__(self, FieldTable table, int64_t max_bytes):
        self.is_typed = table is not None
        self.json = JsonWriter(table) if self.is_typed else None
        self.max_bytes = max_bytes
        self.base_offset = -1
        self.base_timestamp = self.max_timestamp = NO_TIMESTAMP

    def __dealloc__(self):
        release_large(&self.payload)
        free(self.headers.data)

    cdef int write(self, data, entries, int64_t offset) except -1:
        cdef Input messages = Input(data), index = Input(entries)
        reserve_large(&self.payload, max(0, min(self.max_bytes, messages.span.size)))
        # Small columns can have much JSON, so only the limit bounds the work for a typed topic.
        if self.max_bytes < MIN_BYTES_WITHOUT_GIL if self.is_typed else messages.span.size < MIN_BYTES_WITHOUT_GIL:
            return self._write_batches(messages.span, index.span, offset)
        with nogil:
            self._write_batches(messages.span, index.span, offset)
        return 0

    cdef object finish(self):
        return KafkaRun(
            bytes_or_none(span_of(&self.payload)),
            self.count,
            self.base_offset if self.count else -1,
            self.next_offset,
            self.base_timestamp,
            self.max_timestamp,
            self.first.leader_epoch,
            self.first.attributes & LOG_APPEND_TIME != 0,
        )

    cdef int _write_batches(self, Span data, Span entries, int64_t offset) except -1 nogil:
        cdef int64_t entry_count = entries.size // ENTRY_SIZE
        cdef int64_t index, row, middle, low = 0, high = entry_count
        while low < high:
            middle = (low + high) // 2
            if entry_at(entries, middle).last_offset < offset:
                low = middle + 1
            else:
                high = middle
        if low == entry_count:
            fail_corrupt("No batch contains the offset.")
        self.first = entry_at(entries, low)
        for index in range(low, entry_count):
            self.entry = entry_at(entries, index)
            if not can_share_batch(&self.first, &self.entry):
                break
            self._open(message_of(data, entries, &self.entry))
            for row in range(self._first_row_from(offset), self.message.rows):
                self.next_offset = self._offset_of(row)
                if not self._write_record(row):
                    return 0
            self.next_offset = wrapping_add(self.entry.last_offset, 1)
        return 0

    cdef int _open(self, Span data) except -1 nogil:
        """Locates the columns of the message of `entry`."""
        cdef int attributes = self.entry.attributes
        cdef int is_sparse = 1 if attributes & SPARSE_BATCH else 0
        cdef Message* message = &self.message
        if self.is_typed:
            self._open_typed(data, attributes, is_sparse)
        else:
            open_message(message, data, RECORD_NODES + is_sparse, RECORD_BUFFERS + 2 * is_sparse)
            open_records(&self.records, message)
            self.has_keys = self.has_headers = True
        if is_sparse:
            open_column(&self.offsets, message, message.node_count - 1, message.buffer_count - 2, message.rows, 0, 64)
        return 0

    cdef int _open_typed(self, Span data, int attributes, int is_sparse) except -1 nogil:
        cdef Message* message = &self.message
        cdef int64_t node = self.json.table.node_count, buffer = self.json.table.buffer_count
        if not parse_message(message, data):
            fail_corrupt("The metadata does not describe an uncompressed batch of this size.")
        self.json.open(message)
        open_column(&self.records.timestamps, message, node, buffer, message.rows, 0, 64)
        node += 1
        buffer += 2
        self.has_keys = attributes & HAS_KEYS
        self.has_headers = attributes & HAS_HEADERS
        if self.has_keys:
            open_column(&self.records.keys, message, node, buffer, message.rows, 4, VARIABLE_SIZE)
            node += 1
            buffer += 3
        if self.has_headers:
            open_headers(&self.records.headers, message, node, buffer)
            node += HEADER_NODES
            buffer += HEADER_BUFFERS
        if attributes & HAS_TOMBSTONES:
            open_column(&self.tombstones, message, node, buffer, message.rows, 0, 1)
            node += 1
            buffer += 2
        if attributes & HAS_RESCUED:
            open_column(&self.rescued_values, message, node, buffer, message.rows, 4, VARIABLE_SIZE)
            node += RESCUED_NODES
            buffer += RESCUED_BUFFERS
        if message.node_count != node + is_sparse or message.buffer_count != buffer + 2 * is_sparse:
            fail_corrupt("The batch does not have the columns of its topic.")
        return 0

    cdef inline int64_t _offset_of(self, int64_t row) noexcept nogil:
        if self.entry.attributes & SPARSE_BATCH:
            return int64_at(&self.offsets, row)
        return wrapping_add(self.entry.base_offset, row)

    cdef int64_t _first_row_from(self, int64_t offset) noexcept nogil:
        cdef int64_t middle, low = 0, high = self.message.rows
        while low < high:
            middle = (low + high) // 2
            if self._offset_of(middle) < offset:
                low = middle + 1
            else:
                high = middle
        return low

    cdef int _read_key_and_value(self, Span* key, Span* value, int64_t row) except -1 nogil:
        key[0] = value[0] = null_span()
        if self.has_keys:
            read_bytes(key, &self.records.keys, row)
        if not self.is_typed:
            return read_bytes(value, &self.records.values, row)
        if key.size < 0:
            self.json.read_key(key, row)
        if self.entry.attributes & HAS_RESCUED:
            read_bytes(value, &self.rescued_values, row)
        if value.size < 0 and not (self.entry.attributes & HAS_TOMBSTONES and bit_at(self.tombstones.values.data, row)):
            self.json.write_row(value, row)
        return 0

    cdef int _encode_headers(self, int64_t row) except -1 nogil:
        cdef Bounds pairs = Bounds(0, 0)
        cdef Span name, content
        cdef int64_t pair
        if self.has_headers:
            read_header_bounds(&pairs, &self.records.headers, row)
        self.headers.size = 0
        write_varint(&self.headers, pairs.end - pairs.start)
        for pair in range(pairs.start, pairs.end):
            read_header(&name, &content, &self.records.headers, pair)
            write_sized(&self.headers, name)
            write_sized(&self.headers, content)
        return 0

    cdef int _write_record(self, int64_t row) except -1 nogil:
        """Adds the row whose offset is `next_offset` to the payload. Returns false if it does not fit."""
        cdef Span key, value
        self._read_key_and_value(&key, &value, row)
        self._encode_headers(row)
        cdef int64_t timestamp = int64_at(&self.records.timestamps, row)
        if self.entry.attributes & LOG_APPEND_TIME:
            timestamp = self.entry.max_timestamp
        if self.count == 0:
            self.base_offset = self.next_offset
            self.base_timestamp = self.max_timestamp = timestamp

        cdef int64_t timestamp_delta = wrapping_subtract(timestamp, self.base_timestamp)
        cdef int64_t offset_delta = wrapping_subtract(self.next_offset, self.base_offset)
        cdef int64_t size = 1 + varint_size(timestamp_delta) + varint_size(offset_delta)
        size += sized_size(key) + sized_size(value) + self.headers.size
        cdef bint fits = self.payload.size + varint_size(size) + size <= self.max_bytes
        if self.count and not (fits and offset_delta <= MAX_OFFSET_DELTA):
            return False
        write_varint(&self.payload, size)
        append_byte(&self.payload, 0)
        write_varint(&self.payload, timestamp_delta)
        write_varint(&self.payload, offset_delta)
        write_sized(&self.payload, key)
        write_sized(&self.payload, value)
        append(&self.payload, self.headers.data, self.headers.size)
        self.count += 1
        self.max_timestamp = max(self.max_timestamp, timestamp)
        return True


def to_kafka(data, entries, offset, max_bytes):
    cdef KafkaBatchWriter writer = KafkaBatchWriter(None, max_bytes)
    writer.write(data, entries, offset)
    return writer.finish()
