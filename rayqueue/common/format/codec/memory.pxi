# Ranges of bytes, growing buffers, and errors.
#
# Uses no other include.

# A call keeps the GIL for less input than this, because getting the GIL back can take longer than the work.
cdef enum:
    MIN_BYTES_WITHOUT_GIL = 32 * 1024

cdef enum:
    MAX_SPARE_BYTES = 4 * 1024 * 1024


# Bytes that belong to another object. The size of a null is -1.
cdef struct Span:
    const uint8_t* data
    int64_t size


# The unread part of some bytes.
cdef struct Cursor:
    const uint8_t* at
    const uint8_t* end


# The positions from `start` up to `end`, which is excluded.
cdef struct Bounds:
    int64_t start
    int64_t end


# Memory that grows. It is empty if all fields are zero. Its owner must free `data`.
cdef struct Buffer:
    uint8_t* data
    int64_t size
    int64_t capacity


cdef class Input:
    """Keeps the memory of a bytes-like object in place while a function reads it."""

    cdef Py_buffer view
    cdef Span span

    def __cinit__(self, source):
        PyObject_GetBuffer(source, &self.view, PyBUF_SIMPLE)
        self.span = Span(<const uint8_t*>self.view.buf, self.view.len)
        if self.span.data == NULL:
            self.span.data = NO_BYTES

    def __dealloc__(self):
        PyBuffer_Release(&self.view)


class Declined(Exception):
    """The extension leaves this input to the Python code."""


cdef int decline() except -1 with gil:
    raise Declined


cdef int fail_corrupt(const char* message) except -1 with gil:
    raise CorruptRecord(message.decode())


cdef int fail_invalid(const char* message) except -1 with gil:
    raise InvalidRecord(message.decode())


cdef int fail_too_large(const char* message) except -1 with gil:
    raise RecordTooLarge(message.decode())


cdef int fail_out_of_memory() except -1 with gil:
    raise MemoryError


cdef inline Span null_span() noexcept nogil:
    return Span(NULL, -1)


cdef inline Span span_of(const Buffer* buffer) noexcept nogil:
    if buffer.data == NULL:
        return Span(NO_BYTES, 0)
    return Span(buffer.data, buffer.size)


cdef inline Cursor cursor_of(Span span) noexcept nogil:
    return Cursor(span.data, span.data + span.size)


cdef inline bint spans_are_equal(Span left, Span right) noexcept nogil:
    return left.size == right.size and (left.size <= 0 or memcmp(left.data, right.data, left.size) == 0)


cdef inline bytes bytes_or_none(Span span):
    return None if span.size < 0 else PyBytes_FromStringAndSize(<const char*>span.data, span.size)


cdef int reserve(Buffer* buffer, int64_t size) except -1 nogil:
    """Makes room for more than `size` further bytes."""
    cdef int64_t capacity = max(2 * buffer.capacity, buffer.size + size + 128)
    cdef void* data = realloc(buffer.data, capacity)
    if data == NULL:
        fail_out_of_memory()
    buffer.data = <uint8_t*>data
    buffer.capacity = capacity
    mark_unused(buffer.data + buffer.size, capacity - buffer.size)
    return 0


# The C library returns large blocks to the kernel, and touching new pages takes longer than a conversion. So one large
# buffer is kept for the next call. The GIL protects it.
cdef Buffer spare = Buffer(NULL, 0, 0)


cdef int reserve_large(Buffer* buffer, int64_t size) except -1:
    """Is `reserve` for an empty buffer that `release_large` frees."""
    global spare
    if size >= MIN_BYTES_WITHOUT_GIL:
        buffer[0], spare = spare, buffer[0]
    return reserve(buffer, size) if buffer.capacity <= size else 0


cdef void release_large(Buffer* buffer) noexcept:
    global spare
    if max(spare.capacity, MIN_BYTES_WITHOUT_GIL) < buffer.capacity <= MAX_SPARE_BYTES:
        buffer[0], spare = spare, Buffer(buffer.data, 0, buffer.capacity)
        mark_unused(spare.data, spare.capacity)
    free(buffer.data)


cdef inline uint8_t* extend(Buffer* buffer, int64_t size) except NULL nogil:
    """Adds `size` bytes to a buffer, and returns their address. The caller must fill them."""
    if buffer.capacity - buffer.size <= size:
        reserve(buffer, size)
    mark_used(buffer.data + buffer.size, size)
    buffer.size += size
    return buffer.data + buffer.size - size


cdef inline int append(Buffer* buffer, const void* data, int64_t size) except -1 nogil:
    if size > 0:
        memcpy(extend(buffer, size), data, size)
    return 0


cdef inline int append_byte(Buffer* buffer, uint8_t byte) except -1 nogil:
    extend(buffer, 1)[0] = byte
    return 0


cdef inline int append_repeated(Buffer* buffer, uint8_t byte, int64_t count) except -1 nogil:
    memset(extend(buffer, count), byte, count)
    return 0


cdef inline int append_bit(Buffer* bitmap, int64_t index, bint value) except -1 nogil:
    """Adds one bit to a bitmap that has `index` bits."""
    if index % 8 == 0:
        append_byte(bitmap, 0)
    bitmap.data[index // 8] |= (1 if value else 0) << (index % 8)
    return 0


cdef inline bint bit_at(const uint8_t* bitmap, int64_t index) noexcept nogil:
    return bitmap[index // 8] >> (index % 8) & 1


# Integers at addresses that need not be aligned.

cdef inline uint16_t load_uint16(const uint8_t* at) noexcept nogil:
    cdef uint16_t value
    memcpy(&value, at, 2)
    return value


cdef inline int32_t load_int32(const uint8_t* at) noexcept nogil:
    cdef int32_t value
    memcpy(&value, at, 4)
    return value


cdef inline int64_t load_int64(const uint8_t* at) noexcept nogil:
    cdef int64_t value
    memcpy(&value, at, 8)
    return value


cdef inline int64_t load_offset(const uint8_t* offsets, int width, int64_t index) noexcept nogil:
    return load_int32(offsets + 4 * index) if width == 4 else load_int64(offsets + 8 * index)


cdef inline void store_int32(uint8_t* at, int32_t value) noexcept nogil:
    memcpy(at, &value, 4)


cdef inline void store_int64(uint8_t* at, int64_t value) noexcept nogil:
    memcpy(at, &value, 8)


cdef inline int64_t wrapping_add(int64_t left, int64_t right) noexcept nogil:
    return <int64_t>(<uint64_t>left + <uint64_t>right)


cdef inline int64_t wrapping_subtract(int64_t left, int64_t right) noexcept nogil:
    return <int64_t>(<uint64_t>left - <uint64_t>right)


cdef inline int64_t padded(int64_t size) noexcept nogil:
    """Returns the size of a buffer in the body of an Arrow message."""
    return (size + 7) // 8 * 8
