# The tokens of JSON (RFC 8259).
#
# The JSON code of the extension never reports what is wrong with a value. It *declines* whatever is invalid, and also
# some rare valid forms. The caller then uses `json_columns`, which defines the behaviour.
#
# Uses memory.pxi: Bounds, Buffer, Cursor, Span, append, append_byte, bytes_or_none, cursor_of, decline, extend,
#   load_int64, span_of, spans_are_equal
# Uses utf8.pxi: append_code_point, multibyte_length

cdef enum:
    MAX_JSON_DEPTH = 64
    MAX_DISTINCT_NAMES = 256  # The check for a repeated name compares each pair of names in an object.
    MAX_COPIED_DIGITS = 100
    QUOTE = 0x22
    BACKSLASH = 0x5C


# Reading


cdef inline int peek(Cursor* text) noexcept nogil:
    """Skips whitespace, and returns the next byte, or -1 at the end."""
    cdef uint8_t byte
    while text.at < text.end:
        byte = text.at[0]
        if byte != c' ' and byte != c'\n' and byte != c'\r' and byte != c'\t':
            return byte
        text.at += 1
    return -1


cdef inline bint accept(Cursor* text, uint8_t byte) noexcept nogil:
    """Skips the next byte if it has this value."""
    if text.at < text.end and text.at[0] == byte:
        text.at += 1
        return True
    return False


cdef inline int expect(Cursor* text, uint8_t byte) except -1 nogil:
    return 0 if accept(text, byte) else decline()


cdef inline bint accept_token(Cursor* text, uint8_t byte) noexcept nogil:
    peek(text)
    return accept(text, byte)


cdef inline int expect_token(Cursor* text, uint8_t byte) except -1 nogil:
    return 0 if accept_token(text, byte) else decline()


cdef inline bint accept_word(Cursor* text, const char* word, int size) noexcept nogil:
    if text.end - text.at >= size and memcmp(text.at, word, size) == 0:
        text.at += size
        return True
    return False


cdef inline int expect_end(const Cursor* text) except -1 nogil:
    return 0 if text.at == text.end else decline()


cdef inline int has_next_item(Cursor* text, int64_t count, uint8_t closing) except -1 nogil:
    """Reads the end of an array or an object that has `count` items so far, or else the comma before its next item."""
    if accept_token(text, closing):
        return False
    if count:
        expect(text, c',')
    return True


cdef inline Span read_digits(Cursor* text) noexcept nogil:
    cdef const uint8_t* start = text.at
    while text.at < text.end and c'0' <= text.at[0] <= c'9':
        text.at += 1
    return Span(start, text.at - start)


cdef struct Number:
    Span text
    bint is_negative
    Span whole  # The digits before the decimal point.
    Span fraction  # The digits after it. It is empty if there is no point.
    bint has_exponent


cdef int read_number(Cursor* text, Number* number) except -1 nogil:
    cdef const uint8_t* start = text.at
    number.is_negative = accept(text, c'-')
    number.whole = read_digits(text)
    if number.whole.size == 0 or (number.whole.size > 1 and number.whole.data[0] == c'0'):
        decline()
    number.fraction = Span(text.at, 0)
    if accept(text, c'.'):
        number.fraction = read_digits(text)
        if number.fraction.size == 0:
            decline()
    number.has_exponent = accept(text, c'e') or accept(text, c'E')
    if number.has_exponent:
        if not accept(text, c'+'):
            accept(text, c'-')
        if read_digits(text).size == 0:
            decline()
    number.text = Span(start, text.at - start)
    return 0


cdef inline int hex_value(uint8_t byte) except -1 nogil:
    if c'0' <= byte <= c'9':
        return byte - c'0'
    return (byte | 0x20) - c'a' + 10 if c'a' <= byte | 0x20 <= c'f' else decline()


