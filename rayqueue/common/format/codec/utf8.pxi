# UTF-8 as RFC 3629 defines it, without overlong forms and without surrogates.
#
# Uses memory.pxi: Buffer, Cursor, Span, append_byte, cursor_of, extend, load_int64


cdef inline int multibyte_length(const uint8_t* at, const uint8_t* end) noexcept nogil:
    """Returns the length of the character that starts with a byte above 0x7F, or 0 if it is invalid."""
    cdef uint8_t first = at[0]
    cdef uint8_t lowest = 0xA0 if first == 0xE0 else 0x90 if first == 0xF0 else 0x80
    cdef uint8_t highest = 0x9F if first == 0xED else 0x8F if first == 0xF4 else 0xBF
    cdef int index, length = 2 if first < 0xE0 else 3 if first < 0xF0 else 4
    if first < 0xC2 or first > 0xF4 or end - at < length or not lowest <= at[1] <= highest:
        return 0
    for index in range(2, length):
        if at[index] & 0xC0 != 0x80:
            return 0
    return length


cdef bint is_utf8(Span text) noexcept nogil:
    cdef Cursor rest = cursor_of(text)
    cdef int length
    while rest.at < rest.end:
        if rest.end - rest.at >= 8 and not <uint64_t>load_int64(rest.at) & 0x8080808080808080ull:
            rest.at += 8  # These bytes are ASCII.
            continue
        length = 1 if rest.at[0] < 0x80 else multibyte_length(rest.at, rest.end)
        if length == 0:
            return False
        rest.at += length
    return True


cdef int append_code_point(Buffer* output, uint32_t code_point) except -1 nogil:
    if code_point < 0x80:
        return append_byte(output, code_point)
    cdef int index, length = 2 if code_point < 0x800 else 3 if code_point < 0x10000 else 4
    cdef uint8_t* character = extend(output, length)
    for index in range(length - 1, 0, -1):
        character[index] = 0x80 | code_point & 0x3F
        code_point >>= 6
    character[0] = (0xFF00 >> length) & 0xFF | code_point
    return 0
