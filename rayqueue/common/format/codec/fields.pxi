# The fields of a `RowLayout` in a form that needs no GIL.
#
# Uses memory.pxi: Span, append_bit, append_repeated, decline
# Uses json_syntax.pxi: json_label
# Uses arrow_writer.pxi: ColumnBuilder, MessageBuilder, add_bytes, add_end, add_fixed, add_row, declare_column,
#   size_of_values
# Uses arrow_reader.pxi: Column, NO_VALUES, read_bytes
# Uses calendar.pxi: MILLISECONDS_PER_DAY, SECONDS_PER_DAY

# The values are those of `types.FieldKind`.
cdef enum Kind:
    KIND_NULL = 0
    KIND_BOOLEAN = 1
    KIND_INTEGER = 2
    KIND_FLOAT = 3
    KIND_DECIMAL = 4
    KIND_STRING = 5
    KIND_BINARY = 6
    KIND_UUID = 7
    KIND_JSON = 8
    KIND_DATE = 9
    KIND_TIME = 10
    KIND_TIMESTAMP = 11
    KIND_DURATION = 12
    KIND_OPAQUE = 13
    KIND_STRUCT = 14
    KIND_LIST = 15
    KIND_MAP = 16

cdef enum:
    INTEGER_KEY_BYTES = 8


# A current or former name in a struct.
cdef struct Name:
    Span text
    int child  # The position of its field in the struct, or -1 if the field was dropped.
    int number  # The position among the names of all structs.


# `types.FieldLayout` describes most attributes.
cdef struct Field:
    Kind kind
    bint nullable
    int node
    int buffer
    int value_width
    int offset_width
    bint is_signed
    bint is_widened
    int scale
    int precision
    bint has_zone
    bint is_tensor
    int64_t list_size
    int64_t null_size
    int64_t per_second  # For a time, the number of its units in a second.
    Span name
    PyObject* name_object  # The name as a `str`, which belongs to the `FieldLayout`.
    Span label  # The name as a JSON string, followed by a colon.
    const Field* children
    int child_count
    const Name* names  # They are sorted by their length and then by their bytes.
    int name_count


cdef inline bint has_values(const Field* field) noexcept nogil:
    return KIND_NULL < field.kind < KIND_STRUCT


cdef inline int64_t value_bits(const Field* field) noexcept nogil:
    """Returns the size of a value in the form that `open_column` takes."""
    if not has_values(field):
        return NO_VALUES
    return 1 if field.kind == KIND_BOOLEAN else 8 * <int64_t>field.value_width


cdef inline int read_content(Span* content, const Column* column, const Field* field, int64_t row) except -1 nogil:
    """Reads the bytes of a value that is neither null, nor a boolean, nor nested."""
    if field.offset_width:
        return read_bytes(content, column, row)
    content[0] = Span(column.values.data + row * field.value_width, field.value_width)
    return 0


cdef inline int128 load_integer(const uint8_t* at, const Field* field) noexcept nogil:
    """Returns a stored integer or decimal."""
    cdef int128 value = -1 if field.is_signed and at[field.value_width - 1] >= 0x80 else 0
    if field.value_width == 8:  # A constant size makes the usual copy one instruction.
        memcpy(&value, at, 8)
    else:
        memcpy(&value, at, field.value_width)
    return value


cdef inline Span integer_key(uint8_t* output, int128 value) noexcept nogil:
    """Writes the record key for a value of an integer column, as `log_schema.key_bytes` does."""
    cdef int index
    for index in range(INTEGER_KEY_BYTES):
        output[index] = <uint8_t>(<uint64_t>value >> 8 * (INTEGER_KEY_BYTES - 1 - index))
    return Span(output, INTEGER_KEY_BYTES)


cdef inline bint fits_integer(const Field* field, int128 value) noexcept nogil:
    cdef int128 limit = <int128>1 << (8 * field.value_width - (1 if field.is_signed else 0))
    return (-limit if field.is_signed else 0) <= value < limit


cdef inline int check_range(const Field* field, int128 value) except -1 nogil:
    """Declines a number that Arrow does not allow for a date, a time of day or a decimal."""
    cdef int128 limit = 1
    cdef int digit
    if field.kind == KIND_DATE and field.value_width == 8 and value % MILLISECONDS_PER_DAY:
        decline()
    if field.kind == KIND_TIME and not 0 <= value < SECONDS_PER_DAY * field.per_second:
        decline()
    if field.kind == KIND_DECIMAL:
        for digit in range(field.precision):
            limit *= 10
        if not -limit < value < limit:
            decline()
    return 0


cdef const Name* find_name(const Field* parent, Span text) noexcept nogil:
    """Returns the entry for a name in a struct, or NULL."""
    cdef int middle, low = 0, high = parent.name_count
    cdef int64_t order
    while low < high:
        middle = (low + high) // 2
        order = parent.names[middle].text.size - text.size
        if order == 0:
            order = memcmp(parent.names[middle].text.data, text.data, text.size)
        if order == 0:
            return &parent.names[middle]
        if order < 0:
            low = middle + 1
        else:
            high = middle
    return NULL


