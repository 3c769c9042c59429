/* Wrappers for the features whose syntax differs between MSVC and gcc or clang. */
#ifndef RL_COMPILER_H
#define RL_COMPILER_H

#include <stdint.h>

#ifdef _MSC_VER
#include <intrin.h>

static inline int rl_bit_length(uint64_t x)
{
    unsigned long top;
    return _BitScanReverse64(&top, x) ? (int)top + 1 : 0;
}
#else
static inline int rl_bit_length(uint64_t x) { return x ? 64 - __builtin_clzll(x) : 0; }
#endif

#endif
