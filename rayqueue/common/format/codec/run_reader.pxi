# Converting small stored batches to the Python values of their records. `runs` and `decoding` define the result.
#
# Uses memory.pxi: Declined, Input, decline
# Uses arrow_reader.pxi: COMPRESSION_MASK, Column, ENTRY_SIZE, Entry, LOG_APPEND_TIME, SPARSE_BATCH, entry_at, int64_at
# Uses fields.pxi: Field, FieldTable
# Uses arrow_checker.pxi: MessageChecker
# Uses batch_joiner.pxi: CONTROL_BATCH, check_stored, continues_run
# Uses row_reader.pxi: CompiledRowReader, row_reader


@cython.final
cdef class CompiledRunReader:
    """Implements `types.RunReader`."""

    cdef FieldTable stored
    cdef CompiledRowReader records  # Its row has the fields key, value, headers and timestamp.

    def __cinit__(self, stored, CompiledRowReader records not None):
        self.stored = FieldTable(stored)
        self.records = records

    def read(self, data, entries, int64_t start, int64_t max_bytes, int64_t max_rows, bint check_crc):
        cdef Input messages = Input(data), index = Input(entries)
        cdef int64_t count = index.span.size // ENTRY_SIZE
        if not 0 <= start < count:
            raise ValueError("The batch has no index entry.")
        cdef MessageChecker checker = MessageChecker(self.stored)
        cdef Entry entry, first = entry_at(index.span, start)
        cdef int64_t stop = start, rows = 0, size = 0, last_offset = 0
        cdef int64_t max_batch_rows = SMALL_BATCH_RECORDS, max_batch_bytes = types.SMALL_BATCH_BYTES
        cdef list keys = [], values = [], headers = [], times = []
        try:
            while stop < count and size < max(1, max_bytes):
                entry = entry_at(index.span, stop)
                if not continues_run(&first, &entry):
                    break
                if not entry.attributes & CONTROL_BATCH:
                    if entry.attributes & (COMPRESSION_MASK | SPARSE_BATCH) or entry.length > max_batch_bytes:
                        break
                    if entry.record_count > min(max_batch_rows, max_rows - rows):
                        break
                    check_stored(checker, messages.span, index.span, &entry, check_crc)
                    self._add_records(checker, &entry, keys, values, headers, times)
                    rows += entry.record_count
                    size += entry.length
                last_offset = entry.last_offset
                stop += 1
        except (Declined, CorruptRecord, OverflowError, UnicodeDecodeError):  # A mapped file can change.
            # The caller passes this batch to Arrow, which decodes it or describes its damage.
            del keys[rows:], values[rows:], headers[rows:], times[rows:]
        return None if stop == start else RecordRun(keys, values, headers, times, stop, <object>last_offset + 1, size)

    cdef int _add_records(
        self, MessageChecker checker, const Entry* entry, list keys, list values, list headers, list times
    ) except -1:
        cdef const Column* columns = checker.columns
        cdef const Field* fields = self.records.table.fields.children
        cdef const Column* timestamps = &columns[fields[3].node]
        cdef int64_t row
        if timestamps.validity.size >= 0:
            decline()
        for row in range(checker.message.rows):
            keys.append(self.records._value(columns, &fields[0], row))
            if fields[1].node < 0:  # The user's columns of a typed topic have no struct in the message.
                values.append(self.records._struct(columns, &fields[1], row))
            else:
                values.append(self.records._value(columns, &fields[1], row))
            headers.append(self.records._value(columns, &fields[2], row))
            times.append(entry.max_timestamp if entry.attributes & LOG_APPEND_TIME else int64_at(timestamps, row))
        return 0


def run_reader(stored, record):
    records = row_reader(record)
    return None if records is None else CompiledRunReader(stored, records)
