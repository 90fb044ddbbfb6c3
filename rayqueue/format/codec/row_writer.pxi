# Validating the rows of `produce`, and adding them to columns. `fast_checks` defines the values and their sizes.
#
# A row is first copied into an `EncodedRow`, because its partition and its batch are not known yet. Each value in that
# copy starts with a `Tag`. A value of a fixed size follows as Arrow stores it. Text, bytes, lists and maps have their
# length as an int64, and then their content. A struct has its fields in the order of the schema.
#
# Uses memory.pxi: Buffer, Declined, Input, Span, append, append_byte, bytes_or_none, decline, extend, load_int64,
#   store_int64
# Uses arrow_writer.pxi: ColumnBuilder, add_boolean, add_end, add_row
# Uses calendar.pxi: MILLISECONDS_PER_DAY, SECONDS_PER_DAY, first_day_of
# Uses fields.pxi: Field, FieldTable, INTEGER_KEY_BYTES, KIND_BINARY, KIND_BOOLEAN, KIND_DATE, KIND_DECIMAL,
#   KIND_DURATION, KIND_FLOAT, KIND_INTEGER, KIND_JSON, KIND_LIST, KIND_MAP, KIND_OPAQUE, KIND_STRING, KIND_STRUCT,
#   KIND_TIME, KIND_TIMESTAMP, KIND_UUID, add_content, add_empty, fits_integer, has_values, integer_key, load_integer
# Uses row_reader.pxi: MICROSECONDS_PER_SECOND

cdef enum Tag:
    TAG_NULL
    TAG_VALUE
    TAG_VECTOR  # A list of numbers without tags.

cdef enum:
    # Nanoseconds in 64 bits cover these years and durations.
    FIRST_USUAL_YEAR = 1678
    LAST_USUAL_YEAR = 2261
    MAX_USUAL_DAYS = 100000


