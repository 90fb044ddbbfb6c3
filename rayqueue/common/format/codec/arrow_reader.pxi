# Reading index entries, and the columns of uncompressed Arrow messages with the metadata that `ipc` describes.
#
# Uses memory.pxi: Bounds, Input, MIN_BYTES_WITHOUT_GIL, Span, bit_at, fail_corrupt, load_int32, load_int64,
#   load_uint16, null_span
# Uses arrow_writer.pxi: CRC_AT, CRC_END, METADATA_PATTERN, NODES_AT, ROWS_AT, VALUE_AT, metadata_size,
#   write_fixed_metadata

cdef int64_t MAX_NODE_LENGTH = ipc.MAX_NODE_LENGTH
cdef int64_t ENTRY_SIZE = batch_header.ENTRY_SIZE
cdef int64_t MIN_CRC_BYTES_WITHOUT_GIL = ipc.MIN_CRC_BYTES_WITHOUT_GIL
cdef uint32_t VALID_ENTRY_CRC = batch_header.VALID_ENTRY_CRC
cdef int FORMAT_VERSION = batch_header.FORMAT_VERSION
cdef int COMPRESSION_MASK = batch_header.COMPRESSION_MASK
cdef int LOG_APPEND_TIME = batch_header.LOG_APPEND_TIME
cdef int SPARSE_BATCH = batch_header.SPARSE_BATCH
cdef int HAS_KEYS = batch_header.HAS_KEYS
cdef int HAS_HEADERS = batch_header.HAS_HEADERS
cdef int HAS_TOMBSTONES = batch_header.HAS_TOMBSTONES
cdef int HAS_RESCUED = batch_header.HAS_RESCUED
cdef int LAYOUT_ATTRIBUTES = batch_header.LAYOUT_ATTRIBUTES

cdef enum:
    MAX_FIXED_METADATA = 512
    # Sizes of a value that are not a number of bits.
    VARIABLE_SIZE = 0
    NO_VALUES = -1

assert NODES_AT <= MAX_FIXED_METADATA


# Index entries


# The positions of fields in a packed entry.
cdef enum:
    ENTRY_BASE_OFFSET_AT = 0
    ENTRY_LAST_OFFSET_AT = 8
    ENTRY_POSITION_AT = 16
    ENTRY_MAX_TIMESTAMP_AT = 32
    ENTRY_LENGTH_AT = 48
    ENTRY_HEADER_LENGTH_AT = 52
    ENTRY_RECORD_COUNT_AT = 56
    ENTRY_CRC_AT = 60
    ENTRY_LEADER_EPOCH_AT = 64
    ENTRY_ATTRIBUTES_AT = 74
    ENTRY_SCHEMA_VERSION_AT = 76
    ENTRY_FORMAT_VERSION_AT = 78


# The fields of `batch_header.IndexEntry` that the codec needs.
cdef struct Entry:
    int64_t base_offset
    int64_t last_offset
    int64_t position
    int64_t max_timestamp
    uint32_t length
    uint32_t header_length
    int32_t record_count
    uint32_t crc
    int32_t leader_epoch
    uint16_t attributes
    uint16_t schema_version
    uint8_t format_version


cdef inline Entry entry_at(Span entries, int64_t index) noexcept nogil:
    cdef const uint8_t* packed = entries.data + index * ENTRY_SIZE
    cdef Entry entry
    entry.base_offset = load_int64(packed + ENTRY_BASE_OFFSET_AT)
    entry.last_offset = load_int64(packed + ENTRY_LAST_OFFSET_AT)
    entry.position = load_int64(packed + ENTRY_POSITION_AT)
    entry.max_timestamp = load_int64(packed + ENTRY_MAX_TIMESTAMP_AT)
    entry.length = <uint32_t>load_int32(packed + ENTRY_LENGTH_AT)
    entry.header_length = <uint32_t>load_int32(packed + ENTRY_HEADER_LENGTH_AT)
    entry.record_count = load_int32(packed + ENTRY_RECORD_COUNT_AT)
    entry.crc = <uint32_t>load_int32(packed + ENTRY_CRC_AT)
    entry.leader_epoch = load_int32(packed + ENTRY_LEADER_EPOCH_AT)
    entry.attributes = load_uint16(packed + ENTRY_ATTRIBUTES_AT)
    entry.schema_version = load_uint16(packed + ENTRY_SCHEMA_VERSION_AT)
    entry.format_version = packed[ENTRY_FORMAT_VERSION_AT]
    return entry


