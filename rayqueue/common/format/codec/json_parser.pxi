# Parsing JSON objects into columns. `json_columns` defines the form of each type.
#
# Uses memory.pxi: Buffer, Cursor, Span, append_byte, bit_at, cursor_of, decline, extend, load_offset, span_of,
#   spans_are_equal
# Uses utf8.pxi: is_utf8
# Uses json_syntax.pxi: JsonCopier, Number, QUOTE, accept, accept_word, expect, expect_end, expect_token, has_next_item,
#   peek, read_digits, read_hex, read_number, read_string
# Uses arrow_writer.pxi: ColumnBuilder, MessageBuilder, add_boolean, add_bytes, add_end, add_fixed, add_row
# Uses calendar.pxi: MILLISECONDS_PER_DAY, SECONDS_PER_DAY, first_day_of
# Uses fields.pxi: Field, FieldTable, INTEGER_KEY_BYTES, KIND_BINARY, KIND_BOOLEAN, KIND_DATE, KIND_DECIMAL,
#   KIND_DURATION, KIND_FLOAT, KIND_INTEGER, KIND_JSON, KIND_LIST, KIND_MAP, KIND_STRING, KIND_STRUCT, KIND_TIME,
#   KIND_TIMESTAMP, KIND_UUID, Name, add_content, add_empty, check_range, declare_fields, find_name, fits_integer,
#   integer_key, load_integer

cdef enum:
    MAX_DECIMAL_DIGITS = 38
    UUID_BYTES = 16
    FIRST_RECENT_SECOND = 1000000000  # The start of `unix_times.RECENT_SECONDS`.
    DAYS_IN_JANUARY = 31

cdef uint64_t MAX_EXACT_FLOAT = 1ull << 53


# Numbers


cdef int read_scaled(uint128* result, const Number* number, int scale) except -1 nogil:
    """Computes the magnitude of a number times 10 to the power of `scale`, which must be an integer."""
    cdef int64_t index, whole_digits = 0 if number.whole.data[0] == c'0' else number.whole.size
    if number.has_exponent or whole_digits + scale > MAX_DECIMAL_DIGITS:
        decline()
    cdef uint128 magnitude = 0
    for index in range(whole_digits):
        magnitude = 10 * magnitude + (number.whole.data[index] - c'0')
    for index in range(scale):
        magnitude = 10 * magnitude + (number.fraction.data[index] - c'0' if index < number.fraction.size else 0)
    for index in range(scale, number.fraction.size):
        if number.fraction.data[index] != c'0':
            decline()
    result[0] = magnitude
    return 0


cdef int read_signed(int128* result, Cursor* text, int scale) except -1 nogil:
    """Reads a number, and multiplies it by 10 to the power of `scale`."""
    cdef Number number
    cdef uint128 magnitude
    read_number(text, &number)
    read_scaled(&magnitude, &number, scale)
    result[0] = -<int128>magnitude if number.is_negative else <int128>magnitude
    return 0


cdef int read_double(double* result, Cursor* text) except -1 nogil:
    cdef Number number
    cdef uint128 magnitude
    read_number(text, &number)
    if number.fraction.size or number.has_exponent:
        return 0 if parse_double(number.text.data, text.at, result) else decline()
    read_scaled(&magnitude, &number, 0)
    if magnitude > MAX_EXACT_FLOAT:
        decline()
    result[0] = <double>(-<int64_t>magnitude if number.is_negative else <int64_t>magnitude)
    return 0


cdef int add_integer(ColumnBuilder* column, const Field* field, int128 value) except -1 nogil:
    return add_fixed(column, &value, field.value_width) if fits_integer(field, value) else decline()


# Dates and times


cdef int read_two_digits(Cursor* text, int limit) except -1 nogil:
    """Reads a number that must be below `limit`."""
    if text.end - text.at < 2 or not (c'0' <= text.at[0] <= c'9' and c'0' <= text.at[1] <= c'9'):
        decline()
    cdef int value = 10 * (text.at[0] - c'0') + text.at[1] - c'0'
    text.at += 2
    return value if value < limit else decline()