@cython.final
@cython.no_gc
cdef class EncodedRow:
    """Implements `types.EncodedRow`."""

    cdef CompiledRowWriter writer
    cdef Buffer data
    cdef readonly int64_t size

    is_tombstone = False

    def __cinit__(self, CompiledRowWriter writer not None, dict row not None):
        self.writer = writer
        self.put_struct(writer.table.fields, row)

    def __dealloc__(self):
        free(self.data.data)

    @property
    def schema(self):
        return self.writer.schema

    # Each method that returns a boolean adds nothing if it returns false.

    cdef int put_struct(self, const Field* field, dict value) except -1:
        cdef const Field* child
        cdef PyObject* found
        cdef Py_ssize_t found_count = 0
        cdef int position
        for position in range(field.child_count):
            child = &field.children[position]
            found = PyDict_GetItemWithError(value, <object>child.name_object)
            found_count += found != NULL
            self.put_value(child, None if found == NULL else <object>found)
        return 0 if found_count == len(value) else decline()

    cdef int put_value(self, const Field* field, object value) except -1:
        if value is None:
            # A null is the only value whose size is not bounded by the memory of its copy.
            if field.null_size > INT32_MAX - self.size:
                decline()
            self.size += field.null_size
            return append_byte(&self.data, TAG_NULL) if field.nullable else decline()
        if self.put_usual(field, value):
            return 0
        # The field's fast check converts the rarer classes, such as those of NumPy.
        checked = self.writer.table.layout_of(field).check(value)
        return 0 if checked is not None and self.put_checked(field, checked[0]) else decline()

    cdef bint put_usual(self, const Field* field, object value) except -1:
        """Adds a value that has exactly the built-in class for its field."""
        cdef uint8_t flag = value is True
        cdef bint is_sequence
        if field.kind == KIND_FLOAT:
            return type(value) is float and self.put_float(field, value)
        if field.kind == KIND_INTEGER:
            return type(value) is int and self.put_integer(field, value)
        if field.kind == KIND_STRING:
            return type(value) is str and self.put_text(field, value)
        if field.kind == KIND_BOOLEAN:
            return (flag or value is False) and self.put_fixed(&flag, 1)
        if field.kind == KIND_BINARY:
            return type(value) is bytes and self.put_bytes(field, value)
        if field.kind == KIND_LIST:
            is_sequence = type(value) is list or type(value) is tuple
            return is_sequence and not field.is_tensor and self.put_items(field, value)
        if field.kind == KIND_MAP:
            return type(value) is dict and self.put_items(field, (<dict>value).items())
        if field.kind == KIND_STRUCT and type(value) is dict:
            append_byte(&self.data, TAG_VALUE)
            self.put_struct(field, value)
            return True
        if field.kind == KIND_TIMESTAMP:
            return PyDateTime_CheckExact(value) and self.put_timestamp(field, value)
        if field.kind == KIND_DATE and PyDate_CheckExact(value):
            return self.put_number(field, day_of(value) * (1 if field.value_width == 4 else MILLISECONDS_PER_DAY))
        if field.kind == KIND_TIME and PyTime_CheckExact(value) and value.tzinfo is None:
            return self.put_time(field, 3600 * value.hour + 60 * value.minute + value.second, value.microsecond)
        if field.kind == KIND_DURATION and PyDelta_CheckExact(value) and abs(value.days) <= MAX_USUAL_DAYS:
            return self.put_time(field, seconds_of(value), timedelta_microseconds(value))
        return False

    cdef bint put_checked(self, const Field* field, object value) except -1:
        """Adds the result of a fast check."""
        if field.kind in (KIND_STRING, KIND_JSON):
            return self.put_text(field, value)
        if field.kind == KIND_UUID:
            return self.put_bytes(field, value)
        if field.kind == KIND_DECIMAL:
            numerator, denominator = value.as_integer_ratio()
            unscaled = numerator * 10 ** <object>field.scale // denominator
            return self.put_bytes(field, unscaled.to_bytes(field.value_width, "little", signed=True))
        if field.kind in (KIND_TIMESTAMP, KIND_DURATION) and type(value) is int:
            return self.put_integer(field, value)
        if field.kind == KIND_TIMESTAMP and PyDateTime_Check(value):
            return not getattr(value, "nanosecond", 0) and self.put_timestamp(field, value)
        if field.kind == KIND_LIST and type(value) is ndarray:
            return self.put_vector(field, value)
        if field.is_tensor:
            return self.put_items(field, value)
        return has_values(field) and self.put_usual(field, value)

    # Numbers and times

    cdef inline bint put_fixed(self, const void* value, int64_t width) except -1:
        cdef uint8_t* at = extend(&self.data, 1 + width)
        at[0] = TAG_VALUE
        memcpy(at + 1, value, width)
        self.size += width
        return True

    cdef inline bint put_number(self, const Field* field, int128 value) except -1:
        return fits_integer(field, value) and self.put_fixed(&value, field.value_width)

    cdef bint put_integer(self, const Field* field, object value) except -1:
        cdef int overflow
        cdef int64_t number = PyLong_AsLongLongAndOverflow(value, &overflow)
        if overflow:
            return self.put_number(field, <uint64_t>value)  # This raises `OverflowError` outside of 64 bits.
        return self.put_number(field, number)

    cdef bint put_float(self, const Field* field, double value) except -1:
        if field.value_width == 8:
            return self.put_fixed(&value, 8)
        cdef float narrow = <float>value
        return (isinf(value) or not isinf(narrow)) and self.put_fixed(&narrow, 4)

    cdef bint put_time(self, const Field* field, int64_t seconds, int64_t microseconds) except -1:
        """Adds a time unless it is more precise than the field's unit."""
        cdef int64_t fraction = microseconds * field.per_second
        if fraction % MICROSECONDS_PER_SECOND:
            return False
        return self.put_number(field, <int128>seconds * field.per_second + fraction // MICROSECONDS_PER_SECOND)

    cdef bint put_timestamp(self, const Field* field, object value) except -1:
        if not FIRST_USUAL_YEAR <= date_year(value) <= LAST_USUAL_YEAR or field.has_zone != (value.tzinfo is not None):
            return False
        cdef int64_t seconds = day_of(value) * SECONDS_PER_DAY
        seconds += 3600 * datetime_hour(value) + 60 * datetime_minute(value) + datetime_second(value)
        if field.has_zone:
            offset = value.utcoffset()
            if not PyDelta_CheckExact(offset) or timedelta_microseconds(offset):
                return False
            seconds -= seconds_of(offset)
        return self.put_time(field, seconds, datetime_microsecond(value))

    # Values with a length

    cdef int put_length(self, const Field* field, Tag tag, int64_t length) except -1:
        self.size += field.offset_width
        append_byte(&self.data, tag)
        return append(&self.data, &length, 8)

    cdef bint put_content(self, const Field* field, const char* content, int64_t size) except -1:
        if not field.offset_width:
            return size == field.value_width and self.put_fixed(content, size)
        self.size += size
        if self.size > self.writer.table.max_value_bytes:
            decline()
        self.put_length(field, TAG_VALUE, size)
        append(&self.data, content, size)
        return True

    cdef bint put_text(self, const Field* field, object value) except -1:
        cdef Py_ssize_t size
        cdef const char* text = PyUnicode_AsUTF8AndSize(value, &size)
        return self.put_content(field, text, size)

    cdef bint put_bytes(self, const Field* field, bytes value) except -1:
        return self.put_content(field, value, len(value))

    cdef bint put_items(self, const Field* field, object items) except -1:
        """Adds the items of a list, or the pairs of a map."""
        cdef int64_t count = 0, length_at = self.data.size + 1
        self.put_length(field, TAG_VALUE, 0)
        for item in items:
            if field.kind == KIND_MAP:
                name, content = item
                append_byte(&self.data, TAG_VALUE)
                self.put_value(&field.children.children[0], name)
                self.put_value(&field.children.children[1], content)
            else:
                self.put_value(field.children, item)
            count += 1
        # The items are counted here, because another thread can change the list while a fast check runs.
        if field.list_size >= 0 and count != field.list_size:
            decline()
        store_int64(self.data.data + length_at, count)
        return True

    cdef bint put_vector(self, const Field* field, object vector) except -1:
        """Adds a flat NumPy array with the dtype of the items."""
        cdef Input source = Input(vector)
        cdef int64_t count = len(vector)
        if source.span.size != count * field.children.value_width or field.list_size not in (-1, count):
            return False
        self.put_length(field, TAG_VECTOR, count)
        append(&self.data, source.span.data, source.span.size)
        self.size += source.span.size
        return True

    # Reading the copy

    cdef int add_to(self, ColumnBuilder* columns) except -1:
        cdef const Field* root = self.writer.table.fields
        cdef const uint8_t* at = self.data.data
        cdef int position
        for position in range(root.child_count):
            add_encoded(columns, &root.children[position], &at)
        return 0

    cdef object key(self, int column):
        """Returns the bytes that the partitioner hashes for a column of text, bytes or integers."""
        cdef const Field* root = self.writer.table.fields
        cdef const uint8_t* at = self.data.data
        cdef uint8_t[INTEGER_KEY_BYTES] number
        cdef int position
        if not 0 <= column < root.child_count:
            raise IndexError(f"The row has no column {column}.")
        cdef const Field* field = &root.children[column]
        if field.kind not in (KIND_INTEGER, KIND_STRING, KIND_BINARY, KIND_UUID, KIND_JSON, KIND_OPAQUE):
            raise ValueError(f"Column {column} cannot be a key.")
        for position in range(column):
            skip_encoded(&root.children[position], &at)
        if next_tag(&at) == TAG_NULL:
            return None
        cdef Span content = next_content(field, &at)
        if field.kind == KIND_INTEGER:
            content = integer_key(number, load_integer(content.data, field))
        return bytes_or_none(content)


cdef inline int64_t day_of(object value) noexcept:
    return first_day_of(date_year(value), date_month(value)) + date_day(value) - 1


cdef inline int64_t seconds_of(object duration) noexcept:
    return <int64_t>timedelta_days(duration) * SECONDS_PER_DAY + timedelta_seconds(duration)


cdef inline int next_tag(const uint8_t** at) noexcept:
    at[0] += 1
    return (at[0] - 1)[0]


cdef inline int64_t next_length(const uint8_t** at) noexcept:
    at[0] += 8
    return load_int64(at[0] - 8)


cdef inline Span next_content(const Field* field, const uint8_t** at) noexcept:
    cdef int64_t size = next_length(at) if field.offset_width else max(1, field.value_width)
    at[0] += size
    return Span(at[0] - size, size)


cdef void skip_encoded(const Field* field, const uint8_t** at) noexcept:
    cdef int tag = next_tag(at)
    cdef int64_t index, count
    if tag == TAG_NULL:
        return
    if has_values(field):
        next_content(field, at)
    elif field.kind == KIND_STRUCT:
        for index in range(field.child_count):
            skip_encoded(&field.children[index], at)
    else:
        count = next_length(at)
        if tag == TAG_VECTOR:
            at[0] += count * field.children.value_width
            return
        for index in range(count):
            skip_encoded(field.children, at)


cdef int add_encoded(ColumnBuilder* columns, const Field* field, const uint8_t** at) except -1:
    """Adds the next value of an encoded row to the builders of its field."""
    cdef ColumnBuilder* column = &columns[field.node]
    cdef int tag = next_tag(at)
    cdef int64_t index, count
    if tag == TAG_NULL:
        return add_empty(columns, field, False)
    if field.kind == KIND_BOOLEAN:
        return add_boolean(column, next_content(field, at).data[0])
    if has_values(field):
        return add_content(column, field, next_content(field, at))
    if field.kind == KIND_STRUCT:
        for index in range(field.child_count):
            add_encoded(columns, &field.children[index], at)
        return add_row(column, True)

    cdef ColumnBuilder* items = &columns[field.children.node]
    count = next_length(at)
    if tag == TAG_VECTOR:
        append(&items.values, at[0], count * field.children.value_width)
        at[0] += count * field.children.value_width
    for index in range(count):
        if tag == TAG_VECTOR:
            add_row(items, True)
        else:
            add_encoded(columns, field.children, at)
    if field.offset_width:
        add_end(column, items.length)
    return add_row(column, True)


@cython.final
cdef class CompiledRowWriter:
    """Implements `types.RowWriter`."""

    cdef FieldTable table
    cdef object schema

    def __cinit__(self, layout, schema):
        self.table = FieldTable(layout)
        self.schema = schema

    def encode(self, row):
        if type(row) is not dict:
            return None
        try:
            return EncodedRow.__new__(EncodedRow, self, row)
        except (Declined, ArithmeticError, RecursionError, TypeError, ValueError):
            return None  # `RowValidator` then raises the error, with the name of the field.


def row_writer(layout, schema):
    cdef CompiledRowWriter writer = CompiledRowWriter(layout, schema)
    return None if writer.table.has_repeated_names else writer
