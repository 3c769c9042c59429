# The time limits of one round. `Round.timer` embeds this struct, and overdue.pxi acts on it.
#
# Fields that end in `_at` are instants. This is their usual order, with the round's own start:
#
#   requested_at        The round began to wait: in a runner's queue, for the client's lock, or for
#     |                 connections. Set by `Round.note_request` or `Engine.start`. 0: no wait.
#     |                 `adopt` backdates it afterwards, to cover its call's earlier commands.
#   Round.started_at    Its commands are about to be queued; a lock's validity counts from here.
#     |                 Set by `Engine._begin`, and provisionally by `Engine.start` while the round
#     |                 waits for connections. `Engine.fail_unsent` and `Engine._delete` set it
#     |                 for the rounds that they handle. 0: not started.
#   restarted_at        The masters' time to reply began. `restart_timer` sets it at the start, when
#     |                 the commands leave late, and at each reply to a batch. `postpone_timer`
#     |                 moves it by a pause of this process. 0: not started.
#   next_check_at       The engine next decides whether the round ends or waits on. Set along with
#     |                 `restarted_at`, usually to `Timeouts.slow_ns` later, and moved with it.
#     |                 `_expire_all` advances it in steps. 0: not started.
#   lock_expires_at     The first lock that the round extends expires. This only shortens the wait
#     |                 for a minority. Set by `Round.note_lock_deadline`. NEVER: it extends none.
#   give_up_at          Its result is useless from here on, so `next_check_at` is never later.
#     |                 Set by `Round.give_up_by`. NEVER: there is no such time.
#   drop_delete_at      Its keys must have expired, so a pending delete is no longer retried.
#                       Set by `Engine._begin` and `Engine._delete`. 0: not started.
#
# Two durations limit the wait for a quorum. `_give_up_ns` takes the one that ends first, or a third
# of the ttl that the round sets. Handshake steps extend the patience, and only `give_up_at` leaves
# less than `Timeouts.slow_ns`.
#
#   wait_ns             What is left of the caller's `wait`, from `Round.began_ns`. Set by
#                       `Round.apply_wait`. NEVER: no limit. 0, as a delete has by default: the
#                       round waits only until the replies are overdue, or for `RELEASE_NS`.
#   patience_left_ns    What the call has left of the client's patience, from `restarted_at`. Set
#                       by `Round.share_patience`, and lowered by `spend_patience`. 0: all of it.

from libc.stdint cimport int64_t

cdef struct Timer:
    int64_t requested_at
    int64_t restarted_at
    int64_t next_check_at
    int64_t lock_expires_at
    int64_t give_up_at
    int64_t drop_delete_at
    int64_t wait_ns
    int64_t patience_left_ns


cdef inline void restart_timer(Timer* timer, int64_t now, int64_t timeout_ns) noexcept:
    """Give the masters `timeout_ns` from `now` to reply."""
    timer.restarted_at = now
    timer.next_check_at = min(now + timeout_ns, timer.give_up_at)


cdef inline void postpone_timer(Timer* timer, int64_t by_ns, int64_t wait_ends_ns) noexcept:
    """Give the masters `by_ns` more to reply, but not beyond the end of the caller's wait."""
    cdef int64_t latest_ns = min(timer.give_up_at, max(wait_ends_ns, timer.next_check_at))
    timer.restarted_at += by_ns
    timer.next_check_at = min(timer.next_check_at + by_ns, latest_ns)


cdef inline int64_t patience_of(Timer* timer, int64_t whole_ns) noexcept:
    """Return the round's patience: what its call has left, or else `whole_ns`."""
    return timer.patience_left_ns or whole_ns


cdef inline void spend_patience(
    Timer* timer, int64_t whole_ns, int64_t spent_ns, int64_t kept_ns
) noexcept:
    """Subtract `spent_ns` from the round's patience, but leave at least `kept_ns`."""
    cdef int64_t left_ns = patience_of(timer, whole_ns)
    if spent_ns and left_ns > kept_ns:
        timer.patience_left_ns = max(left_ns - spent_ns, kept_ns)