cdef int read_date(int128* day, Cursor* text) except -1 nogil:
    """Reads a date such as 2026-01-31."""
    cdef int year = 100 * read_two_digits(text, 100)
    year += read_two_digits(text, 100)
    expect(text, c'-')
    cdef int month = read_two_digits(text, 13)
    expect(text, c'-')
    cdef int day_of_month = read_two_digits(text, 32)
    if year == 0 or month == 0 or day_of_month == 0:
        decline()
    day[0] = first_day_of(year, month) + day_of_month - 1
    return 0 if day[0] < first_day_of(year, month + 1) else decline()


cdef int read_clock(int128* units, Cursor* text, const Field* field) except -1 nogil:
    """Reads a time such as 12:00:00.5, as a number of the field's units."""
    cdef int minutes = 60 * read_two_digits(text, 24)
    expect(text, c':')
    minutes += read_two_digits(text, 60)
    expect(text, c':')
    cdef int seconds = 60 * minutes + read_two_digits(text, 60)
    cdef uint128 fraction = 0
    cdef Number number
    if accept(text, c'.'):
        number.whole, number.fraction, number.has_exponent = Span(b"0", 1), read_digits(text), False
        if number.fraction.size == 0:
            decline()
        read_scaled(&fraction, &number, field.scale)
    units[0] = seconds * field.per_second + <int64_t>fraction
    return 0


cdef inline bint may_have_wrong_unit(const Field* field, int128 value) noexcept nogil:
    """Returns whether `unix_times` must decide on an integer for a time, because it is large but in January 1970."""
    if value < FIRST_RECENT_SECOND:
        return False
    if field.kind == KIND_DATE and field.value_width == 8:
        return value < <int128>DAYS_IN_JANUARY * MILLISECONDS_PER_DAY
    return field.kind == KIND_TIMESTAMP and value < <int128>DAYS_IN_JANUARY * SECONDS_PER_DAY * field.per_second


cdef int read_timestamp(int128* units, Cursor* text, const Field* field) except -1 nogil:
    """Reads a time such as 2026-01-31T12:00:00+01:00, as a number of the field's units."""
    cdef int128 day
    cdef int sign, minutes = 0
    read_date(&day, text)
    if not accept(text, c'T'):
        expect(text, c' ')
    read_clock(units, text, field)
    if field.has_zone and not accept(text, c'Z'):
        sign = 1 if accept(text, c'+') else -1 if accept(text, c'-') else 0
        if sign:
            minutes = 60 * read_two_digits(text, 24)
            expect(text, c':')
            minutes = sign * (minutes + read_two_digits(text, 60))
    units[0] += (day * SECONDS_PER_DAY - 60 * minutes) * field.per_second
    return 0


cdef int read_duration(int128* units, Cursor* text, const Field* field) except -1 nogil:
    """Reads a duration such as -PT1.5S, as a number of the field's units."""
    cdef bint is_negative = accept(text, c'-')
    if not accept_word(text, b"PT", 2) or accept(text, c'-'):
        decline()
    read_signed(units, text, field.scale)
    if is_negative:
        units[0] = -units[0]
    return expect(text, c'S')


cdef int read_integer_text(int128* value, Span string, const Field* field) except -1 nogil:
    """Reads the content of a string for a type that is stored as an integer."""
    cdef Cursor text = cursor_of(string)
    cdef Cursor digits = text
    if field.kind == KIND_DATE:
        read_date(value, &text)
        value[0] *= 1 if field.value_width == 4 else MILLISECONDS_PER_DAY
    elif field.kind == KIND_TIME:
        read_clock(value, &text, field)
    elif field.kind == KIND_TIMESTAMP:
        read_timestamp(value, &text, field)
    elif field.kind == KIND_DURATION:
        read_duration(value, &text, field)
    else:
        accept(&digits, c'-')
        read_digits(&digits)
        expect_end(&digits)
        read_signed(value, &text, 0)
    return expect_end(&text)


