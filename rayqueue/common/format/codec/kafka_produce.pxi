# The common form of Kafka's Produce request, and its response. `types.ProduceRequest` describes what is declined.
#
# Uses memory.pxi: Buffer, Cursor, Declined, Input, Span, append, append_byte, bytes_or_none, cursor_of, decline,
#   extend, span_of
# Uses utf8.pxi: is_utf8
# Uses kafka_records.pxi: MAX_ITEMS_PER_BATCH, check_end, take

cdef enum:
    PRODUCE_API_KEY = 0
    MIN_PRODUCE_VERSION = 3
    FIRST_LOG_START_VERSION = 5
    FIRST_ERROR_MESSAGE_VERSION = 8
    FIRST_FLEXIBLE_VERSION = 9
    FIRST_TOPIC_ID_VERSION = 13
    MAX_PRODUCE_VERSION = 13

cdef enum:
    TOPIC_ID_SIZE = 16
    MAX_STRING_SIZE = 32767
    KAFKA_MAGIC = 2

cdef tuple KAFKA_CODECS = types.KAFKA_CODECS


cdef inline int64_t read_big_endian(Cursor* source, int size) except? -1:
    """Reads a signed integer of `size` bytes."""
    cdef Span span
    cdef int index
    take(&span, source, size)
    cdef uint64_t number = <int64_t><signed char>span.data[0]
    for index in range(1, size):
        number = number << 8 | span.data[index]
    return <int64_t>number


cdef inline int write_big_endian(Buffer* output, int64_t number, int size) except -1:
    cdef uint8_t* start = extend(output, size)
    cdef int index
    for index in range(size):
        start[index] = <uint64_t>number >> 8 * (size - 1 - index) & 0xFF
    return 0


cdef object read_common_batch(Span batch, frame, const uint8_t* frame_start):
    """Returns the `KafkaBatch` of `records.read_batch`, or declines."""
    cdef Cursor header = cursor_of(batch)
    read_big_endian(&header, 8)  # The leader assigns the base offset.
    cdef int64_t length = read_big_endian(&header, 4)
    if length != header.end - header.at:
        decline()
    read_big_endian(&header, 4)  # It also assigns the leader epoch.
    if read_big_endian(&header, 1) != KAFKA_MAGIC:
        decline()
    cdef uint32_t crc = <uint32_t>read_big_endian(&header, 4)
    cdef Span checked = Span(header.at, header.end - header.at)
    cdef int64_t attributes = read_big_endian(&header, 2)
    if not 0 <= attributes < len(KAFKA_CODECS):  # The batch has an attribute other than its compression.
        decline()
    cdef int64_t last_offset_delta = read_big_endian(&header, 4)
    cdef int64_t base_timestamp = read_big_endian(&header, 8)
    read_big_endian(&header, 8)  # The conversion finds the largest timestamp.
    cdef int64_t producer_id = read_big_endian(&header, 8)
    cdef int64_t epoch = read_big_endian(&header, 2)
    cdef int64_t sequence = read_big_endian(&header, 4)
    cdef int64_t count = read_big_endian(&header, 4)
    if not 0 < count <= MAX_ITEMS_PER_BATCH or count != last_offset_delta + 1:
        decline()
    if producer_id < 0:
        producer_id = epoch = sequence = -1
    elif epoch < 0 or sequence < 0:
        decline()
    if crc32c_extend(0, checked.data, checked.size) != crc:
        decline()
    payload = frame[header.at - frame_start : header.end - frame_start]
    return KafkaBatch(KAFKA_CODECS[attributes], base_timestamp, producer_id, epoch, sequence, count, False, payload)


