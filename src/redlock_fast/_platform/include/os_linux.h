/* Linux, with glibc or musl. */
#include <semaphore.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <sys/syscall.h>

/* clock_gettime(2): like CLOCK_MONOTONIC, but includes the time that the system is suspended. */
#define RL_CLOCK CLOCK_BOOTTIME
#define RL_SEND_FLAGS (MSG_DONTWAIT | MSG_NOSIGNAL)
#define RL_TCP_KEEPIDLE TCP_KEEPIDLE

#if defined(__GLIBC__) && !defined(REDLOCK_PORTABLE)
#if __GLIBC_PREREQ(2, 30) /* the first version with sem_clockwait */
#define RL_NATIVE_SEMAPHORE
#endif
#endif

#include "os_posix.h"

/* Timed waits do not accept CLOCK_BOOTTIME. */
static inline struct timespec rl_monotonic_after(int64_t ns)
{
    return rl_timespec(rl_read_clock(CLOCK_MONOTONIC) + (ns > 0 ? ns : 0));
}

#ifdef RL_NATIVE_SEMAPHORE
typedef sem_t rl_semaphore;
#define rl_semaphore_init(semaphore, count) sem_init(semaphore, 0, count)
#define rl_semaphore_post sem_post
#define rl_semaphore_try(semaphore) (sem_trywait(semaphore) == 0)

static inline int rl_semaphore_wait(rl_semaphore *semaphore, int64_t until)
{
    struct timespec at = rl_monotonic_after(until - rl_clock_ns());
    return sem_clockwait(semaphore, CLOCK_MONOTONIC, &at) == 0;
}
#else
static inline void rl_condition_init(rl_condition *condition)
{
    pthread_condattr_t attributes;
    pthread_condattr_init(&attributes);
    pthread_condattr_setclock(&attributes, CLOCK_MONOTONIC);
    pthread_cond_init(condition, &attributes);
    pthread_condattr_destroy(&attributes);
}

static inline void rl_condition_wait(rl_condition *condition, rl_mutex *mutex, int64_t ns)
{
    struct timespec at = rl_monotonic_after(ns);
    pthread_cond_timedwait(condition, mutex, &at);
}
#endif

static inline int rl_thread_id(void) { return (int)syscall(SYS_gettid); }
static inline int rl_thread_exists(int id) { return syscall(SYS_tgkill, getpid(), id, 0) == 0; }

static inline int rl_random(void *to, size_t size)
{
    return getrandom(to, size, 0) == (ssize_t)size;
}

static inline void *rl_page_wiped_on_fork(void)
{
#if defined(MADV_WIPEONFORK) && !defined(REDLOCK_PORTABLE)
    void *page = mmap(NULL, 1, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (page == MAP_FAILED)
        return NULL;
    if (madvise(page, 1, MADV_WIPEONFORK) == 0) /* needs Linux 4.14 */
        return page;
    munmap(page, 1);
#endif
    return NULL;
}

static inline int rl_socket(int family)
{
    return socket(family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
}