cdef inline Span message_of(Span data, Span entries, const Entry* entry) noexcept nogil:
    """Returns the message of one of the entries, or a null if it is incomplete."""
    cdef int128 start = <int128>entry.position - entry_at(entries, 0).position
    if start < 0 or start + entry.length > data.size:
        return null_span()
    return Span(data.data + <int64_t>start, entry.length)


def crc_of(data):
    cdef Input source = Input(data)
    cdef uint32_t crc
    if source.span.size < MIN_CRC_BYTES_WITHOUT_GIL:
        return crc32c_extend(0, source.span.data, source.span.size)
    with nogil:
        crc = crc32c_extend(0, source.span.data, source.span.size)
    return crc


cdef bint matches_crc(Span message, const Entry* entry) noexcept nogil:
    """Is the twin of `ipc.matches_crc`."""
    cdef const uint8_t* hex_digits = b"0123456789abcdef"
    cdef int digit
    if not CRC_END <= entry.header_length <= message.size:
        return False
    for digit in range(8):
        if message.data[CRC_AT + digit] != hex_digits[entry.crc >> (28 - 4 * digit) & 0xF]:
            return False
    cdef uint32_t crc = crc32c_extend(0, message.data + entry.header_length, message.size - entry.header_length)
    crc = crc32c_extend(crc32c_extend(crc, message.data, CRC_AT), METADATA_PATTERN + CRC_AT, CRC_END - CRC_AT)
    return crc32c_extend(crc, message.data + CRC_END, entry.header_length - CRC_END) == entry.crc


cdef int64_t count_intact(Span data, Span entries) noexcept nogil:
    cdef int64_t index, count = entries.size // ENTRY_SIZE
    cdef Entry entry
    for index in range(count):
        entry = entry_at(entries, index)
        if crc32c_extend(0, entries.data + index * ENTRY_SIZE, ENTRY_SIZE) != VALID_ENTRY_CRC:
            return index
        if entry.format_version != FORMAT_VERSION or not matches_crc(message_of(data, entries, &entry), &entry):
            return index
    return count


def count_intact_batches(data, entries):
    cdef Input messages = Input(data), index = Input(entries)
    cdef int64_t count
    if messages.span.size < 8 * MIN_BYTES_WITHOUT_GIL:  # A checksum is much faster than parsing.
        return count_intact(messages.span, index.span)
    with nogil:
        count = count_intact(messages.span, index.span)
    return count


# Messages


cdef struct Message:
    int64_t rows
    int64_t node_count
    int64_t buffer_count
    const uint8_t* nodes
    const uint8_t* buffers
    Span body


cdef bint parse_message(Message* message, Span data) noexcept nogil:
    """Locates the parts of a message. Returns false unless it is an uncompressed batch of exactly this size."""
    cdef uint8_t[MAX_FIXED_METADATA] expected
    if data.size < metadata_size(0, 0):
        return False
    message.rows = load_int64(data.data + ROWS_AT)
    message.node_count = load_int32(data.data + NODES_AT - 4)
    if message.rows < 0 or message.node_count < 0 or metadata_size(message.node_count, 0) > data.size:
        return False
    message.nodes = data.data + NODES_AT
    message.buffers = message.nodes + 16 * message.node_count + 8
    message.buffer_count = load_int32(message.buffers - 4)
    cdef int64_t body_at = metadata_size(message.node_count, message.buffer_count)
    if message.buffer_count < 0 or body_at > data.size or load_int32(message.buffers - 8) != 0:
        return False
    message.body = Span(data.data + body_at, data.size - body_at)
    write_fixed_metadata(expected, message.rows, message.node_count, message.buffer_count, message.body.size)
    if memcmp(data.data, expected, VALUE_AT) != 0:
        return False
    return memcmp(data.data + CRC_END, &expected[CRC_END], NODES_AT - CRC_END) == 0