cdef class FieldTable:
    """Owns the fields of a layout. The first field is the row, and the children of a field are consecutive."""

    cdef Field* fields
    cdef int field_count
    cdef Name* names
    cdef int name_count
    cdef const Field* key_column  # It is NULL if the topic has none.
    # Code that finds fields by name cannot use a table in which two fields of a struct have the same name.
    cdef bint has_repeated_names
    cdef int node_count
    cdef int buffer_count
    cdef int64_t max_value_bytes
    cdef list layouts  # The `FieldLayout` of each field.
    cdef list texts  # The objects to which the spans point.

    def __cinit__(self, layout):
        cdef list fields = [layout.row]
        cdef int index, first_child = 1
        for field in fields:
            fields += field.children
        name_count = sum([len(field.children) + len(field.former_names) for field in fields])
        self.fields = <Field*>calloc(len(fields), sizeof(Field))
        self.names = <Name*>calloc(name_count + 1, sizeof(Name))
        if self.fields == NULL or self.names == NULL:
            raise MemoryError
        self.field_count = len(fields)
        self.node_count = layout.node_count
        self.buffer_count = layout.buffer_count
        self.max_value_bytes = layout.max_value_bytes
        self.layouts = fields
        self.texts = []
        for index, field in enumerate(fields):
            self._copy_field(&self.fields[index], field)
            self.fields[index].children = &self.fields[first_child]
            first_child += len(field.children)
        if layout.key_column >= 0:
            self.key_column = &self.fields[0].children[<int>layout.key_column]

    def __dealloc__(self):
        free(self.fields)
        free(self.names)

    cdef inline object layout_of(self, const Field* field):
        return self.layouts[field - self.fields]

    cdef Span _keep(self, bytes text):
        self.texts.append(text)
        return Span(<const uint8_t*>PyBytes_AS_STRING(text), len(text))

    cdef int _copy_field(self, Field* target, field) except -1:
        target.kind = field.kind
        target.nullable = field.nullable
        target.node = field.node
        target.buffer = field.buffer
        target.value_width = field.value_width
        target.offset_width = field.offset_width
        target.is_signed = field.is_signed
        target.is_widened = field.is_widened
        target.has_zone = bool(field.zone)
        target.is_tensor = field.shape is not None
        name = field.name
        target.name_object = <PyObject*>name
        target.scale = field.scale
        target.precision = field.precision
        target.per_second = 10 ** min(field.scale, 9)
        target.list_size = field.list_size
        target.null_size = min(field.null_size, 2**62)
        target.name = self._keep(field.name.encode())
        target.label = self._keep(json_label(target.name))
        target.child_count = len(field.children)

        positions = {child.name: position for position, child in enumerate(field.children)}
        self.has_repeated_names |= len(positions) < target.child_count
        positions |= {former: positions.get(current, -1) for former, current in field.former_names.items()}
        encoded = [(name.encode(), position) for name, position in positions.items()]
        target.names = &self.names[self.name_count]
        target.name_count = len(encoded)
        for _, text, position in sorted([(len(text), text, position) for text, position in encoded]):
            self.names[self.name_count] = Name(self._keep(text), position, self.name_count)
            self.name_count += 1
        return 0


cdef int declare_fields(MessageBuilder builder, FieldTable table) except -1:
    """Declares the first `table.node_count` columns of a builder. It omits those that the table does not describe."""
    cdef const Field* field
    cdef int index
    for index in range(table.node_count):
        builder.columns[index].is_omitted = True
    for index in range(1, table.field_count):
        field = &table.fields[index]
        if not 0 <= field.node < table.node_count:
            raise ValueError("The layout has a field that its messages lack.")
        builder.columns[field.node].is_omitted = False
        if field.kind != KIND_NULL:
            declare_column(&builder.columns[field.node], field.offset_width, has_values(field))
    return 0


cdef int add_content(ColumnBuilder* column, const Field* field, Span content) except -1 nogil:
    """Adds a row to a string or binary column of a fixed or a variable size."""
    if field.offset_width:
        return add_bytes(column, content)
    return add_fixed(column, content.data, content.size) if content.size == field.value_width else decline()


cdef int add_empty(ColumnBuilder* columns, const Field* field, bint is_valid) except -1 nogil:
    """Adds a null, or a zero or an empty value. As with Arrow's builders, the fields of a null struct are not null."""
    cdef ColumnBuilder* column = &columns[field.node]
    cdef int64_t index
    if field.kind == KIND_BOOLEAN:
        append_bit(&column.values, column.length, False)
    elif field.kind == KIND_STRUCT:
        for index in range(field.child_count):
            add_empty(columns, &field.children[index], True)
    elif field.offset_width:
        add_end(column, columns[field.children.node].length if field.child_count else size_of_values(column))
    elif field.kind == KIND_LIST:
        for index in range(field.list_size):
            add_empty(columns, field.children, is_valid)
    else:
        append_repeated(&column.values, 0, field.value_width)
    # An empty value is not a valid tensor, and the null type has no other value.
    return add_row(column, is_valid and field.kind != KIND_NULL and not (field.offset_width and field.list_size > 0))