cdef int read_hex(Cursor* text, int digits) except -1 nogil:
    cdef int index, value = 0
    if text.end - text.at < digits:
        decline()
    for index in range(digits):
        value = 16 * value + hex_value(text.at[index])
    text.at += digits
    return value


cdef int read_escape(Cursor* text, Buffer* output) except -1 nogil:
    """Decodes what follows a backslash."""
    cdef const uint8_t* letters = b'"\\/bfnrt'
    cdef const uint8_t* meanings = b'"\\/\b\f\n\r\t'
    cdef int index, low, code_point
    for index in range(8):
        if accept(text, letters[index]):
            return append_byte(output, meanings[index])
    expect(text, c'u')
    code_point = read_hex(text, 4)
    if 0xD800 <= code_point < 0xE000:
        low = read_hex(text, 4) if accept_word(text, b"\\u", 2) else 0
        if code_point >= 0xDC00 or not 0xDC00 <= low < 0xE000:
            decline()
        code_point = 0x10000 + ((code_point - 0xD800) << 10) + low - 0xDC00
    return append_code_point(output, code_point)


cdef inline bint is_plain_ascii(const uint8_t* eight_bytes) noexcept nogil:
    """Returns whether eight bytes are ASCII characters that a JSON string contains without an escape."""
    cdef uint64_t ones = 0x0101010101010101ull, word = <uint64_t>load_int64(eight_bytes)
    # A subtraction sets the high bit of a byte that is below the subtrahend.
    cdef uint64_t quotes = (word ^ ones * QUOTE) - ones, backslashes = (word ^ ones * BACKSLASH) - ones
    return (word | (word - ones * 0x20) | quotes | backslashes) & ones * 0x80 == 0


cdef inline int skip_characters(Cursor* text) except -1 nogil:
    """Skips the characters of a string up to the next quote or backslash."""
    cdef const uint8_t* at = text.at
    cdef int length
    while text.end - at >= 8 and is_plain_ascii(at):
        at += 8
    while at < text.end and at[0] != QUOTE and at[0] != BACKSLASH:
        length = 1 if 0x20 <= at[0] < 0x80 else multibyte_length(at, text.end)
        if length == 0:
            decline()
        at += length
    text.at = at
    return 0


cdef int read_string(Cursor* text, Buffer* scratch, Span* value) except -1 nogil:
    """Reads a string. The result points into the text, or into `scratch` if the string has an escape."""
    expect_token(text, QUOTE)
    cdef const uint8_t* start = text.at
    skip_characters(text)
    value[0] = Span(start, text.at - start)
    if accept(text, QUOTE):
        return 0
    scratch.size = 0
    while True:
        append(scratch, start, text.at - start)
        if accept(text, QUOTE):
            value[0] = span_of(scratch)
            return 0
        expect(text, BACKSLASH)
        read_escape(text, scratch)
        start = text.at
        skip_characters(text)


# Writing


cdef int write_escape(Buffer* output, uint8_t byte) except -1 nogil:
    cdef const uint8_t* letters = b'"\\bfnrt'
    cdef const uint8_t* meanings = b'"\\\b\f\n\r\t'
    cdef int index
    append_byte(output, BACKSLASH)
    for index in range(7):
        if byte == meanings[index]:
            return append_byte(output, letters[index])
    append(output, b"u00", 3)
    return write_hex(output, byte)


cdef inline int write_hex(Buffer* output, uint8_t byte) except -1 nogil:
    cdef const uint8_t* digits = b"0123456789abcdef"
    append_byte(output, digits[byte >> 4])
    return append_byte(output, digits[byte & 0xF])


cdef int write_string(Buffer* output, Span value) except -1 nogil:
    """Writes valid UTF-8 as a string, with the escapes that `json_columns.encode_json` uses."""
    cdef Cursor rest = cursor_of(value)
    cdef const uint8_t* start
    append_byte(output, QUOTE)
    while rest.at < rest.end:
        start = rest.at
        while rest.end - rest.at >= 8 and is_plain_ascii(rest.at):
            rest.at += 8
        while rest.at < rest.end and rest.at[0] >= 0x20 and rest.at[0] != QUOTE and rest.at[0] != BACKSLASH:
            rest.at += 1
        append(output, start, rest.at - start)
        if rest.at < rest.end:
            write_escape(output, rest.at[0])
            rest.at += 1
    return append_byte(output, QUOTE)


