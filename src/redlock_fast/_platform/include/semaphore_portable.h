/* A counting semaphore for systems whose native semaphore cannot time out on a monotonic clock. */

typedef struct {
    rl_mutex mutex;
    rl_condition posted;
    int count;
} rl_semaphore;

static inline void rl_semaphore_init(rl_semaphore *semaphore, int count)
{
    rl_mutex_init(&semaphore->mutex);
    rl_condition_init(&semaphore->posted);
    semaphore->count = count;
}

static inline void rl_semaphore_post(rl_semaphore *semaphore)
{
    rl_mutex_lock(&semaphore->mutex);
    semaphore->count++;
    rl_condition_signal(&semaphore->posted); /* before unlocking: the waiter may then free it */
    rl_mutex_unlock(&semaphore->mutex);
}

static inline int rl_semaphore_wait(rl_semaphore *semaphore, int64_t until)
{
    int64_t left;
    int taken;
    rl_mutex_lock(&semaphore->mutex);
    while (!semaphore->count && (left = until - rl_clock_ns()) > 0)
        rl_condition_wait(&semaphore->posted, &semaphore->mutex, Py_MIN(left, 3600 * RL_SECOND));
    taken = semaphore->count > 0;
    semaphore->count -= taken;
    rl_mutex_unlock(&semaphore->mutex);
    return taken;
}

#define rl_semaphore_try(semaphore) rl_semaphore_wait(semaphore, 0)
