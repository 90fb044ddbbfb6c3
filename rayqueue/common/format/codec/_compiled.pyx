# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, auto_pickle=False, binding=False
"""The compiled part of the codec. `plain` and `types` document its functions and classes.

The includes share one namespace. The header of each one lists the names that it uses from the others, which must be
earlier ones. `tests/common/codec/test_sources.py` checks these lists, and each constant that repeats a value from Python.

The input is hostile. A function checks every length before it uses it, and allocates memory only for bytes that it has
read. It reads each length and offset once, so input that changes during a call cannot defeat a check.

A `nogil` function reports an error by calling one of the `fail` functions, which acquire the GIL and raise.
"""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.datetime cimport (
    PyDateTime_Check,
    PyDateTime_CheckExact,
    PyDate_CheckExact,
    PyDelta_CheckExact,
    PyTime_CheckExact,
    date_day,
    date_month,
    date_new,
    date_year,
    datetime_hour,
    datetime_microsecond,
    datetime_minute,
    datetime_new,
    datetime_second,
    import_datetime,
    time_new,
    timedelta_days,
    timedelta_microseconds,
    timedelta_new,
    timedelta_seconds,
)
from cpython.dict cimport PyDict_GetItemWithError, PyDict_Next
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.object cimport PyCallable_Check, PyObject
from cpython.pycapsule cimport PyCapsule_GetPointer
from cpython.sequence cimport PySequence_GetItem
from cpython.unicode cimport PyUnicode_AsUTF8AndSize, PyUnicode_DecodeUTF8
from libc.math cimport INFINITY, NAN, isinf, isnan
from libc.stdint cimport INT32_MAX, INT64_MAX, int32_t, int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, realloc
from libc.string cimport memcmp, memcpy, memset

from decimal import Decimal
from enum import EnumType
from uuid import UUID

import pyarrow
from numpy import dtype, ndarray

from rayqueue.errors import CorruptRecord, InvalidRecord, RecordTooLarge
from rayqueue.common.format import batch_header, ipc
from rayqueue.common.format.codec import layouts, types
from rayqueue.common.format.codec.types import ArrowBatch, KafkaBatch, KafkaRun, RecordRun


cdef extern from "portable.h" nogil:
    ctypedef unsigned long long uint128 "unsigned __int128"
    ctypedef long long int128 "__int128"
    const uint8_t* NO_BYTES
    void mark_unused "ASAN_POISON_MEMORY_REGION"(const uint8_t* start, size_t size)
    void mark_used "ASAN_UNPOISON_MEMORY_REGION"(const uint8_t* start, size_t size)
    uint32_t crc32c_extend(uint32_t crc, const uint8_t* data, size_t size)
    int count_bits "__builtin_popcount"(unsigned int bits)
    void prefetch "__builtin_prefetch"(const uint8_t* address)
    bint parse_double(const uint8_t* start, const uint8_t* end, double* result)
    int format_double(char* text, double value)
    int format_float(char* text, float value)


# For a batch with up to this many records, `write_message` and a `RunReader` are faster than pyarrow.
SMALL_BATCH_RECORDS = 256

include "memory.pxi"
include "utf8.pxi"
include "murmur2.pxi"
include "key_index.pxi"
include "json_syntax.pxi"
include "arrow_writer.pxi"
include "arrow_reader.pxi"
include "record_messages.pxi"
include "calendar.pxi"
include "fields.pxi"
include "arrow_checker.pxi"
include "batch_joiner.pxi"
include "table_copier.pxi"
include "row_reader.pxi"
include "run_reader.pxi"
include "row_writer.pxi"
include "record_buffer.pxi"
include "json_parser.pxi"
include "json_writer.pxi"
include "kafka_records.pxi"
include "json_converter.pxi"
include "kafka_produce.pxi"
