/* The poller of Linux: epoll, with an eventfd to wake it and a timerfd as its alarm. */
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/timerfd.h>

#define RL_POLLER_SELECTABLE 1

typedef struct epoll_event rl_ready;
#define rl_name_of(event) ((event)->data.u64)
#define rl_is_readable(event) (((event)->events & ~EPOLLOUT) != 0)
#define rl_is_writable(event) (((event)->events & EPOLLOUT) != 0)

enum { RL_WAKE_NAME, RL_ALARM_NAME };

typedef struct {
    int fd, wake_fd, alarm_fd;
    int64_t alarm_ns;
} rl_poller;

static inline int rl_epoll_set(rl_poller *poller, int how, int fd, uint32_t events, uint64_t name)
{
    struct epoll_event event = {.events = events, .data.u64 = name};
    return epoll_ctl(poller->fd, how, fd, &event);
}

static inline void rl_poller_init(rl_poller *poller)
{
    poller->fd = poller->wake_fd = poller->alarm_fd = -1;
    poller->alarm_ns = RL_NEVER;
}

static inline void rl_poller_close(rl_poller *poller)
{
    int fds[] = {poller->fd, poller->wake_fd, poller->alarm_fd};
    rl_poller_init(poller);
    for (int i = 0; i < 3; i++)
        if (fds[i] >= 0)
            close(fds[i]);
}

#define rl_poller_close_in_child rl_poller_close

static inline int rl_poller_open(rl_poller *poller, int timed)
{
    int failed = (poller->fd = epoll_create1(EPOLL_CLOEXEC)) < 0
                 || (poller->wake_fd = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC)) < 0
                 || rl_epoll_set(poller, EPOLL_CTL_ADD, poller->wake_fd, EPOLLIN, RL_WAKE_NAME);
    if (timed && !failed)
        failed = (poller->alarm_fd = timerfd_create(RL_CLOCK, TFD_NONBLOCK | TFD_CLOEXEC)) < 0
                 || rl_epoll_set(poller, EPOLL_CTL_ADD, poller->alarm_fd, EPOLLIN, RL_ALARM_NAME);
    return failed ? errno : 0;
}

/* This fails if the kernel is out of memory, or at the limit fs.epoll.max_user_watches. The socket
 * then reports no event, so its connect times out and is retried, as with a silent server. */
static inline void rl_poller_add(rl_poller *poller, int fd, uint64_t name)
{
    rl_epoll_set(poller, EPOLL_CTL_ADD, fd, EPOLLOUT | EPOLLONESHOT, name);
}

/* If this fails, the socket keeps its old events. Its replies or its unsent output may then stall
 * until the connection times out and is replaced. */
static inline void rl_poller_change(rl_poller *poller, int fd, uint64_t name, int writable)
{
    rl_epoll_set(poller, EPOLL_CTL_MOD, fd, writable ? EPOLLIN | EPOLLOUT : EPOLLIN, name);
}

static inline void rl_poller_remove(rl_poller *poller, int fd)
{
    rl_epoll_set(poller, EPOLL_CTL_DEL, fd, 0, 0);
}

static inline int rl_poller_wait(rl_poller *poller, rl_ready *ready, int most, int ms, int reset)
{
    int count = epoll_wait(poller->fd, ready, most, ms);
    eventfd_t ignored;
    for (int i = 0; i < count; i++) {
        if (ready[i].data.u64 == RL_ALARM_NAME) {
            eventfd_read(poller->alarm_fd, &ignored);
            poller->alarm_ns = RL_NEVER;
            ready[i].data.u64 = 0;
        } else if (ready[i].data.u64 == RL_WAKE_NAME && reset) {
            eventfd_read(poller->wake_fd, &ignored);
        }
    }
    return count;
}

static inline int rl_poller_peek(rl_poller *poller, int ms)
{
    struct pollfd own = {.fd = poller->fd, .events = POLLIN};
    return poll(&own, 1, ms) > 0;
}

static inline void rl_poller_wake(rl_poller *poller)
{
    if (poller->wake_fd >= 0)
        eventfd_write(poller->wake_fd, 1);
}

static inline void rl_poller_alarm(rl_poller *poller, int64_t at)
{
    if (at < poller->alarm_ns) {
        struct itimerspec when = {.it_value = rl_timespec(at)};
        poller->alarm_ns = at;
        timerfd_settime(poller->alarm_fd, TFD_TIMER_ABSTIME, &when, NULL);
    }
}
