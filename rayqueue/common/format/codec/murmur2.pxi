# Kafka's hash of a key.
#
# Uses memory.pxi: Input, MIN_BYTES_WITHOUT_GIL, Span, load_int32, load_int64, store_int32


cdef uint32_t hash_key(Span key) noexcept nogil:
    cdef uint32_t factor = 0x5BD1E995u
    cdef uint32_t word, state = 0x9747B28Cu ^ <uint32_t>key.size
    cdef int64_t index, words = key.size // 4
    for index in range(words):
        word = <uint32_t>load_int32(key.data + 4 * index) * factor
        state = (state * factor) ^ ((word ^ word >> 24) * factor)
    if key.size % 4:
        word = 0
        for index in range(key.size % 4):  # A call of `memcpy` would take longer than the rest of a short key.
            word |= <uint32_t>key.data[4 * words + index] << 8 * index
        state = (state ^ word) * factor
    state = (state ^ state >> 13) * factor
    return state ^ state >> 15


cdef bint hash_keys(Span keys, const uint8_t* offsets, int64_t count, uint8_t* hashes) noexcept nogil:
    """Returns false if the offsets are invalid."""
    cdef int64_t index, start, end
    for index in range(count):
        start, end = load_int64(offsets + 8 * index), load_int64(offsets + 8 * index + 8)
        if not 0 <= start <= end <= keys.size:
            return False
        store_int32(hashes + 4 * index, <int32_t>hash_key(Span(keys.data + start, end - start)))
    return True


def murmur2(key):
    cdef Input source = Input(key)
    return hash_key(source.span)


def murmur2_column(data, offsets):
    cdef Input keys = Input(data), positions = Input(offsets)
    cdef int64_t count = max(0, positions.span.size // 8 - 1)
    cdef bytes hashes = PyBytes_FromStringAndSize(NULL, 4 * count)
    cdef uint8_t* output = <uint8_t*>PyBytes_AS_STRING(hashes)
    cdef bint is_valid
    if positions.span.size < MIN_BYTES_WITHOUT_GIL:
        is_valid = hash_keys(keys.span, positions.span.data, count, output)
    else:
        with nogil:
            is_valid = hash_keys(keys.span, positions.span.data, count, output)
    if not is_valid:
        raise ValueError("The offsets of the keys are out of order or out of range.")
    return hashes
