# cython: annotation_typing=True
"""Says why a waiter has its state, for the log of steps. No function here changes anything."""

# Compiled by Cython, with the C types of reasons.pxd and of the annotations.

from redlock_fast._locking.waiting.contender import Contender
from redlock_fast._locking.waiting.position import BEHIND
from redlock_fast._locking.waiting.releases import ReleaseWatch
from redlock_fast._locking.waiting.states import (
    ASKING,
    ASLEEP,
    HANDED_OVER,
    JOINING,
    TRYING,
    TRYING_EARLY,
    WaiterState,
    awaits_queue,
)
from redlock_fast._locking.waiting.wait_queue import WaitQueue
from redlock_fast._protocol.round.rules import FOREVER


def describe(caller: Contender, queue: WaitQueue, state: WaiterState, now: int) -> str:
    """Return the state that the waiter has just chosen, with its reason."""
    if state is ASLEEP:
        left_ms = max(caller.until_ns - now, 0) / 1e6
        limit = f" for up to {left_ms:.0f} ms" if caller.until_ns < FOREVER // 2 else ""
        return f"ASLEEP{limit}: {_why_asleep(caller, queue, now)}"
    if state is TRYING:
        why = _why_trying(caller, queue, now)
    elif state is ASKING and queue.position.entry:
        why = "the client's entry in the masters' queue is due for a refresh"
    elif state is ASKING:
        why = "other clients may be waiting in the masters' queue"
    elif state is JOINING:
        why = "the lock is held, and the client has no entry in the masters' queue"
    elif state is TRYING_EARLY:
        why = "the client is second in the masters' queue"
    elif state is HANDED_OVER:
        why = "a local holder has passed the lock on"
    elif now < caller.call.limit_ns:
        why = "the caller is fair, and the masters do not permit the queue"
    else:
        why = "a retry is due" if caller.call.counts_retries else "the call's wait is over"
    return f"{state._name_}: {why}"


def _why_asleep(caller: Contender, queue: WaitQueue, now: int) -> str:
    queues = caller.session.queues
    if not queue.entries or queue.entries[0] is not caller:
        return "another local waiter is first"
    if queue.position.state is BEHIND:
        why = "other clients are ahead"
    elif awaits_queue(caller, queue) or queue.failure is not None:
        why = "the last round had no quorum in time"
    elif queue.has_remote_holder():
        why = "another client holds the lock"
    else:
        why = "a local caller holds the lock, or is trying to"
    parts = [why, repr(queue.position)]
    if now < queues.servers.denied_until_ns:
        parts.append("the masters have denied the queue's commands, so the client does not queue")
    if not queues.servers.can_notify():
        polls = "polls" if caller.strict else "polls, and does not queue"
        parts.append(f"a master has refused PUBLISH or SUBSCRIBE, so the client {polls}")
    elif any(watch.subscribed for watch in queue.watches):
        parts.append("it listens for a release, and polls")
    return "; ".join(parts)


def _why_trying(caller: Contender, queue: WaitQueue, now: int) -> str:
    watch: ReleaseWatch
    if caller.offer is not None:
        return "a local waiter has offered a key that is probably free"
    if queue.position.notified_ns:
        return "the masters have announced that the client is first in their queue"
    for watch in queue.watches:
        if watch.notified_ns and watch.due_ns <= now:
            if watch.announced:
                return "the masters have announced a release"
            return "the subscription has just begun, so a release may have been missed"
    if queue.has_key_to_try(now):
        return "the lock may have become free since the client last tried"
    listens = any(watch.subscribed for watch in queue.watches)
    if listens and caller.session.queues.servers.can_notify():
        return "a poll is due, and no release was announced"
    return "a poll is due"