cdef class CompiledProduceRequest:
    """Implements `types.ProduceRequest`."""

    cdef readonly int acks, timeout_ms
    cdef readonly list batches
    cdef int version, correlation_id
    cdef int64_t batch_count
    cdef list topics  # For each topic of the request, its name or id as bytes, and the indexes of its partitions.

    cdef int read(self, frame, int64_t max_batches) except -1:
        cdef Input data = Input(frame)
        cdef Cursor source = cursor_of(data.span)
        cdef Span name, batch
        self.batches = []
        self.topics = []
        self._read_header(&source)
        if self._read_length(&source, 2) >= 0:  # The request has a transactional id.
            decline()
        self.acks, self.timeout_ms = read_big_endian(&source, 2), read_big_endian(&source, 4)
        if self.acks != -1 and self.acks != 1:
            decline()
        for _ in range(self._read_count(&source)):
            key = self._read_topic(&source, &name)
            indexes = []
            for _ in range(self._read_count(&source)):
                if len(self.batches) >= max_batches:
                    decline()
                index = read_big_endian(&source, 4)
                take(&batch, &source, self._read_length(&source, 4))
                self._skip_tagged_fields(&source)
                indexes.append(index)
                self.batches.append((key, index, read_common_batch(batch, frame, data.span.data)))
            self._skip_tagged_fields(&source)
            self.topics.append((bytes_or_none(name), indexes))
        self._skip_tagged_fields(&source)
        self.batch_count = len(self.batches)
        return check_end(&source)

    cdef int _read_header(self, Cursor* source) except -1:
        cdef Span client_id
        read_big_endian(source, 4)  # The connection has checked the size.
        if read_big_endian(source, 2) != PRODUCE_API_KEY:
            decline()
        self.version, self.correlation_id = read_big_endian(source, 2), read_big_endian(source, 4)
        if not MIN_PRODUCE_VERSION <= self.version <= MAX_PRODUCE_VERSION:
            decline()
        cdef int64_t client_id_size = read_big_endian(source, 2)
        take(&client_id, source, max(0, client_id_size))
        return self._skip_tagged_fields(source)

    cdef object _read_topic(self, Cursor* source, Span* name):
        """Returns the topic's name or id, and sets `name` to its bytes."""
        if self.version >= FIRST_TOPIC_ID_VERSION:
            take(name, source, TOPIC_ID_SIZE)
            return bytes_or_none(name[0])
        take(name, source, self._read_length(source, 2))
        if name.size > MAX_STRING_SIZE or not is_utf8(name[0]):
            decline()
        return PyUnicode_DecodeUTF8(<const char*>name.data, name.size, NULL)

    cdef int64_t _read_length(self, Cursor* source, int size) except? -1:
        """Reads the length of a string, bytes or an array. It is negative for a null.

        A flexible version stores the length plus one as an unsigned varint (KIP-482). The others use `size` bytes.
        """
        cdef int64_t byte, number = 0
        cdef int position
        if self.version < FIRST_FLEXIBLE_VERSION:
            return read_big_endian(source, size)
        for position in range(5):
            byte = read_big_endian(source, 1)
            number |= (byte & 0x7F) << 7 * position
            if byte >= 0:
                return number - 1
        return decline()

    cdef int64_t _read_count(self, Cursor* source) except -1:
        """Reads the length of an array, and declines an empty one."""
        cdef int64_t count = self._read_length(source, 4)
        return count if count > 0 else decline()

    cdef int _skip_tagged_fields(self, Cursor* source) except -1:
        """Reads the number of tagged fields, and declines if there are any."""
        if self.version >= FIRST_FLEXIBLE_VERSION and read_big_endian(source, 1) != 0:
            decline()
        return 0

    def write_response(self, list outcomes, int throttle_ms):
        cdef Buffer output = Buffer(NULL, 0, 0)
        if len(outcomes) != self.batch_count:
            raise ValueError(f"The request has {self.batch_count} batches, but there are {len(outcomes)} outcomes.")
        try:
            self._write_frame(&output, outcomes, throttle_ms)
            return bytes_or_none(span_of(&output))
        finally:
            free(output.data)

    cdef int _write_frame(self, Buffer* output, list outcomes, int throttle_ms) except -1:
        cdef bytes name
        cdef list indexes
        cdef int64_t size, position = 0
        write_big_endian(output, 0, 4)
        write_big_endian(output, self.correlation_id, 4)
        self._write_no_tagged_fields(output)
        self._write_length(output, len(self.topics), 4)
        for name, indexes in self.topics:
            if self.version < FIRST_TOPIC_ID_VERSION:
                self._write_length(output, len(name), 2)
            append(output, <const char*>name, len(name))
            self._write_length(output, len(indexes), 4)
            for index in indexes:
                self._write_partition(output, index, outcomes[position])
                position += 1
            self._write_no_tagged_fields(output)
        write_big_endian(output, throttle_ms, 4)
        self._write_no_tagged_fields(output)
        size, output.size = output.size, 0  # The frame starts with its size, which is known only now.
        write_big_endian(output, size - 4, 4)
        output.size = size
        return 0

    cdef int _write_partition(self, Buffer* output, int index, outcome) except -1:
        write_big_endian(output, index, 4)
        write_big_endian(output, outcome.error_code, 2)
        write_big_endian(output, outcome.base_offset, 8)
        write_big_endian(output, outcome.log_append_time, 8)
        if self.version >= FIRST_LOG_START_VERSION:
            write_big_endian(output, outcome.log_start_offset, 8)
        if self.version >= FIRST_ERROR_MESSAGE_VERSION:
            self._write_length(output, 0, 4)  # No record is to blame.
            self._write_error_message(output, outcome.error_message)
        return self._write_no_tagged_fields(output)

    cdef int _write_error_message(self, Buffer* output, str message) except -1:
        if message is None:
            return self._write_length(output, -1, 2)
        cdef bytes encoded = message.encode()[:MAX_STRING_SIZE].decode(errors="ignore").encode()
        self._write_length(output, len(encoded), 2)
        return append(output, <const char*>encoded, len(encoded))

    cdef int _write_length(self, Buffer* output, int64_t length, int size) except -1:
        """Is the inverse of `_read_length`."""
        cdef uint64_t number = length + 1
        if self.version < FIRST_FLEXIBLE_VERSION:
            return write_big_endian(output, length, size)
        while number >= 0x80:
            append_byte(output, number & 0x7F | 0x80)
            number >>= 7
        return append_byte(output, number)

    cdef int _write_no_tagged_fields(self, Buffer* output) except -1:
        return append_byte(output, 0) if self.version >= FIRST_FLEXIBLE_VERSION else 0


def read_produce_request(frame, max_batches):
    cdef CompiledProduceRequest request = CompiledProduceRequest()
    try:
        request.read(frame, max_batches)
    except (Declined, InvalidRecord):  # The functions that read past the end of the frame raise the second error.
        return None
    return request
