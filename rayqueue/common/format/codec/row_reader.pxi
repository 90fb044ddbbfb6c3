# Converting the rows of a message to Python values. `decoding.to_python` defines the value of each type.
#
# Uses memory.pxi: Bounds, Declined, Span, bit_at, bytes_or_none, decline
# Uses arrow_reader.pxi: Column, is_null
# Uses calendar.pxi: Date, FIRST_DAY, LAST_DAY, MILLISECONDS_PER_DAY, SECONDS_PER_DAY, date_of, floor_divide,
#   floor_modulo
# Uses fields.pxi: Field, FieldTable, KIND_BINARY, KIND_BOOLEAN, KIND_DATE, KIND_DECIMAL, KIND_DURATION, KIND_FLOAT,
#   KIND_INTEGER, KIND_JSON, KIND_LIST, KIND_MAP, KIND_NULL, KIND_OPAQUE, KIND_STRING, KIND_STRUCT, KIND_TIME,
#   KIND_UUID, load_integer, read_content
# Uses arrow_checker.pxi: MessageChecker, read_items

import_datetime()

cdef enum:
    MICROSECONDS_PER_SECOND = 1000000
    MAX_TIMEDELTA_DAYS = 999999999


# A number of a time's units, divided as Python's classes need it.
cdef struct Moment:
    int64_t day
    int second
    int microsecond


