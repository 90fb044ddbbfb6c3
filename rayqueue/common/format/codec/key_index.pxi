# Finding rows by their keys.
#
# Uses memory.pxi: Input, MIN_BYTES_WITHOUT_GIL, Span, load_int64, null_span, spans_are_equal, store_int64
# Uses murmur2.pxi: hash_key

cdef enum:
    KEYS_PER_PASS = 128


cdef inline Span key_at(Span data, Span offsets, int64_t row) noexcept nogil:
    """Returns a null if the row does not exist, or its offsets are invalid."""
    if not 0 <= row < offsets.size // 8 - 1:
        return null_span()
    cdef int64_t start = load_int64(offsets.data + 8 * row), end = load_int64(offsets.data + 8 * row + 8)
    return Span(data.data + start, end - start) if 0 <= start <= end <= data.size else null_span()


@cython.final
cdef class KeyIndex:
    """Is the twin of `plain.KeyIndex`."""

    cdef Input entries, data, offsets
    cdef int64_t count

    def __cinit__(self, entries, data, offsets):
        self.entries = Input(entries)
        self.data = Input(data)
        self.offsets = Input(offsets)
        self.count = self.entries.span.size // 8

    def find(self, key):
        cdef Input source = Input(key)
        cdef uint64_t wanted = <uint64_t>hash_key(source.span) << 32
        return self._match(source.span, wanted, self._search(wanted, self._expected(wanted)))

    def find_all(self, data, offsets):
        cdef Input keys = Input(data), positions = Input(offsets)
        cdef int64_t count = max(0, positions.span.size // 8 - 1)
        cdef bytes rows = PyBytes_FromStringAndSize(NULL, 8 * count)
        cdef uint8_t* output = <uint8_t*>PyBytes_AS_STRING(rows)
        if positions.span.size < MIN_BYTES_WITHOUT_GIL:
            self._find_all(keys.span, positions.span, count, output)
        else:
            with nogil:
                self._find_all(keys.span, positions.span, count, output)
        return rows

    cdef void _find_all(self, Span data, Span offsets, int64_t count, uint8_t* rows) noexcept nogil:
        """Takes each step for many keys before the next one, so that the processor overlaps their cache misses."""
        cdef uint64_t[KEYS_PER_PASS] wanted
        cdef int64_t[KEYS_PER_PASS] at
        cdef Span[KEYS_PER_PASS] keys
        cdef int64_t index, size, step, first = 0
        while first < count:
            size = min(count - first, <int64_t>KEYS_PER_PASS)
            for index in range(size):
                keys[index] = key_at(data, offsets, first + index)
                wanted[index] = <uint64_t>hash_key(keys[index]) << 32 if keys[index].size >= 0 else 0
                at[index] = self._expected(wanted[index])
            for step in range(2 if self.count else 0):
                for index in range(size):
                    at[index] = self._corrected(wanted[index], at[index])
            for index in range(size):
                at[index] = self._search(wanted[index], at[index])
            for index in range(size):
                if at[index] < self.count:
                    prefetch(self._key_of_entry(at[index]).data)
            for index in range(size):
                store_int64(rows + 8 * (first + index), self._match(keys[index], wanted[index], at[index]))
            first += size

    cdef inline uint64_t _entry(self, int64_t at) noexcept nogil:
        return <uint64_t>load_int64(self.entries.span.data + 8 * at)

    cdef inline Span _key_of_entry(self, int64_t at) noexcept nogil:
        return key_at(self.data.span, self.offsets.span, <uint32_t>self._entry(at))

    cdef inline int64_t _expected(self, uint64_t entry) noexcept nogil:
        """Returns the position that an entry would have if the hashes were spread exactly evenly."""
        return <int64_t>((<uint128>entry * self.count) >> 64)

    cdef inline int64_t _corrected(self, uint64_t wanted, int64_t at) noexcept nogil:
        """Improves an estimated position. Among a million keys, it is wrong by about 400, then 15, and then 3."""
        return max(0, min(self.count - 1, at + self._expected(wanted) - self._expected(self._entry(at))))

    cdef int64_t _search(self, uint64_t wanted, int64_t estimate) noexcept nogil:
        """Returns the position of the first entry that is at least `wanted`. It searches outwards from an estimate."""
        cdef int64_t middle, low = estimate, high = estimate, step = 4
        while low > 0 and self._entry(low - 1) >= wanted:
            high, low, step = low, max(0, low - step), 4 * step
        while high < self.count and self._entry(high) < wanted:
            low, high, step = high, min(self.count, high + step), 4 * step
        while low < high:
            middle = (low + high) // 2
            if self._entry(middle) < wanted:
                low = middle + 1
            else:
                high = middle
        return low

    cdef int64_t _match(self, Span key, uint64_t wanted, int64_t at) noexcept nogil:
        """Returns the row of a key among the entries with its hash, which start at `at`, or -1."""
        while key.size >= 0 and at < self.count and self._entry(at) >> 32 == wanted >> 32:
            if spans_are_equal(self._key_of_entry(at), key):
                return <uint32_t>self._entry(at)
            at += 1
        return -1
