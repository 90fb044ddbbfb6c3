# The proleptic Gregorian calendar for the years 1 to 9999. A day is counted from 1970-01-01.
#
# Uses no other include.

cdef enum:
    SECONDS_PER_DAY = 86400
    MILLISECONDS_PER_DAY = 86400000
    FIRST_DAY = -719162  # 0001-01-01
    LAST_DAY = 2932896  # 9999-12-31

cdef int[13] DAYS_BEFORE_MONTH = [0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334, 365]


cdef struct Date:
    int year
    int month
    int day


cdef inline int first_day_of(int year, int month) noexcept nogil:
    """Returns the first day of a month. Month 13 is the January of the next year."""
    cdef int past = year - 1
    cdef bint is_leap = year % 4 == 0 and (year % 100 != 0 or year % 400 == 0)
    cdef int new_year = FIRST_DAY + 365 * past + past // 4 - past // 100 + past // 400
    return new_year + DAYS_BEFORE_MONTH[month - 1] + (1 if is_leap and month > 2 else 0)


cdef Date date_of(int day) noexcept nogil:
    """Returns the date of a day between `FIRST_DAY` and `LAST_DAY`."""
    cdef int year = <int>((day - FIRST_DAY) * <int64_t>400 // 146097) + 1  # 400 years have 146,097 days.
    while first_day_of(year, 13) <= day:
        year += 1
    while first_day_of(year, 1) > day:
        year -= 1
    cdef int month = (day - first_day_of(year, 1)) // 31 + 1
    while first_day_of(year, month + 1) <= day:
        month += 1
    return Date(year, month, day - first_day_of(year, month) + 1)


cdef inline int64_t floor_divide(int64_t dividend, int64_t divisor) noexcept nogil:
    """Divides by a positive number and rounds down, as Python does."""
    return dividend // divisor - (1 if dividend % divisor < 0 else 0)


cdef inline int64_t floor_modulo(int64_t dividend, int64_t divisor) noexcept nogil:
    return dividend % divisor + (divisor if dividend % divisor < 0 else 0)