cdef int open_message(Message* message, Span data, int64_t node_count, int64_t buffer_count) except -1 nogil:
    """Parses a message that must have the given number of field nodes and buffers."""
    if not parse_message(message, data):
        fail_corrupt("The metadata does not describe an uncompressed batch of this size.")
    if message.node_count != node_count or message.buffer_count != buffer_count:
        fail_corrupt("The batch does not have the columns of its topic.")
    return 0


cdef inline int open_buffer(Span* buffer, const Message* message, int64_t index, int128 min_size) except -1 nogil:
    if not 0 <= index < message.buffer_count:
        fail_corrupt("The batch does not have the columns of its topic.")
    cdef int64_t start = load_int64(message.buffers + 16 * index), size = load_int64(message.buffers + 16 * index + 8)
    if start < 0 or size < min_size or size > message.body.size - start:
        fail_corrupt("A buffer is outside the body or too short.")
    buffer[0] = Span(message.body.data + start, size)
    return 0


# Columns


# One field node of a message. Its buffers are large enough for `length` rows, but its offsets are not checked yet.
cdef struct Column:
    int64_t length
    Span validity  # It is null if the column has no nulls.
    Span offsets
    int offset_width
    Span values


cdef inline int open_column(
    Column* column,
    const Message* message,
    int64_t node,
    int64_t buffer,
    int64_t min_length,
    int offset_width,
    int64_t bits_per_value,
) except -1 nogil:
    """Locates the buffers of a field node whose type is not null. `buffer` is the position of the first one."""
    if not 0 <= node < message.node_count:
        fail_corrupt("The batch does not have the columns of its topic.")
    cdef int64_t length = load_int64(message.nodes + 16 * node), null_count = load_int64(message.nodes + 16 * node + 8)
    if not min_length <= length <= MAX_NODE_LENGTH or null_count < 0:
        fail_corrupt("A column has too few values.")
    column.length = length
    column.offset_width = offset_width
    column.validity = null_span()
    if null_count:
        open_buffer(&column.validity, message, buffer, (length + 7) // 8)
    if offset_width:
        buffer += 1
        open_buffer(&column.offsets, message, buffer, offset_width * (length + 1) if length else 0)
    if bits_per_value != NO_VALUES:
        open_buffer(&column.values, message, buffer + 1, (<int128>bits_per_value * length + 7) // 8)
    return 0


cdef inline bint is_null(const Column* column, int64_t row) noexcept nogil:
    return column.validity.size >= 0 and not bit_at(column.validity.data, row)


cdef inline int read_bounds(Bounds* bounds, const Column* column, int64_t row, int64_t limit) except -1 nogil:
    """Reads the range of a row's bytes or items, of which there are `limit` in total."""
    cdef const uint8_t* at = column.offsets.data + row * column.offset_width
    if column.offset_width == 4:
        bounds[0] = Bounds(load_int32(at), load_int32(at + 4))
    else:
        bounds[0] = Bounds(load_int64(at), load_int64(at + 8))
    if not 0 <= bounds.start <= bounds.end <= limit:
        fail_corrupt("The offsets of a column are out of order or out of range.")
    return 0


cdef inline int read_bytes(Span* value, const Column* column, int64_t row) except -1 nogil:
    """Reads a row of a string or binary column."""
    cdef Bounds bounds
    if is_null(column, row):
        value[0] = null_span()
    else:
        read_bounds(&bounds, column, row, column.values.size)
        value[0] = Span(column.values.data + bounds.start, bounds.end - bounds.start)
    return 0


cdef inline int64_t int64_at(const Column* column, int64_t row) noexcept nogil:
    return load_int64(column.values.data + 8 * row)
