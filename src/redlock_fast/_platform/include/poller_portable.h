/* The poller of macOS and Windows: a table of sockets for rl_poll, a socket pair to wake it, and an
 * alarm time that limits each wait. A thread waits on a copy of the table, so changes wake it.
 */
#define RL_POLLER_SELECTABLE 0

typedef rl_watch rl_ready;
#define rl_name_of(event) ((event)->name)
#define rl_is_readable(event) (((event)->ready & RL_READ) != 0)
#define rl_is_writable(event) (((event)->ready & RL_WRITE) != 0)

typedef struct {
    rl_mutex mutex;
    int fd, wake_fd; /* the reading and the writing end of the wake-up socket pair */
    int sleepers;    /* threads in rl_poll */
    int count;
    int64_t alarm_ns;
    rl_watch table[RL_MAX_WATCHES]; /* entry 0 watches the wake-up socket `fd` */
} rl_poller;

static inline void rl_poller_init(rl_poller *poller)
{
    rl_mutex_init(&poller->mutex);
    poller->fd = poller->wake_fd = -1;
    poller->sleepers = poller->count = 0;
}

static inline int rl_poller_open(rl_poller *poller, int timed)
{
    (void)timed; /* only epoll needs a descriptor for its alarm */
    int ends[2] = {-1, -1}, error = rl_socket_pair(ends);
    if (error)
        return error;
    poller->fd = ends[0];
    poller->wake_fd = ends[1];
    poller->table[0] = (rl_watch){.fd = ends[0], .wanted = RL_READ};
    poller->count = 1;
    poller->alarm_ns = RL_NEVER;
    return 0;
}

static inline void rl_poller_close(rl_poller *poller)
{
    rl_mutex_lock(&poller->mutex);
    if (poller->wake_fd != poller->fd)
        rl_close(poller->wake_fd);
    if (poller->fd >= 0)
        rl_close(poller->fd);
    poller->fd = poller->wake_fd = -1;
    poller->count = 0;
    rl_mutex_unlock(&poller->mutex);
}

static inline void rl_poller_close_in_child(rl_poller *poller)
{
    rl_mutex_init(&poller->mutex); /* another thread of the parent may have held it */
    rl_poller_close(poller);
}

static inline void rl_poller_wake(rl_poller *poller)
{
    if (poller->wake_fd >= 0)
        rl_send(poller->wake_fd, "", 1);
}

/* The entry of a socket, or NULL. Needs the mutex. */
static inline rl_watch *rl_table_find(rl_poller *poller, int fd)
{
    for (int i = 1; i < poller->count; i++)
        if (poller->table[i].fd == fd)
            return &poller->table[i];
    return NULL;
}

/* Wakes the polling threads so that they see a change, and releases the mutex. */
static inline void rl_table_commit(rl_poller *poller)
{
    if (poller->sleepers)
        rl_poller_wake(poller);
    rl_mutex_unlock(&poller->mutex);
}

static inline void rl_poller_add(rl_poller *poller, int fd, uint64_t name)
{
    rl_mutex_lock(&poller->mutex);
    if (poller->count > 0 && poller->count < RL_MAX_WATCHES)
        poller->table[poller->count++] = (rl_watch){.name = name, .fd = fd, .wanted = RL_CONNECT};
    rl_table_commit(poller);
}

static inline void rl_poller_change(rl_poller *poller, int fd, uint64_t name, int writable)
{
    rl_watch *entry;
    rl_mutex_lock(&poller->mutex);
    if ((entry = rl_table_find(poller, fd)))
        *entry = (rl_watch){.name = name, .fd = fd, .wanted = RL_READ | (writable ? RL_WRITE : 0)};
    rl_table_commit(poller);
}

static inline void rl_poller_remove(rl_poller *poller, int fd)
{
    rl_watch *entry;
    rl_mutex_lock(&poller->mutex);
    if ((entry = rl_table_find(poller, fd)))
        *entry = poller->table[--poller->count];
    rl_table_commit(poller);
}

static inline void rl_poller_alarm(rl_poller *poller, int64_t at)
{
    rl_mutex_lock(&poller->mutex);
    if (at >= poller->alarm_ns) {
        rl_mutex_unlock(&poller->mutex);
        return;
    }
    poller->alarm_ns = at;
    rl_table_commit(poller);
}

static inline int rl_alarm_is_due(rl_poller *poller)
{
    return poller->alarm_ns != RL_NEVER && rl_clock_ns() >= poller->alarm_ns;
}

/* Polls a copy of the table. Returns its length if a socket is ready, else rl_poll's result. Needs
 * the mutex, and releases it meanwhile. */
static inline int rl_table_poll(rl_poller *poller, rl_watch *copy, int ms)
{
    int found, count = poller->count;
    if (count == 0)
        return -1;
    memcpy(copy, poller->table, count * sizeof *copy);
    if (ms && poller->alarm_ns != RL_NEVER) {
        int64_t left = (poller->alarm_ns - rl_clock_ns() + RL_MS - 1) / RL_MS;
        ms = (int)Py_MAX(0, Py_MIN(left, ms));
    }
    poller->sleepers += ms > 0;
    rl_mutex_unlock(&poller->mutex);
    found = rl_poll(copy, count, ms);
    rl_mutex_lock(&poller->mutex);
    poller->sleepers -= ms > 0;
    return found > 0 ? count : found;
}

static inline int rl_poller_peek(rl_poller *poller, int ms)
{
    rl_watch copy[RL_MAX_WATCHES];
    int ready;
    rl_mutex_lock(&poller->mutex);
    ready = rl_table_poll(poller, copy, ms) > 0 || rl_alarm_is_due(poller);
    rl_mutex_unlock(&poller->mutex);
    return ready;
}

static inline int rl_poller_wait(rl_poller *poller, rl_ready *ready, int most, int ms, int reset)
{
    rl_watch copy[RL_MAX_WATCHES];
    char ignored[256];
    int count, found = 0;
    rl_mutex_lock(&poller->mutex);
    count = rl_table_poll(poller, copy, ms);
    for (int i = 0; i < count && found < most; i++) {
        if (!copy[i].ready)
            continue;
        if (copy[i].wanted == RL_CONNECT) {
            rl_watch *entry = rl_table_find(poller, copy[i].fd);
            if (!entry || entry->name != copy[i].name || entry->wanted != RL_CONNECT)
                continue;
            entry->wanted = 0;
        }
        ready[found++] = copy[i];
    }
    if (reset && count > 0 && copy[0].ready)
        while (rl_receive(poller->fd, ignored, sizeof ignored) > 0)
            continue;
    if (rl_alarm_is_due(poller))
        poller->alarm_ns = RL_NEVER;
    rl_mutex_unlock(&poller->mutex);
    return count < 0 ? -1 : found;
}
