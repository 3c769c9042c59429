/* Passes coverage from gcc's -fsanitize-coverage=trace-pc to libFuzzer, which natively supports
   only clang's instrumentation. */

#include <stdint.h>

enum { PLACES = 1 << 16 };

static uint8_t counters[PLACES];
static uintptr_t places[PLACES][2]; /* address and flags, for libFuzzer's reports */

void __sanitizer_cov_8bit_counters_init(uint8_t *, uint8_t *);
void __sanitizer_cov_pcs_init(const uintptr_t *, const uintptr_t *);

__attribute__((constructor)) static void begin(void)
{
    __sanitizer_cov_8bit_counters_init(counters, counters + PLACES);
    __sanitizer_cov_pcs_init(places[0], places[PLACES]);
}

void __sanitizer_cov_trace_pc(void)
{
    uint64_t place = (uintptr_t)__builtin_return_address(0);
    counters[place * 0x9E3779B97F4A7C15u >> 48]++;
}
