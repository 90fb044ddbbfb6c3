# Writing the rows of columns as JSON objects. `json_columns` defines the form of each type.
#
# Uses memory.pxi: Bounds, Buffer, Cursor, Span, append, append_byte, append_repeated, bit_at, cursor_of, decline,
#   extend, null_span, span_of
# Uses utf8.pxi: is_utf8
# Uses json_syntax.pxi: JsonCopier, QUOTE, accept, expect_end, peek, read_digits, write_hex, write_string
# Uses arrow_reader.pxi: Column, MAX_NODE_LENGTH, Message, is_null, open_column
# Uses calendar.pxi: Date, FIRST_DAY, LAST_DAY, MILLISECONDS_PER_DAY, SECONDS_PER_DAY, date_of, floor_divide,
#   floor_modulo
# Uses fields.pxi: Field, FieldTable, INTEGER_KEY_BYTES, KIND_BINARY, KIND_BOOLEAN, KIND_DATE, KIND_DECIMAL,
#   KIND_DURATION, KIND_FLOAT, KIND_INTEGER, KIND_JSON, KIND_LIST, KIND_MAP, KIND_NULL, KIND_STRING, KIND_STRUCT,
#   KIND_TIME, KIND_TIMESTAMP, KIND_UUID, integer_key, load_integer, read_content, value_bits
# Uses arrow_checker.pxi: read_items
# Uses json_parser.pxi: UUID_BYTES


# Numbers


cdef int write_digits(Buffer* output, uint128 magnitude, int min_digits) except -1 nogil:
    """Writes a number with leading zeros. `min_digits` must be at most 39."""
    cdef uint8_t[40] digits
    cdef int start = 40
    while magnitude >> 64:
        start -= 1
        digits[start] = c'0' + <int>(magnitude % 10)
        magnitude //= 10
    cdef uint64_t rest = <uint64_t>magnitude  # A division of 64 bits is much faster.
    while rest or 40 - start < min_digits:
        start -= 1
        digits[start] = c'0' + rest % 10
        rest //= 10
    return append(output, &digits[start], 40 - start)


cdef inline uint128 magnitude_of(int128 value) noexcept nogil:
    return <uint128>0 - <uint128>value if value < 0 else <uint128>value


cdef int write_integer(Buffer* output, int128 value) except -1 nogil:
    if value < 0:
        append_byte(output, c'-')
    return write_digits(output, magnitude_of(value), 1)