cdef bytes json_label(Span name):
    cdef Buffer output = Buffer(NULL, 0, 0)
    try:
        write_string(&output, name)
        return bytes_or_none(span_of(&output)) + b":"
    finally:
        free(output.data)


# Values of any type


cdef class JsonCopier:
    """Copies any JSON value in the compact form in which `json_columns` stores it."""

    cdef Buffer scratch
    # For each name in the objects that are being copied, its `Bounds` in the output.
    cdef Buffer names

    def __dealloc__(self):
        free(self.scratch.data)
        free(self.names.data)

    cdef int add_name(self, const Buffer* output, int64_t start, int64_t earlier_names) except -1 nogil:
        """Registers the name that ends the output. It must differ from the last `earlier_names` registered ones."""
        cdef Span name = Span(output.data + start, output.size - start)
        cdef Bounds* added = <Bounds*>extend(&self.names, sizeof(Bounds))
        cdef int64_t back
        added[0] = Bounds(start, output.size)
        if earlier_names >= MAX_DISTINCT_NAMES:
            decline()
        for back in range(1, earlier_names + 1):
            if spans_are_equal(name, Span(output.data + added[-back].start, added[-back].end - added[-back].start)):
                decline()
        return 0

    cdef void remove_names(self, int64_t count) noexcept nogil:
        self.names.size -= count * sizeof(Bounds)

    cdef int copy(self, Cursor* text, Buffer* output, int depth) except -1 nogil:
        cdef int first = peek(text)
        cdef const uint8_t* start = text.at
        cdef Span string
        if depth > MAX_JSON_DEPTH:
            decline()
        if first == c'{':
            return self._copy_object(text, output, depth)
        if first == c'[':
            return self._copy_array(text, output, depth)
        if first == QUOTE:
            read_string(text, &self.scratch, &string)
            return write_string(output, string)
        if not (accept_word(text, b"null", 4) or accept_word(text, b"true", 4) or accept_word(text, b"false", 5)):
            skip_compact_number(text)
        return append(output, start, text.at - start)

    cdef int _copy_array(self, Cursor* text, Buffer* output, int depth) except -1 nogil:
        cdef int64_t count = 0
        expect(text, c'[')
        append_byte(output, c'[')
        while has_next_item(text, count, c']'):
            if count:
                append_byte(output, c',')
            self.copy(text, output, depth + 1)
            count += 1
        return append_byte(output, c']')

    cdef int _copy_object(self, Cursor* text, Buffer* output, int depth) except -1 nogil:
        cdef int64_t start, count = 0
        cdef Span name
        expect(text, c'{')
        append_byte(output, c'{')
        while has_next_item(text, count, c'}'):
            if count:
                append_byte(output, c',')
            start = output.size
            read_string(text, &self.scratch, &name)
            write_string(output, name)
            self.add_name(output, start, count)
            expect_token(text, c':')
            append_byte(output, c':')
            self.copy(text, output, depth + 1)
            count += 1
        self.remove_names(count)
        return append_byte(output, c'}')


cdef int skip_compact_number(Cursor* text) except -1 nogil:
    """Skips a number that Python's `int` or `Decimal` writes with the same characters."""
    cdef Number number
    read_number(text, &number)
    if number.has_exponent or number.text.size > MAX_COPIED_DIGITS:
        decline()
    if number.whole.data[0] == c'0':
        if number.is_negative and number.fraction.size == 0:  # It becomes 0.
            decline()
        if number.fraction.size > 6 and memcmp(number.fraction.data, b"000000", 6) == 0:  # It gets an exponent.
            decline()
    return 0