# Bytes


cdef inline int base64_value(uint8_t byte) except -1 nogil:
    if c'A' <= byte <= c'Z':
        return byte - c'A'
    if c'a' <= byte <= c'z':
        return byte - c'a' + 26
    if c'0' <= byte <= c'9':
        return byte - c'0' + 52
    return 62 if byte == c'+' else 63 if byte == c'/' else decline()


cdef int decode_base64(Buffer* output, Span text) except -1 nogil:
    cdef int64_t index, size = text.size
    cdef uint32_t bits = 0
    cdef int bit_count = 0
    if text.size % 4:
        decline()
    while size > max(0, text.size - 2) and text.data[size - 1] == c'=':
        size -= 1
    for index in range(size):
        bits = bits << 6 | base64_value(text.data[index])
        bit_count += 6
        if bit_count >= 8:
            bit_count -= 8
            append_byte(output, bits >> bit_count)
            bits &= (1 << bit_count) - 1
    return decline() if bits else 0


cdef int decode_uuid(Buffer* output, Span string) except -1 nogil:
    cdef Cursor text = cursor_of(string)
    cdef int index
    for index in range(UUID_BYTES):
        if index in (4, 6, 8, 10):
            expect(&text, c'-')
        append_byte(output, read_hex(&text, 2))
    return expect_end(&text)


