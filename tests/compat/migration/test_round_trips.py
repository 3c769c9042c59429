"""No call of a drop-in needs more round trips than its original's, unless `MORE` says why.

A proxy counts the writes that it forwards to the server. No time is measured.
"""

import hiredis
import pytest
from support.dropins import (
    SEVERAL,
    SINGLE,
    Aioredlock,
    Glasslion,
    PythonRedisLock,
    RedisPy,
    RedisPyAsyncio,
    RedlockPy,
    scene_of,
)
from support.helpers import eventually, occupy, vacate

from redlock_fast._protocol.scripts import ANNOUNCE, SIGNAL

# No caller waits for the replies to these scripts, as the last test shows.
UNAWAITED = {*SIGNAL, *ANNOUNCE}

# The calls that need one round trip more, as (drop-in, form, call).
MORE = {
    # A query first shows which servers have run all earlier deletes of the token (rule 3).
    ("aioredlock", "chosen", "acquire"),
    ("aioredlock", "chosen", "refused"),
    # The check of the identifier does not tell how long another manager's lock has left.
    ("aioredlock", "plain", "get_lock, by token"),
    # An adoption proves that the drop-in's own connection sees the key; see test_chosen_tokens.py.
    *[
        (drop_in, form, "acquire")
        for drop_in in ("redis_lock", "redis_lock_asyncio")
        for form in ("chosen", "chosen_and_renewed", "hooks_that_call_super")
    ],
    *[
        ("python_redis_lock", form, "acquire")
        for form in ("chosen", "chosen_and_renewed", "id_read_first")
    ],
}


def plain(subject):
    pass


def chosen(subject):
    if isinstance(subject, PythonRedisLock):
        subject.lock = subject.module.Lock(subject.lock._client, "res", 100, "chosen")
    elif isinstance(subject, Aioredlock):
        subject.acquire = lambda: Aioredlock.acquire(subject, "chosen")
    else:
        subject.acquire = subject.acquire_as


def chosen_and_renewed(subject):
    if isinstance(subject, PythonRedisLock):
        subject.lock = subject.module.Lock(subject.lock._client, "res", 100, "chosen", True)
    else:
        chosen(subject)
        subject.lock.timeout, subject.lock.default_timeout = None, 100
        subject.verbs = ("locked", "owned")


def id_read_first(subject):
    assert subject.lock.id


def override(subject, name, method=None):
    base = type(subject.lock)
    method = method or (lambda self, *args: getattr(base, name)(self, *args))
    subject.lock.__class__ = type("Subclass", (base,), {name: method, "__slots__": ()})


def hooks_that_call_super(subject):
    for name in ("do_acquire", "do_release", "do_extend", "do_reacquire"):
        override(subject, name)


def own_do_acquire(subject):
    override(subject, "do_acquire", lambda self, token: self.redis.set("res", token, 100, nx=True))


def own_do_release(subject):
    override(subject, "do_release", lambda self, token: self.redis.delete("res"))


def get_unique_id(subject):
    override(subject, "get_unique_id")


REDIS_PY = (chosen, chosen_and_renewed, hooks_that_call_super, own_do_acquire, own_do_release)
FORMS = [
    *[(kind, plain) for kind in SINGLE + SEVERAL],
    *[(kind, form) for kind in (RedisPy, RedisPyAsyncio) for form in REDIS_PY],
    *[(PythonRedisLock, form) for form in (chosen, chosen_and_renewed, id_read_first)],
    (RedlockPy, get_unique_id),
    (Aioredlock, chosen),
]


@pytest.fixture
def master(make_local_masters):
    return make_local_masters(1)[0]


def is_awaited(data):
    reader = hiredis.Reader()
    reader.feed(data)
    return any(UNAWAITED.isdisjoint(command) for command in iter(reader.gets, False))


def calls(subject, heir, form, master):
    """Yield (name, function) for each call that is counted. Other calls prepare the next one."""
    verbs = [verb for verb in subject.verbs if verb not in ("acquire_as", "reset")]
    occupy([master], subject.key)
    yield "refused", subject.acquire
    yield from [(f"{verb}, by a rival", subject.locked) for verb in verbs if verb == "locked"]
    vacate([master], subject.key)
    yield from [(f"{verb}, free", subject.locked) for verb in verbs if verb == "locked"]
    yield "acquire", subject.acquire
    assert master.command("EXISTS", subject.key)
    yield from [(verb, getattr(subject, verb)) for verb in verbs]
    yield "release", subject.release
    assert not master.command("EXISTS", subject.key)
    if form is plain and hasattr(heir, "inherit"):
        assert subject.acquire()
        heir.inherit(subject)
        yield from [(f"{verb}, by token", getattr(heir, verb)) for verb in verbs]
        yield "release, by token", heir.release
    if form is plain and isinstance(subject, PythonRedisLock):
        occupy([master], subject.key)
        yield "get_owner_id", subject.lock.get_owner_id
        yield "reset", subject.reset
        occupy([master], subject.key)
        yield "reset_all", lambda: subject.module.reset_all(subject.lock._client)
    if form is plain and isinstance(subject, Aioredlock):
        assert subject.acquire()
        yield "get_lock", lambda: subject.call(subject.lock.get_lock, "res", subject.held.id)
        yield "get_lock, by token", lambda: heir.call(heir.lock.get_lock, "res", subject.held.id)
        yield "get_active_locks", lambda: subject.call(subject.lock.get_active_locks)
        subject.release()
    assert not master.command("EXISTS", subject.key)


def round_trips(kind, form, master, proxy, original=False):
    writes, counts = [], {}
    proxy.up.change = lambda data: writes.append(data) or data
    with scene_of(kind) as scene:
        client = scene.client(proxy)
        subject = None
        for _ in range(2):  # the first pass connects, and loads the scripts
            if subject is None or kind is not Aioredlock:  # whose managers share no connection
                subject, heir = (scene.subject(client, original=original) for _ in range(2))
                form(subject)
            for name, call in calls(subject, heir, form, master):
                writes.clear()
                call()
                counts[name] = sum(map(is_awaited, writes))
    return counts


@pytest.mark.parametrize(("kind", "form"), FORMS)
def test_a_drop_in_needs_no_more_round_trips_than_its_original(kind, form, master, make_proxy):
    ours = round_trips(kind, form, master, make_proxy(master))
    if kind in (Glasslion, Aioredlock):  # these cannot be installed here, so assume their best
        theirs = dict.fromkeys(ours, 1)
    else:
        theirs = round_trips(kind, form, master, make_proxy(master), original=True)
    more = {name: count - theirs[name] for name, count in ours.items() if count > theirs[name]}
    assert more == {name: 1 for name in ours if (kind.drop_in, form.__name__, name) in MORE}
    if form is plain:
        assert ours["acquire"] == ours["release"] == 1


@pytest.mark.parametrize(
    ("kind", "form"),
    [(PythonRedisLock, plain), (RedisPy, own_do_release), (RedisPyAsyncio, own_do_release)],
)
def test_a_release_returns_before_its_notification_has_a_reply(kind, form, master, make_proxy):
    proxy = make_proxy(master)

    def hold_notification(data):
        proxy.up.holding |= not is_awaited(data)
        return data

    with scene_of(kind) as scene:
        subject = scene.subject(scene.client(proxy, socket_timeout=None))
        form(subject)
        assert subject.acquire()
        proxy.up.change = hold_notification
        subject.release()
        eventually(lambda: proxy.up.holding)
        assert master.keys() == []
        proxy.heal()