cdef inline Moment moment_of(int64_t units, const Field* field) noexcept:
    cdef int64_t seconds = floor_divide(units, field.per_second)
    cdef int64_t microsecond = floor_modulo(units, field.per_second) * (MICROSECONDS_PER_SECOND // field.per_second)
    return Moment(floor_divide(seconds, SECONDS_PER_DAY), floor_modulo(seconds, SECONDS_PER_DAY), microsecond)


@cython.final
cdef class CompiledRowReader:
    """Implements `types.RowReader`."""

    cdef FieldTable table
    cdef list empty_rows  # For each field, a dict with the names of its children. A copy of it never has to grow.
    cdef list zones  # For each field, the `tzinfo` of its values or None.
    cdef list is_utc  # For each field, whether its zone needs no conversion.

    def __cinit__(self, layout):
        self.table = FieldTable(layout)
        self.empty_rows = [dict.fromkeys([child.name for child in field.children]) for field in self.table.layouts]
        self.zones = [pyarrow.lib.string_to_tzinfo(field.zone) if field.zone else None for field in self.table.layouts]
        self.is_utc = [field.zone == "UTC" for field in self.table.layouts]

    def read(self, message):
        cdef MessageChecker checker = MessageChecker(self.table)
        cdef int64_t row
        try:
            checker.check_object(message)
            return [self._struct(checker.columns, self.table.fields, row) for row in range(checker.message.rows)]
        except (Declined, CorruptRecord, OverflowError):  # A local time can be after the year 9999.
            return None

    def open(self, message):
        cdef MessageChecker checker = MessageChecker(self.table)
        try:
            checker.check_object(message)
        except (Declined, CorruptRecord):
            return None
        return CompiledOpenRows(self, checker)

    cdef dict _struct(self, const Column* columns, const Field* field, int64_t row):
        cdef dict result = (<dict>self.empty_rows[field - self.table.fields]).copy()
        cdef const Field* child
        cdef int position
        for position in range(field.child_count):
            child = &field.children[position]
            result[<object>child.name_object] = self._value(columns, child, row)
        return result

    cdef object _value(self, const Column* columns, const Field* field, int64_t row):
        cdef const Column* column = &columns[field.node]
        cdef Span content
        cdef double wide
        cdef float narrow
        if field.kind == KIND_NULL or is_null(column, row):
            return None
        if field.kind == KIND_BOOLEAN:
            return bit_at(column.values.data, row)
        if field.kind == KIND_STRUCT:
            return self._struct(columns, field, row)
        if field.kind in (KIND_LIST, KIND_MAP):
            return self._items(columns, field, row)

        read_content(&content, column, field, row)
        if content.size < 0:
            decline()
        if field.kind == KIND_FLOAT and field.value_width == 8:
            memcpy(&wide, content.data, 8)
            return wide
        if field.kind == KIND_FLOAT:
            memcpy(&narrow, content.data, 4)
            return narrow
        if field.kind in (KIND_STRING, KIND_JSON):
            return PyUnicode_DecodeUTF8(<const char*>content.data, content.size, NULL)
        if field.kind == KIND_BINARY:
            return bytes_or_none(content)
        if field.kind == KIND_UUID:
            return UUID(bytes=bytes_or_none(content))
        if field.kind == KIND_DECIMAL:
            return Decimal(f"{int.from_bytes(bytes_or_none(content), 'little', signed=True)}E-{field.scale}")
        if field.kind != KIND_INTEGER:
            return self._time(field, <int64_t>load_integer(content.data, field))
        if field.is_signed:
            return <int64_t>load_integer(content.data, field)
        return <uint64_t>load_integer(content.data, field)

    cdef object _items(self, const Column* columns, const Field* field, int64_t row):
        """Returns a list, a tensor, or the pairs of a map."""
        cdef const Field* item = field.children
        cdef const Column* items = &columns[item.node]
        cdef int64_t at
        cdef Bounds bounds
        read_items(&bounds, &columns[field.node], field, row, items.length)
        if field.kind == KIND_MAP:
            return [
                (self._value(columns, &item.children[0], at), self._value(columns, &item.children[1], at))
                for at in range(bounds.start, bounds.end)
            ]
        if not field.is_tensor:
            return [self._value(columns, item, at) for at in range(bounds.start, bounds.end)]

        cdef int64_t size = (bounds.end - bounds.start) * item.value_width
        layout = self.table.layout_of(field)
        cdef Span content = Span(items.values.data + bounds.start * item.value_width, size)
        return ndarray(layout.shape, layout.dtype, bytes_or_none(content)).copy()

    cdef object _time(self, const Field* field, int64_t units):
        """Returns a date, a time of day, a timestamp or a duration."""
        cdef Moment moment
        if field.kind == KIND_DATE:
            moment = Moment(units if field.value_width == 4 else floor_divide(units, MILLISECONDS_PER_DAY), 0, 0)
        else:
            moment = moment_of(units, field)
        if field.kind == KIND_DURATION:
            if not -MAX_TIMEDELTA_DAYS <= moment.day <= MAX_TIMEDELTA_DAYS:
                decline()
            return timedelta_new(<int>moment.day, moment.second, moment.microsecond)
        cdef int hour = moment.second // 3600, minute = moment.second // 60 % 60, second = moment.second % 60
        if field.kind == KIND_TIME:
            return time_new(hour, minute, second, moment.microsecond, None)
        if not FIRST_DAY <= moment.day <= LAST_DAY:
            decline()
        cdef Date day = date_of(<int>moment.day)
        if field.kind == KIND_DATE:
            return date_new(day.year, day.month, day.day)
        zone = self.zones[field - self.table.fields]
        in_utc = datetime_new(day.year, day.month, day.day, hour, minute, second, moment.microsecond, zone)
        return in_utc if zone is None or self.is_utc[field - self.table.fields] else zone.fromutc(in_utc)


@cython.final
cdef class CompiledOpenRows:
    """Implements `types.OpenRows`."""

    cdef CompiledRowReader reader
    cdef MessageChecker checker

    def __cinit__(self, CompiledRowReader reader not None, MessageChecker checker not None):
        self.reader = reader
        self.checker = checker

    def read(self, int64_t row):
        if not 0 <= row < self.checker.message.rows:
            raise IndexError(f"The message has no row {row}.")
        try:
            return self.reader._struct(self.checker.columns, self.reader.table.fields, row)
        except (Declined, CorruptRecord, OverflowError):
            return None


def row_reader(layout):
    cdef CompiledRowReader reader = CompiledRowReader(layout)
    for field in reader.table.layouts:
        # Arrow returns nanoseconds in the classes of pandas.
        if field.kind == KIND_OPAQUE or (field.kind != KIND_DECIMAL and field.scale == 9):
            return None
    return None if reader.table.has_repeated_names else reader
