/* macOS 11 and later. */
#include <sys/random.h>

/* clock_gettime(3): counts while the system is asleep, unlike CLOCK_UPTIME_RAW. */
#define RL_CLOCK CLOCK_MONOTONIC_RAW
#define RL_SEND_FLAGS 0
#define RL_TCP_KEEPIDLE TCP_KEEPALIVE

#include "os_posix.h"

static inline void rl_condition_init(rl_condition *condition)
{
    pthread_cond_init(condition, NULL);
}

static inline void rl_condition_wait(rl_condition *condition, rl_mutex *mutex, int64_t ns)
{
    struct timespec pause = rl_timespec(ns);
    pthread_cond_timedwait_relative_np(condition, mutex, &pause);
}

#define rl_thread_id() 0
#define rl_thread_exists(id) 0
#define rl_random(to, size) (getentropy(to, size) == 0)
#define rl_page_wiped_on_fork() NULL

static inline int rl_socket(int family)
{
    int on = 1, fd = socket(family, SOCK_STREAM, 0);
    if (fd >= 0) {
        rl_prepare_descriptor(fd);
        setsockopt(fd, SOL_SOCKET, SO_NOSIGPIPE, &on, sizeof on);
    }
    return fd;
}
