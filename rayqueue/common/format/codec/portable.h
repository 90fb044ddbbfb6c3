// The parts of the extension that depend on the processor or on the C++ library.

#pragma once

#include <bit>
#include <charconv>
#include <cstddef>
#include <cstdint>
#include <cstring>

static_assert(std::endian::native == std::endian::little,
              "The extension reads Arrow's buffers in the processor's byte order.");

// The address of an empty range. The functions of the C library do not accept NULL for it.
static const uint8_t* const NO_BYTES = (const uint8_t*)"";

// AddressSanitizer treats the unused capacity of a buffer as out of bounds. In other builds, these macros do nothing.
#if defined(__has_feature)
#if __has_feature(address_sanitizer)
#include <sanitizer/asan_interface.h>
#endif
#endif
#ifndef ASAN_POISON_MEMORY_REGION
#define ASAN_POISON_MEMORY_REGION(start, size) ((void)0)
#define ASAN_UNPOISON_MEMORY_REGION(start, size) ((void)0)
#endif

// CRC32C

// A state is a polynomial modulo that of CRC32C. Its highest bit is the coefficient of x^0.
constexpr uint32_t crc32c_times_x(uint32_t state) { return (state >> 1) ^ (state & 1 ? 0x82F63B78 : 0); }

constexpr uint32_t crc32c_multiply(uint32_t state, uint32_t factor) {
    uint32_t product = 0;
    for (; factor; factor <<= 1, state = crc32c_times_x(state)) product ^= factor >> 31 ? state : 0;
    return product;
}

// Returns the factor by which `size` zero bytes multiply a state. The size must be a power of two.
constexpr uint32_t crc32c_factor_of_zeros(size_t size) {
    uint32_t factor = 0x80000000 >> 8;
    for (; size > 1; size /= 2) factor = crc32c_multiply(factor, factor);
    return factor;
}

struct Crc32cTable {
    uint32_t remainders[256];

    constexpr Crc32cTable() : remainders() {
        for (uint32_t byte = 0; byte < 256; byte++) {
            uint32_t remainder = byte;
            for (int bit = 0; bit < 8; bit++) remainder = crc32c_times_x(remainder);
            remainders[byte] = remainder;
        }
    }
};

#if defined(__x86_64__)
#include <nmmintrin.h>
#define CRC32C_TARGET __attribute__((target("sse4.2")))
#define CRC32C_IS_SUPPORTED __builtin_cpu_supports("sse4.2")
#define CRC32C_WORD _mm_crc32_u64
#elif defined(__ARM_FEATURE_CRC32)
#include <arm_acle.h>
#define CRC32C_TARGET
#define CRC32C_IS_SUPPORTED true
#define CRC32C_WORD __crc32cd
#endif

#ifdef CRC32C_WORD
CRC32C_TARGET static inline uint64_t crc32c_word(uint64_t state, const uint8_t* data) {
    uint64_t word;
    memcpy(&word, data, 8);
    return CRC32C_WORD(state, word);
}

// The instruction takes three cycles, but one can start in every cycle. Large inputs are therefore processed in three
// independent lanes at a time. A CRC is linear, so the states of the lanes can be combined afterwards.
CRC32C_TARGET static uint32_t crc32c_words(uint64_t state, const uint8_t* data, size_t words) {
    constexpr size_t lane_bytes = 8192;
    constexpr uint32_t skip_lane = crc32c_factor_of_zeros(lane_bytes);
    size_t size = 8 * words;
    for (; size >= 3 * lane_bytes; size -= 3 * lane_bytes, data += 3 * lane_bytes) {
        uint64_t second = 0, third = 0;
        for (size_t at = 0; at < lane_bytes; at += 8) {
            state = crc32c_word(state, data + at);
            second = crc32c_word(second, data + lane_bytes + at);
            third = crc32c_word(third, data + 2 * lane_bytes + at);
        }
        state = crc32c_multiply(crc32c_multiply(state, skip_lane) ^ second, skip_lane) ^ third;
    }
    for (size_t at = 0; at < size; at += 8) state = crc32c_word(state, data + at);
    return state;
}
#endif

// Returns the CRC32C of some bytes, given the CRC32C of the bytes before them.
static uint32_t crc32c_extend(uint32_t crc, const uint8_t* data, size_t size) {
    static constexpr Crc32cTable table;
    uint32_t state = ~crc;
    size_t done = 0;
#ifdef CRC32C_WORD
    if (CRC32C_IS_SUPPORTED) {
        state = crc32c_words(state, data, size / 8);
        done = size / 8 * 8;
    }
#endif
    for (; done < size; done++) state = (state >> 8) ^ table.remainders[(state ^ data[done]) & 0xFF];
    return ~state;
}

// Floats. Python's conversions need the GIL, and those of the C library depend on the locale.

#ifndef __cpp_lib_to_chars
#include <cerrno>
#include <clocale>
#include <cstdlib>
#ifdef __APPLE__
#include <xlocale.h>
#endif
#endif

// Sets `result` to the double that is nearest to a JSON number. Returns false if the number is out of range.
static bool parse_double(const uint8_t* start, const uint8_t* end, double* result) {
#ifdef __cpp_lib_to_chars
    return std::from_chars((const char*)start, (const char*)end, *result).ec == std::errc();
#else  // The C++ library of macOS can format floats, but it cannot parse them.
    static locale_t c_locale = newlocale(LC_ALL_MASK, "C", nullptr);
    char text[64] = {};
    if (end - start >= (ptrdiff_t)sizeof text || !c_locale) return false;
    memcpy(text, start, end - start);
    errno = 0;
    *result = strtod_l(text, nullptr, c_locale);
    return errno == 0;
#endif
}

// These functions write the shortest text of the form -1.25e+03 that identifies a finite number, and return its length.
// `text` must have room for 32 characters.

static int format_double(char* text, double value) {
    return std::to_chars(text, text + 32, value, std::chars_format::scientific).ptr - text;
}

static int format_float(char* text, float value) {
    return std::to_chars(text, text + 32, value, std::chars_format::scientific).ptr - text;
}
