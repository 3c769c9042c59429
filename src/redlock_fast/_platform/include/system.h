/* Selects the headers of this operating system. Each system defines the same rl_ names; the .pxd
 * files of _platform declare and document them. Python.h must be included first.
 *
 * REDLOCK_PORTABLE makes Linux use the poller, semaphore and fork detection of macOS, for testing.
 */
#ifndef RL_SYSTEM_H
#define RL_SYSTEM_H

#include <stdint.h>
#include <string.h>

#define RL_MS INT64_C(1000000)
#define RL_SECOND INT64_C(1000000000)
#define RL_NEVER INT64_MAX

/* What a socket is watched for. RL_CONNECT is reported once. */
enum { RL_READ = 1, RL_WRITE = 2, RL_CONNECT = 4 };

/* One socket of a call to rl_poll. */
typedef struct {
    uint64_t name;
    int fd;
    short wanted, ready;
} rl_watch;

/* Capacity of the portable poller, its wake-up socket included. */
#define RL_MAX_WATCHES 1025

typedef struct {
    void (*run)(void *);
    void *argument;
} rl_job;

#if defined(_WIN32)
#include "os_windows.h"
#elif defined(__APPLE__)
#include "os_macos.h"
#elif defined(__linux__)
#include "os_linux.h"
#else
#error "redlock_fast supports Linux, macOS and Windows"
#endif

static inline void rl_set_option(int fd, int level, int option, int value)
{
    setsockopt(fd, level, option, (const char *)&value, sizeof value);
}

/* NAT gateways drop idle connections silently after a few minutes, long before the default first
 * keep-alive probe. A system that lacks an option keeps its default. */
static inline void rl_tune_tcp(int fd)
{
    rl_set_option(fd, IPPROTO_TCP, TCP_NODELAY, 1);
    rl_set_option(fd, SOL_SOCKET, SO_KEEPALIVE, 1);
    rl_set_option(fd, IPPROTO_TCP, RL_TCP_KEEPIDLE, 30);
    rl_set_option(fd, IPPROTO_TCP, TCP_KEEPINTVL, 10);
    rl_set_option(fd, IPPROTO_TCP, TCP_KEEPCNT, 3);
}

static inline int rl_connect_error(int fd)
{
    int error = 0;
    socklen_t size = sizeof error;
    return getsockopt(fd, SOL_SOCKET, SO_ERROR, (char *)&error, &size) ? rl_last_error() : error;
}

static inline void rl_reset_on_close(int fd)
{
    struct linger hard = {1, 0};
    setsockopt(fd, SOL_SOCKET, SO_LINGER, (const char *)&hard, sizeof hard);
}

#if defined(__linux__) && !defined(REDLOCK_PORTABLE)
#include "poller_epoll.h"
#else
#include "poller_portable.h"
#endif

#endif