cdef class JsonParser:
    """Appends JSON objects to the builders of a topic's columns."""

    cdef FieldTable table
    cdef ColumnBuilder* columns  # The position of a builder is that of its field node.
    cdef JsonCopier copier
    cdef Cursor text
    cdef Buffer string  # The last string that had an escape.
    cdef Buffer content  # The last value that had to be decoded or copied.
    cdef int64_t null_budget
    cdef int64_t* last_use  # For each name of a dropped field, 1 + the last row of its struct that had the name.

    def __cinit__(self, FieldTable table, MessageBuilder builder, int64_t max_null_bytes):
        self.table = table
        self.columns = builder.columns
        self.copier = JsonCopier()
        self.null_budget = max_null_bytes
        self.last_use = <int64_t*>calloc(table.name_count + 1, sizeof(int64_t))
        if self.last_use == NULL:
            raise MemoryError
        declare_fields(builder, table)

    def __dealloc__(self):
        free(self.string.data)
        free(self.content.data)
        free(self.last_use)

    # Rows

    cdef int parse_record(self, int64_t row, Span key, Span value) except -1 nogil:
        """Adds one record to the user's columns."""
        cdef const Field* root = self.table.fields
        cdef const Field* key_column = self.table.key_column
        if value.size > self.table.max_value_bytes:
            decline()
        if value.size >= 0:
            self.text = cursor_of(value)
            self._parse_fields(root, row)
            peek(&self.text)
            expect_end(&self.text)
        if key_column != NULL and key.size >= 0:
            if self.columns[key_column.node].length == row:
                self._fill_key_column(key_column, key, value.size < 0)
            else:
                self._check_key_column(key_column, key, row)
        return self._add_missing_fields(root, row, value.size < 0)

    cdef int _fill_key_column(self, const Field* field, Span key, bint is_tombstone) except -1 nogil:
        cdef uint64_t number = 0
        cdef int index
        if field.kind != KIND_INTEGER:
            if field.kind == KIND_STRING and not is_utf8(key):
                decline()
            return add_content(&self.columns[field.node], field, key)
        if not is_tombstone or key.size != INTEGER_KEY_BYTES:
            decline()
        for index in range(INTEGER_KEY_BYTES):
            number = number << 8 | key.data[index]
        if field.is_signed or field.value_width < 8:
            return add_integer(&self.columns[field.node], field, <int64_t>number)
        return add_integer(&self.columns[field.node], field, number)

    cdef int _check_key_column(self, const Field* field, Span key, int64_t row) except -1 nogil:
        """Requires that the last row of the key column has the record's key."""
        cdef const ColumnBuilder* column = &self.columns[field.node]
        cdef Span values = span_of(&column.values)
        cdef int64_t start = row * field.value_width
        cdef uint8_t[INTEGER_KEY_BYTES] number
        if column.null_count and not bit_at(column.validity.data, row):
            decline()
        if field.offset_width and row:
            start = load_offset(column.ends.data, field.offset_width, row - 1)
        cdef Span stored = Span(values.data + start, values.size - start)
        if field.kind == KIND_INTEGER:
            stored = integer_key(number, load_integer(stored.data, field))
        return 0 if spans_are_equal(key, stored) else decline()

    # Structs, lists and maps

    cdef int _parse_fields(self, const Field* parent, int64_t row) except -1 nogil:
        """Adds the fields that an object has. A field whose column has more than `row` rows has been seen."""
        cdef int64_t count = 0
        cdef int position = 0
        cdef const Name* name
        cdef Span text
        expect_token(&self.text, c'{')
        while has_next_item(&self.text, count, c'}'):
            count += 1
            read_string(&self.text, &self.string, &text)
            expect_token(&self.text, c':')
            # Most producers write the fields in the order of the schema.
            if position == parent.child_count or not spans_are_equal(text, parent.children[position].name):
                name = find_name(parent, text)
                if name == NULL:
                    decline()
                if name.child < 0:
                    self._skip_dropped_field(name, row)
                    continue
                position = name.child
            if self.columns[parent.children[position].node].length > row:
                decline()
            self._parse_value(&parent.children[position])
            position += 1
        return 0

    cdef int _skip_dropped_field(self, const Name* name, int64_t row) except -1 nogil:
        if self.last_use[name.number] > row:
            decline()
        self.last_use[name.number] = row + 1
        self.content.size = 0
        return self.copier.copy(&self.text, &self.content, 0)

    cdef int _add_missing_fields(self, const Field* parent, int64_t row, bint is_tombstone) except -1 nogil:
        cdef int position
        for position in range(parent.child_count):
            if self.columns[parent.children[position].node].length == row:
                self._accept_null(&parent.children[position], is_tombstone)
        return 0

    cdef int _parse_struct(self, const Field* field) except -1 nogil:
        cdef ColumnBuilder* column = &self.columns[field.node]
        self._parse_fields(field, column.length)
        self._add_missing_fields(field, column.length, False)
        return add_row(column, True)

    cdef int _parse_list(self, const Field* field) except -1 nogil:
        cdef ColumnBuilder* column = &self.columns[field.node]
        cdef int64_t count = 0
        expect(&self.text, c'[')
        while has_next_item(&self.text, count, c']'):
            self._parse_value(field.children)
            count += 1
        if field.list_size >= 0 and count != field.list_size:
            decline()
        if field.offset_width:
            add_end(column, self.columns[field.children.node].length)
        return add_row(column, True)

    cdef int _parse_map(self, const Field* field) except -1 nogil:
        cdef ColumnBuilder* entries = &self.columns[field.children.node]
        cdef ColumnBuilder* keys = &self.columns[field.children.children[0].node]
        cdef int64_t count = 0
        cdef Span key
        expect(&self.text, c'{')
        while has_next_item(&self.text, count, c'}'):
            read_string(&self.text, &self.string, &key)
            extend(&keys.values, 0)  # The buffer needs an address even if the key is empty.
            add_bytes(keys, key)
            self.copier.add_name(&keys.values, keys.values.size - key.size, count)
            expect_token(&self.text, c':')
            self._parse_value(&field.children.children[1])
            add_row(entries, True)
            count += 1
        self.copier.remove_names(count)
        add_end(&self.columns[field.node], entries.length)
        return add_row(&self.columns[field.node], True)

    # Nulls

    cdef int _accept_null(self, const Field* field, bint is_tombstone) except -1 nogil:
        self.null_budget -= field.null_size
        if self.null_budget < 0 or not (field.nullable or is_tombstone):
            decline()
        return add_empty(self.columns, field, False)

    # Values

    cdef int _parse_value(self, const Field* field) except -1 nogil:
        cdef ColumnBuilder* column = &self.columns[field.node]
        cdef bint is_string = peek(&self.text) == QUOTE
        cdef Span string
        if not is_string and accept_word(&self.text, b"null", 4):
            return self._accept_null(field, False)
        if field.kind == KIND_STRING:
            read_string(&self.text, &self.string, &string)
            return add_bytes(column, string)
        if field.kind == KIND_BOOLEAN:
            if accept_word(&self.text, b"true", 4):
                return add_boolean(column, True)
            return add_boolean(column, False) if accept_word(&self.text, b"false", 5) else decline()
        if field.kind in (KIND_INTEGER, KIND_DATE, KIND_TIME, KIND_TIMESTAMP, KIND_DURATION):
            return self._parse_integer(field, is_string)
        if field.kind == KIND_FLOAT:
            return self._parse_float(field, is_string)
        if field.kind == KIND_DECIMAL:
            return self._parse_decimal(field, is_string)
        if field.kind in (KIND_BINARY, KIND_UUID):
            return self._parse_binary(field, is_string)
        if field.kind == KIND_JSON:
            self.copier.copy(&self.text, &column.values, 0)
            add_end(column, column.values.size)
            return add_row(column, True)
        if field.kind == KIND_STRUCT:
            return self._parse_struct(field)
        if field.kind == KIND_LIST:
            return self._parse_list(field)
        return self._parse_map(field) if field.kind == KIND_MAP else decline()

    cdef int _parse_integer(self, const Field* field, bint is_string) except -1 nogil:
        """Parses a value of a type that is stored as an integer."""
        cdef int128 value
        cdef Span string
        if is_string:
            read_string(&self.text, &self.string, &string)
            read_integer_text(&value, string, field)
        else:
            read_signed(&value, &self.text, 0)
            if may_have_wrong_unit(field, value):
                decline()
        check_range(field, value)
        return add_integer(&self.columns[field.node], field, value)

    cdef int _parse_float(self, const Field* field, bint is_string) except -1 nogil:
        cdef double value
        if not is_string:
            read_double(&value, &self.text)
        elif accept_word(&self.text, b'"NaN"', 5):
            value = NAN
        elif accept_word(&self.text, b'"Infinity"', 10):
            value = INFINITY
        elif accept_word(&self.text, b'"-Infinity"', 11):
            value = -INFINITY
        else:
            decline()
        if field.value_width == 8:
            return add_fixed(&self.columns[field.node], &value, 8)
        cdef float narrow = <float>value
        if isinf(narrow) and not isinf(value):
            decline()
        return add_fixed(&self.columns[field.node], &narrow, 4)

    cdef int _parse_decimal(self, const Field* field, bint is_string) except -1 nogil:
        cdef int128 value
        if is_string:
            expect(&self.text, QUOTE)
        read_signed(&value, &self.text, field.scale)
        if is_string:
            expect(&self.text, QUOTE)
        check_range(field, value)
        return add_fixed(&self.columns[field.node], &value, field.value_width)

    cdef int _parse_binary(self, const Field* field, bint is_string) except -1 nogil:
        cdef Span string
        self.content.size = 0
        if is_string:
            read_string(&self.text, &self.string, &string)
            if field.kind == KIND_BINARY:
                return add_content(&self.columns[field.node], field, string)
            decode_uuid(&self.content, string)
        else:
            expect(&self.text, c'{')
            peek(&self.text)
            if field.kind == KIND_UUID or not accept_word(&self.text, b'"base64"', 8):
                decline()
            expect_token(&self.text, c':')
            read_string(&self.text, &self.string, &string)
            expect_token(&self.text, c'}')
            decode_base64(&self.content, string)
        return add_content(&self.columns[field.node], field, span_of(&self.content))