cdef int write_decimal(Buffer* output, int128 value, int scale) except -1 nogil:
    cdef uint128 unit = 1
    cdef int digit
    for digit in range(scale):
        unit *= 10
    append(output, b'"-', 2 if value < 0 else 1)
    write_digits(output, magnitude_of(value) // unit, 1)
    if scale:
        append_byte(output, c'.')
        write_digits(output, magnitude_of(value) % unit, scale)
    return append_byte(output, QUOTE)


cdef int write_double(Buffer* output, double value) except -1 nogil:
    """Writes the shortest digits of a number, with an exponent only if `json_columns.encode_json` uses one."""
    if isnan(value):
        return append(output, b'"NaN"', 5)
    if isinf(value):
        return append(output, b'"Infinity"', 10) if value > 0 else append(output, b'"-Infinity"', 11)

    cdef uint8_t[32] formatted
    cdef Cursor text = Cursor(&formatted[0], &formatted[format_double(<char*>formatted, value)])
    if accept(&text, c'-'):
        append_byte(output, c'-')
    cdef Span first = read_digits(&text)
    accept(&text, c'.')
    cdef Span rest = read_digits(&text)
    cdef int exponent = 0, sign = -1 if text.at[1] == c'-' else 1
    text.at += 2
    while text.at < text.end:
        exponent = 10 * exponent + sign * (text.at[0] - c'0')
        text.at += 1

    if -5 <= exponent < 0:
        append(output, b"0.0000", 1 - exponent)
        append(output, first.data, 1)
        return append(output, rest.data, rest.size)
    append(output, first.data, 1)
    if not 0 <= exponent < 16:
        append(output, b".", 1 if rest.size else 0)
        append(output, rest.data, rest.size)
        append_byte(output, c'e')
        return write_integer(output, exponent)
    append(output, rest.data, min(rest.size, exponent))
    if rest.size <= exponent:
        append_repeated(output, c'0', exponent - rest.size)
        return append(output, b".0", 2)
    append_byte(output, c'.')
    return append(output, rest.data + exponent, rest.size - exponent)


cdef int write_float(Buffer* output, float value) except -1 nogil:
    """Writes the float32 0.1 as 0.1, unless the short form would be read back as another float32."""
    cdef uint8_t[32] text
    cdef double short_form
    if isnan(value) or isinf(value):
        return write_double(output, value)
    if not parse_double(text, text + format_float(<char*>text, value), &short_form):
        decline()
    return write_double(output, short_form if <float>short_form == value else <double>value)


# Dates and times


cdef int write_date(Buffer* output, int day) except -1 nogil:
    cdef Date date = date_of(day)
    write_digits(output, date.year, 4)
    append_byte(output, c'-')
    write_digits(output, date.month, 2)
    append_byte(output, c'-')
    return write_digits(output, date.day, 2)


cdef int write_clock(Buffer* output, int64_t units, const Field* field) except -1 nogil:
    """Writes the time of day of a number of the field's units."""
    units = floor_modulo(units, SECONDS_PER_DAY * field.per_second)
    cdef int64_t seconds = units // field.per_second
    write_digits(output, seconds // 3600, 2)
    append_byte(output, c':')
    write_digits(output, seconds // 60 % 60, 2)
    append_byte(output, c':')
    write_digits(output, seconds % 60, 2)
    if field.scale:
        append_byte(output, c'.')
        write_digits(output, units % field.per_second, field.scale)
    return 0


cdef int write_moment(Buffer* output, int64_t stored, const Field* field) except -1 nogil:
    """Writes a date or a timestamp, or the stored integer if it has no ISO 8601 form."""
    cdef int64_t per_day = SECONDS_PER_DAY * field.per_second
    if field.kind == KIND_DATE:
        per_day = 1 if field.value_width == 4 else MILLISECONDS_PER_DAY
    cdef int64_t day = floor_divide(stored, per_day)
    if not FIRST_DAY <= day <= LAST_DAY or stored < -INT64_MAX:  # The smallest integer is NumPy's "not a time".
        return write_integer(output, stored)
    append_byte(output, QUOTE)
    write_date(output, <int>day)
    if field.kind == KIND_TIMESTAMP:
        append_byte(output, c'T')
        write_clock(output, stored, field)
        append(output, b"Z", 1 if field.has_zone else 0)
    return append_byte(output, QUOTE)


cdef int write_duration(Buffer* output, int64_t stored, const Field* field) except -1 nogil:
    cdef uint64_t units = <uint64_t>magnitude_of(stored), per_second = field.per_second
    append(output, b'"-', 2 if stored < 0 else 1)
    append(output, b"PT", 2)
    write_digits(output, units // per_second, 1)
    if units % per_second:
        append_byte(output, c'.')
        write_digits(output, units % per_second, field.scale)
        while output.data[output.size - 1] == c'0':
            output.size -= 1
    return append(output, b'S"', 2)


# Bytes


cdef int write_binary(Buffer* output, Span content) except -1 nogil:
    cdef const uint8_t* alphabet = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
    cdef int64_t index
    cdef uint32_t bits = 0
    cdef int bit_count = 0
    if is_utf8(content):
        return write_string(output, content)
    append(output, b'{"base64":"', 11)
    for index in range(content.size):
        bits = bits << 8 | content.data[index]
        bit_count += 8
        while bit_count >= 6:
            bit_count -= 6
            append_byte(output, alphabet[bits >> bit_count & 0x3F])
    if bit_count:
        append_byte(output, alphabet[bits << (6 - bit_count) & 0x3F])
        append_repeated(output, c'=', (6 - bit_count) // 2)
    return append(output, b'"}', 2)


cdef int write_uuid(Buffer* output, const uint8_t* content) except -1 nogil:
    cdef int index
    append_byte(output, QUOTE)
    for index in range(UUID_BYTES):
        if index in (4, 6, 8, 10):
            append_byte(output, c'-')
        write_hex(output, content[index])
    return append_byte(output, QUOTE)


cdef class JsonWriter:
    """Writes the user's columns of one message after the other as JSON."""

    cdef FieldTable table
    cdef Column* columns  # The position of a column is that of its field in the table.
    cdef JsonCopier copier
    cdef Buffer output
    cdef Buffer checked  # The copy that checks the text of a JSON column.
    cdef uint8_t[INTEGER_KEY_BYTES] key

    def __cinit__(self, FieldTable table):
        self.table = table
        self.copier = JsonCopier()
        self.columns = <Column*>calloc(table.field_count, sizeof(Column))
        if self.columns == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.columns)
        free(self.output.data)
        free(self.checked.data)

    cdef inline Column* _column_of(self, const Field* field) noexcept nogil:
        return &self.columns[field - self.table.fields]

    cdef int open(self, const Message* message) except -1 nogil:
        """Locates the columns of the message whose rows are written next."""
        cdef const Field* root = self.table.fields
        cdef int position
        for position in range(root.child_count):
            self._open_field(message, &root.children[position], message.rows)
        return 0

    cdef int _open_field(self, const Message* message, const Field* field, int64_t min_length) except -1 nogil:
        cdef Column* column = self._column_of(field)
        cdef int position
        if field.kind == KIND_NULL:
            column.length = MAX_NODE_LENGTH  # No row is ever read.
            return 0
        open_column(column, message, field.node, field.buffer, min_length, field.offset_width, value_bits(field))
        for position in range(field.child_count):
            self._open_field(message, &field.children[position], column.length if field.kind == KIND_STRUCT else 0)
        return 0

    cdef int read_key(self, Span* key, int64_t row) except -1 nogil:
        """Reads the record key that the key column has in a row. The result is valid until the next call."""
        cdef const Field* field = self.table.key_column
        if field == NULL or is_null(self._column_of(field), row):
            key[0] = null_span()
            return 0
        read_content(key, self._column_of(field), field, row)
        if field.kind == KIND_INTEGER:
            key[0] = integer_key(self.key, load_integer(key.data, field))
        return 0

    cdef int write_row(self, Span* value, int64_t row) except -1 nogil:
        """Writes the object for a row. The result is valid until the next call."""
        self.output.size = 0
        self._write_struct(self.table.fields, row)
        value[0] = span_of(&self.output)
        return 0

    # Structs, lists and maps

    cdef int _write_struct(self, const Field* field, int64_t row) except -1 nogil:
        cdef int position
        append_byte(&self.output, c'{')
        for position in range(field.child_count):
            if position:
                append_byte(&self.output, c',')
            append(&self.output, field.children[position].label.data, field.children[position].label.size)
            self._write_value(&field.children[position], row)
        return append_byte(&self.output, c'}')

    cdef int _read_items(self, Bounds* items, const Field* field, int64_t row) except -1 nogil:
        return read_items(items, self._column_of(field), field, row, self._column_of(field.children).length)

    cdef int _write_list(self, const Field* field, int64_t row) except -1 nogil:
        cdef Bounds items
        cdef int64_t item
        self._read_items(&items, field, row)
        append_byte(&self.output, c'[')
        for item in range(items.start, items.end):
            if item > items.start:
                append_byte(&self.output, c',')
            self._write_value(field.children, item)
        return append_byte(&self.output, c']')

    cdef int _write_map(self, const Field* field, int64_t row) except -1 nogil:
        cdef const Field* key = &field.children.children[0]
        cdef Bounds entries
        cdef int64_t entry, start
        self._read_items(&entries, field, row)
        append_byte(&self.output, c'{')
        for entry in range(entries.start, entries.end):
            if entry > entries.start:
                append_byte(&self.output, c',')
            if is_null(self._column_of(key), entry):
                decline()
            start = self.output.size
            self._write_value(key, entry)
            self.copier.add_name(&self.output, start, entry - entries.start)
            append_byte(&self.output, c':')
            self._write_value(&field.children.children[1], entry)
        self.copier.remove_names(entries.end - entries.start)
        return append_byte(&self.output, c'}')

    # Values

    cdef int _write_value(self, const Field* field, int64_t row) except -1 nogil:
        cdef Buffer* output = &self.output
        cdef const Column* column = self._column_of(field)
        cdef Span content
        if output.size > self.table.max_value_bytes:
            decline()
        if field.kind == KIND_NULL or is_null(column, row):
            return append(output, b"null", 4)
        if field.kind == KIND_STRUCT:
            return self._write_struct(field, row)
        if field.kind == KIND_LIST:
            return self._write_list(field, row)
        if field.kind == KIND_MAP:
            return self._write_map(field, row)
        if field.kind == KIND_BOOLEAN:
            return append(output, b"true", 4) if bit_at(column.values.data, row) else append(output, b"false", 5)
        read_content(&content, self._column_of(field), field, row)
        if content.size < 0 or content.size > self.table.max_value_bytes:
            decline()
        return self._write_content(field, content)

    cdef int _write_content(self, const Field* field, Span content) except -1 nogil:
        cdef Buffer* output = &self.output
        cdef double wide
        cdef float narrow
        if field.kind == KIND_STRING:
            return write_string(output, content)
        if field.kind == KIND_BINARY:
            return write_binary(output, content)
        if field.kind == KIND_UUID:
            return write_uuid(output, content.data)
        if field.kind == KIND_JSON:
            return self._write_json(content)
        if field.kind == KIND_FLOAT and field.value_width == 8:
            memcpy(&wide, content.data, 8)
            return write_double(output, wide)
        if field.kind == KIND_FLOAT:
            memcpy(&narrow, content.data, 4)
            return write_double(output, narrow) if field.is_widened else write_float(output, narrow)

        cdef int128 stored = load_integer(content.data, field)
        if field.kind == KIND_INTEGER:
            return write_integer(output, stored)
        if field.kind == KIND_DECIMAL:
            return write_decimal(output, stored, field.scale)
        if field.kind == KIND_DURATION:
            return write_duration(output, <int64_t>stored, field)
        if field.kind == KIND_TIME:
            append_byte(output, QUOTE)
            write_clock(output, <int64_t>stored, field)
            return append_byte(output, QUOTE)
        return write_moment(output, <int64_t>stored, field)

    cdef int _write_json(self, Span content) except -1 nogil:
        """Writes the text of a JSON column on one line. The leader has not checked the texts of native producers."""
        cdef Cursor text = cursor_of(content)
        cdef int64_t index
        self.checked.size = 0
        self.copier.copy(&text, &self.checked, 0)
        peek(&text)
        expect_end(&text)
        cdef uint8_t* written = extend(&self.output, content.size)
        for index in range(content.size):
            written[index] = c' ' if content.data[index] in (c'\n', c'\r') else content.data[index]
        return 0
