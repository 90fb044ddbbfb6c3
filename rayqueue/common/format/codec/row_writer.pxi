# Validating the rows of `produce`, and adding them to columns. `python_values` defines the values, and
# `value_sizes` their sizes.
#
# A row is first copied into an `EncodedRow`, because its partition and its batch are not known yet. Each value in that
# copy starts with a `Tag`. A value of a fixed size follows as Arrow stores it. Text, bytes, lists and maps have their
# length as an int64, and then their content. A struct has its fields in the order of the schema.
#
# Uses memory.pxi: Buffer, Declined, Input, Span, append, append_byte, bytes_or_none, decline, extend, load_int64,
#   store_int64
# Uses arrow_writer.pxi: ColumnBuilder, add_boolean, add_borrowed_bytes, add_end, add_row, borrow_values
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

cdef frozenset NUMPY_INTEGERS = frozenset([dtype(code).type for code in "bhilqpBHILQP"])
cdef object NUMPY_BOOLEAN = dtype("?").type
cdef object FLOAT32 = dtype("f4")
cdef object FLOAT64 = dtype("f8")
cdef object NUMPY_FLOAT32 = FLOAT32.type
cdef object NUMPY_FLOAT64 = FLOAT64.type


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
        if self.put_usual(field, value) or self.put_other_class(field, value):
            return 0
        # The converter of a container could consume an iterator, which `RowValidator` may still have to read.
        if not has_values(field):
            return 0 if field.kind == KIND_LIST and self.put_foreign_tensor(field, value) else decline()
        converted = self.writer.table.layout_of(field).converters[type(value)](value)
        if converted is None:  # The producer finds a missing key by the None in the caller's row.
            return decline() if field == self.writer.table.key_column else self.put_value(field, None)
        return 0 if self.put_converted(field, converted) else decline()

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

    cdef bint put_other_class(self, const Field* field, object value) except -1:
        """Adds a number of another class, the member of an enum, a NumPy array, a flat tensor or a map's pairs."""
        cdef object kind = type(value)
        cdef double number
        if field.kind in (KIND_INTEGER, KIND_STRING) and type(kind) is EnumType:
            return self.put_usual(field, value.value)
        if field.kind == KIND_INTEGER:
            if kind is not float:
                return kind in NUMPY_INTEGERS and self.put_integer(field, int(value))
            number = value  # pandas turns integers into floats if one of them is missing.
            return -2.0**53 < number < 2.0**53 and number == <int64_t>number and self.put_number(field, <int64_t>number)
        if field.kind == KIND_FLOAT:
            if kind is NUMPY_FLOAT64 or kind is NUMPY_FLOAT32:
                return self.put_float(field, value)
            if kind is not int and kind not in NUMPY_INTEGERS:
                return False
            number = value  # Every integer below these limits has an exact float.
            is_exact = max(number, -number) < (2.0**53 if field.value_width == 8 else 2.0**24)
            return is_exact and self.put_float(field, number)
        if field.kind == KIND_BOOLEAN:
            return kind is NUMPY_BOOLEAN and self.put_usual(field, bool(value))
        if field.kind == KIND_LIST and kind is ndarray:
            return self.put_array(field, value)
        if field.is_tensor:
            return kind is list and len(self.writer.table.layout_of(field).shape) == 1 and self.put_items(field, value)
        if field.kind == KIND_MAP and kind is list:  # A consumer returns a map in this form.
            for pair in value:
                if type(pair) is not tuple:
                    return False
            return self.put_items(field, value)
        return False

    cdef bint put_converted(self, const Field* field, object value) except -1:
        """Adds the result of the converter of a field that has no children."""
        if field.kind in (KIND_STRING, KIND_JSON):
            return self.put_text(field, value)
        if field.kind == KIND_UUID:
            return self.put_bytes(field, value)
        if field.kind == KIND_DECIMAL and type(value) is Decimal:
            numerator, denominator = value.as_integer_ratio()
            unscaled = numerator * 10 ** <object>field.scale // denominator
            return self.put_bytes(field, unscaled.to_bytes(field.value_width, "little", signed=True))
        if field.kind in (KIND_DATE, KIND_TIME, KIND_TIMESTAMP, KIND_DURATION) and type(value) is int:
            return self.put_integer(field, value)
        if field.kind == KIND_TIMESTAMP and PyDateTime_Check(value):
            return not getattr(value, "nanosecond", 0) and self.put_timestamp(field, value)
        return self.put_usual(field, value)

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
            elif not field.is_tensor:
                self.put_value(field.children, item)
            elif not self.put_usual(field.children, item):  # A tensor has no nulls.
                decline()
            count += 1
        # The items are counted here, because another thread can change the list while a converter runs.
        if field.list_size >= 0 and count != field.list_size:
            decline()
        store_int64(self.data.data + length_at, count)
        return True

    cdef bint put_array(self, const Field* field, object array) except -1:
        """Adds a NumPy array to a list of numbers or to a tensor."""
        layout = self.writer.table.layout_of(field)
        wanted, given = layout.dtype, array.dtype
        if wanted is None or (array.shape != layout.shape if field.is_tensor else array.ndim != 1):
            return False
        if array.size * field.children.value_width > self.writer.table.max_value_bytes:
            return False
        if given == wanted:
            return self.put_vector(field, array.ravel())
        if wanted == FLOAT32 and given == FLOAT64:
            return self.put_narrowed(field, array.ravel())
        if field.children.kind == KIND_FLOAT and given.kind == "f" and given.itemsize < wanted.itemsize:
            return self.put_vector(field, array.astype(wanted).ravel())
        if given.kind not in "iuf":  # An array of objects can contain iterators.
            return False
        converted = layout.converters[ndarray](array)
        return type(converted) is ndarray and converted.dtype == wanted and self.put_vector(field, converted)

    cdef bint put_foreign_tensor(self, const Field* field, object value) except -1:
        """Works like `put_array` for a tensor of a library such as PyTorch."""
        array = self.writer.table.layout_of(field).as_numpy(value)
        return array is not value and type(array) is ndarray and self.put_array(field, array)

    cdef bint put_narrowed(self, const Field* field, object vector) except -1:
        """Adds a flat NumPy array of float64 to a list of float32."""
        cdef Input source = Input(vector)
        cdef int64_t index, count = source.span.size // 8
        cdef double wide
        cdef float narrow
        if field.children.value_width != 4 or field.list_size not in (-1, count):
            return False
        self.put_length(field, TAG_VECTOR, count)
        cdef uint8_t* at = extend(&self.data, 4 * count)
        for index in range(count):
            memcpy(&wide, source.span.data + 8 * index, 8)
            narrow = <float>wide
            if isinf(narrow) and not isinf(wide):
                decline()
            memcpy(at + 4 * index, &narrow, 4)
        self.size += 4 * count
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
    if has_values(field) and field.offset_width:
        return add_borrowed_bytes(column, next_content(field, at))
    if has_values(field):
        return add_content(column, field, next_content(field, at))
    if field.kind == KIND_STRUCT:
        for index in range(field.child_count):
            add_encoded(columns, &field.children[index], at)
        return add_row(column, True)

    cdef ColumnBuilder* items = &columns[field.children.node]
    count = next_length(at)
    if tag == TAG_VECTOR:
        borrow_values(items, Span(at[0], count * field.children.value_width))
        at[0] += count * field.children.value_width
    if tag == TAG_VECTOR and not items.null_count:
        items.length += count  # A column has no bitmap before its first null.
    else:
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
        except (Declined, pyarrow.ArrowException, ArithmeticError, RecursionError, TypeError, ValueError):
            return None  # `RowValidator` then raises the error, with the name of the field.


def row_writer(layout, schema):
    cdef CompiledRowWriter writer = CompiledRowWriter(layout, schema)
    return None if writer.table.has_repeated_names else writer
