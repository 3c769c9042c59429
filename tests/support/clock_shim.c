/* An LD_PRELOAD library that lets a test shift a process's clocks independently of each other.
 *
 * The file named by CLOCK_SHIM holds two 64-bit offsets in nanoseconds: for CLOCK_REALTIME (to
 * simulate setting the wall clock) and for CLOCK_BOOTTIME (to simulate a suspend). The file is
 * memory-mapped, so a write from any process takes effect at once.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static volatile int64_t *ahead;

__attribute__((constructor)) static void map_file(void)
{
    const char *path = getenv("CLOCK_SHIM");
    int fd = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    void *map;
    if (fd < 0)
        return;
    map = mmap(NULL, 16, PROT_READ, MAP_SHARED, fd, 0);
    close(fd);
    if (map != MAP_FAILED)
        ahead = map;
}

int clock_gettime(clockid_t id, struct timespec *at)
{
    int rc = syscall(SYS_clock_gettime, id, at);
    int64_t more = 0;
    if (rc != 0 || ahead == NULL)
        return rc;
    if (id == CLOCK_REALTIME || id == CLOCK_REALTIME_COARSE)
        more = ahead[0];
    else if (id == CLOCK_BOOTTIME)
        more = ahead[1];
    more += at->tv_nsec;
    at->tv_sec += more / 1000000000;
    at->tv_nsec = more % 1000000000;
    if (at->tv_nsec < 0) {
        at->tv_nsec += 1000000000;
        at->tv_sec -= 1;
    }
    return 0;
}
