/* Code for Linux and macOS. Their headers define the functions that are only declared here. */
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

/* -- time -- */

static inline int64_t rl_read_clock(clockid_t clock)
{
    struct timespec now;
    clock_gettime(clock, &now);
    return now.tv_sec * RL_SECOND + now.tv_nsec;
}

static inline int64_t rl_clock_ns(void) { return rl_read_clock(RL_CLOCK); }

static inline struct timespec rl_timespec(int64_t ns)
{
    struct timespec result = {.tv_sec = ns / RL_SECOND, .tv_nsec = ns % RL_SECOND};
    return result;
}

static inline void rl_nap(int64_t ns)
{
    struct timespec pause = rl_timespec(ns);
    nanosleep(&pause, NULL);
}

/* -- threads -- */

#define rl_yield sched_yield

typedef pthread_mutex_t rl_mutex;
#define rl_mutex_init(mutex) pthread_mutex_init(mutex, NULL)
#define rl_mutex_lock pthread_mutex_lock
#define rl_mutex_unlock pthread_mutex_unlock

#ifndef RL_NATIVE_SEMAPHORE
static inline void rl_condition_init(pthread_cond_t *);
static inline void rl_condition_wait(pthread_cond_t *, rl_mutex *, int64_t ns);
typedef pthread_cond_t rl_condition;
#define rl_condition_signal pthread_cond_signal
#include "semaphore_portable.h"
#endif

typedef struct {
    pthread_t handle;
    rl_job job;
} rl_thread;

static inline void *rl_thread_main(void *job)
{
    ((rl_job *)job)->run(((rl_job *)job)->argument);
    return NULL;
}

/* Signals are blocked in the new thread: one delivered there would not interrupt the main thread,
 * which runs Python's handlers. */
static inline int rl_thread_start(rl_thread *thread, void (*run)(void *), void *argument)
{
    sigset_t all, before;
    int error;
    thread->job = (rl_job){run, argument};
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    error = pthread_create(&thread->handle, NULL, rl_thread_main, &thread->job);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    return !error;
}

static inline void rl_thread_join(rl_thread *thread) { pthread_join(thread->handle, NULL); }

/* -- forks -- */

#define rl_at_fork pthread_atfork

typedef pthread_rwlock_t rl_rwlock;
#define rl_rwlock_read pthread_rwlock_rdlock
#define rl_rwlock_end_read pthread_rwlock_unlock
#define rl_rwlock_try_write(lock) (pthread_rwlock_trywrlock(lock) == 0)
#define rl_rwlock_end_write pthread_rwlock_unlock

static inline void rl_rwlock_init(rl_rwlock *lock)
{
    memset(lock, 0, sizeof *lock); /* a forked child may inherit the lock as held */
    pthread_rwlock_init(lock, NULL);
}

/* -- sockets -- */

#define RL_WOULD_BLOCK EAGAIN
#define RL_IN_PROGRESS EINPROGRESS
#define RL_INTERRUPTED EINTR
#define rl_last_error() errno
#define rl_error_text(error) PyUnicode_DecodeLocale(strerror(error), "surrogateescape")
#define rl_close close
#define rl_send(fd, data, size) send(fd, data, size, RL_SEND_FLAGS)
#define rl_receive(fd, data, size) recv(fd, data, size, MSG_DONTWAIT)
#define rl_peek(fd, byte) recv(fd, byte, 1, MSG_DONTWAIT | MSG_PEEK)

static inline void rl_prepare_descriptor(int fd)
{
    fcntl(fd, F_SETFD, FD_CLOEXEC);
    fcntl(fd, F_SETFL, O_NONBLOCK);
}

static inline int rl_socket_pair(int ends[2])
{
    if (socketpair(AF_UNIX, SOCK_STREAM, 0, ends))
        return errno;
    rl_prepare_descriptor(ends[0]);
    rl_prepare_descriptor(ends[1]);
    return 0;
}

static inline int rl_poll(rl_watch *watches, int count, int ms)
{
    struct pollfd fds[RL_MAX_WATCHES];
    int found;
    for (int i = 0; i < count; i++) {
        int wanted = watches[i].wanted;
        fds[i].fd = wanted ? watches[i].fd : -1;
        fds[i].events = (wanted & RL_READ ? POLLIN : 0) | (wanted & ~RL_READ ? POLLOUT : 0);
        fds[i].revents = 0;
    }
    found = poll(fds, (unsigned)count, ms);
    for (int i = 0; found > 0 && i < count; i++) {
        int events = fds[i].revents;
        watches[i].ready = (events & ~POLLOUT ? RL_READ : 0) | (events & POLLOUT ? RL_WRITE : 0);
    }
    return found;
}
