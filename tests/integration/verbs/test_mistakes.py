"""Idioms of other lock libraries must never silently fail to lock. Warnings are errors here."""

import asyncio
import dataclasses
import warnings
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress

import pytest
from support.facades import Tasks, Threads
from support.helpers import HOUR, closed_port, eventually, ms, occupy, run_script, vacate

from redlock_fast import NoQuorum, NotAcquired

KINDS = {
    "lock": lambda client, name="res", **options: client.lock(name, **options),
    "try": lambda client, name="res", **options: client.try_lock(name, **options),
    "group": lambda client, name="res", **options: client.lock_all([name, "z"], **options),
    "permit": lambda client, name="res", **options: client.semaphore(name, 1, **options),
    "reader": lambda client, name="res", **options: client.read_lock(name, **options),
    "writer": lambda client, name="res", **options: client.write_lock(name, **options),
    "nested": lambda client, name="res", **options: client.lock(name, reentrant=True, **options),
}
every_kind = pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)


def warnings_of(api, source, **names):
    """Run `source` as sync or async user code, and return the text of its warnings."""
    if isinstance(api, Threads):
        source = source.replace("async ", "").replace("await ", "")
    header = "def main():" if isinstance(api, Threads) else "async def main():"
    exec(compile(f"{header}\n {source}", "user.py", "exec"), names)
    with warnings.catch_warnings(record=True, action="always") as caught:
        api.call(names["main"])
    assert all(each.filename == "user.py" and each.category is RuntimeWarning for each in caught)
    return " ".join(str(each.message) for each in caught)


@every_kind
@pytest.mark.parametrize(
    "test",
    ["if {}: ran()", "if not {}: ran()", "while {}: ran()", "assert {}", "bool({})"],
)
def test_a_truth_test_of_a_context_that_nothing_can_enter_raises(api, masters, make, test):
    names = {"client": api.client(masters, connect=False), "make": make, "ran": pytest.fail}
    with pytest.raises(TypeError, match=r"with client.try_lock\(name\) as lock:"):
        warnings_of(api, test.format("make(client)"), **names)


@pytest.mark.parametrize("source", ["lock = {}\n if lock: ran()", "if lock := {}: ran()"])
def test_any_truth_test_of_try_lock_before_its_entry_raises(api, masters, source):
    with pytest.raises(TypeError, match="neither true nor false"):
        source = source.format("client.try_lock('res')")
        warnings_of(api, source, client=api.client(masters), ran=pytest.fail)


@every_kind
def test_a_teardown_can_test_a_context_that_was_entered(api, masters, make):
    source = """contexts = [make(client)]
 async with contexts[0]:
  assert contexts[0]
 bool(contexts.pop())"""
    assert not warnings_of(api, source, client=api.client(masters), make=make)


def test_an_entered_try_lock_context_is_true_only_while_its_block_has_the_lock(api, masters):
    source = """first, second = client.try_lock('res'), client.try_lock('res')
 async with first as _, second as _:
  assert first and not second
 assert not first"""
    assert not warnings_of(api, source, client=api.client(masters))


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "try"])
def test_a_kept_context_warns_only_if_it_is_used_as_a_bool_and_never_entered(api, masters, kind):
    names = {"client": api.client(masters), "make": KINDS[kind]}
    assert "always true" in warnings_of(
        api, "each = make(client)\n assert each\n del each", **names
    )
    for correct in (
        "for each in [make(client), make(client)]: break",
        "async with make(client) or None: pass",
        "if each := make(client):\n  async with each: pass\n assert each",
        "@(make(client) or None)\n async def never_called(): pass",
    ):
        assert not warnings_of(api, correct, **names)


BARE = "async with client.try_lock('res'): ran.append(True)"


@pytest.mark.parametrize(
    "source",
    [
        BARE,
        "async with client.lock('free'), client.try_lock('res'): ran.append(True)",
        # Since CPython 3.12, code that only a handler reaches has other bytecode.
        f"try: 1 / 0\n except ZeroDivisionError:\n  {BARE}",
        f"try: 1 / 0\n finally:\n  {BARE}",
    ],
)
def test_a_refused_try_lock_block_without_as_raises_and_does_not_run(api, masters, source):
    occupy(masters, "res")
    client, ran = api.client(masters), []
    with pytest.raises(NotAcquired, match="if lock:"):
        warnings_of(api, source, client=client, ran=ran)
    assert not ran
    assert not api.call(client.locked, "free")


@pytest.mark.parametrize(
    "source",
    [
        "async with client.try_lock('res') as lock: ran.append(lock is None)",
        "async with client.try_lock('res') as _: ran.append(True)",
        "async with client.try_lock('free'): ran.append(True)",
    ],
)
def test_a_try_lock_block_runs_if_it_can_check_or_has_the_lock(api, masters, source):
    occupy(masters, "res")
    ran = []
    assert not warnings_of(api, source, client=api.client(masters), ran=ran)
    assert ran == [True]


@every_kind
def test_braces_in_a_decorators_name_raise_if_they_name_a_parameter(api, masters, make):
    names = {"client": api.client(masters), "make": make}
    source = "@make(client, {!r})\n async def ship(order): pass"
    for name in "a:{order}", b"{order.id}", "{order:05d}", "{tag}{order[0]}":
        with pytest.raises(ValueError, match="lambda order:"):
            warnings_of(api, source.format(name), **names)
    for name in "{orders}:order", "{order:17}":
        assert not warnings_of(api, source.format(name), **names)


def test_the_error_for_a_missing_or_misplaced_argument_names_it(api, masters):
    client = api.client(masters)
    with pytest.raises(TypeError, match="the argument masters is missing"):
        api.module.Redlock()
    with pytest.raises(TypeError, match="the argument ttl is missing"):
        api.call(client.acquire, "res")
    with pytest.raises(TypeError, match="the argument ttl is missing"):
        api.call(client.acquire_many, ["res"])
    with pytest.raises(TypeError, match="the argument ttl is missing"):
        client.adopted_lock("res", "0" * 40)
    with pytest.raises(TypeError, match=r"try_lock\(name, min_hold="):
        client.lock("res", min_hold=60_000)


def test_a_lock_can_be_extended_by_its_own_ttl_however_short_that_is(api, masters):
    client = api.client(masters)
    for ttl in 999, 99:
        lock = api.call(client.acquire, f"res:{ttl}", ms(ttl), wait=HOUR)
        with suppress(NoQuorum):  # a stall can outlast such a ttl
            api.call(lock.extend, lock.ttl)
            api.call(client.extend_many, [lock], lock.ttl)
        assert lock.ttl == ttl
    with pytest.raises(ValueError, match="write 98_000"):
        api.call(lock.extend, 98)


@every_kind
def test_clients_and_contexts_expose_only_their_own_sync_or_async_protocol(api, masters, make):
    client, sync = api.client(masters), isinstance(api, Threads)
    for target in make(client), client:
        assert [name for name in dir(target) if not hasattr(target, name)] == []
        # Frameworks check these attributes to choose between `with` and `async with`.
        assert hasattr(target, "__aenter__") != sync == hasattr(target, "__enter__")
        assert isinstance(target, AbstractContextManager) == sync
        assert isinstance(target, AbstractAsyncContextManager) != sync


@pytest.mark.parametrize("kind", KINDS)
def test_a_lock_method_on_a_context_raises_attribute_error_with_advice(api, masters, kind):
    context, sync = KINDS[kind](api.client(masters)), isinstance(api, Threads)
    block = "`with ... as lock:`" if sync else "`async with ... as lock:`"
    call = "`lock = client.acquire(" if sync else "`lock = await client.acquire("
    for method in "acquire", "extend", "release":
        with pytest.raises(AttributeError, match=f"has no attribute '{method}'") as caught:
            getattr(context, method)
        assert block in str(caught.value)
        assert (call in str(caught.value)) == (kind in ("lock", "try"))
        assert method not in dir(context)  # which `Mock(spec=...)` and protocols go by


@dataclasses.dataclass(frozen=True)
class Frozen(Exception):
    pass


@every_kind
def test_an_immutable_exception_propagates_from_a_block_whose_lock_is_lost(api, masters, make):
    def body():
        eventually(lambda: all(master.keys() for master in masters))
        for key in "res", "res:permit:0":
            vacate(masters, key)
        raise Frozen

    client = api.client(masters)
    with pytest.raises(Frozen):
        api.call(api.decorated, make(client), body)
    assert client.stats()["lost"] == 1


@pytest.mark.parametrize("kind", ["lock", "group", "reader"])
def test_not_acquired_shows_the_wait_with_its_unit(api, masters, kind):
    occupy(masters, "res")
    with pytest.raises(NotAcquired, match="waited up to 30 ms"):
        api.call(api.within, KINDS[kind](api.client(masters), wait=30), pytest.fail)


def notes_of(call, kind, where="coroutine"):
    """Return the notes of the error that a sync `call` raises, in or beside an event loop."""

    def notes():
        with pytest.raises(kind) as caught:
            call()
        return getattr(caught.value, "__notes__", [])

    async def main():
        return notes() if where == "coroutine" else await asyncio.to_thread(notes)

    return asyncio.run(main())


@pytest.mark.sampled
@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "try"])
def test_not_acquired_names_the_asyncio_client_only_after_a_wait_in_a_coroutine(
    masters, client, kind
):
    occupy(masters, "res")
    occupy(masters, "res:permit:0")
    waits, tries = (KINDS[kind](client, wait=wait).__enter__ for wait in (250, 0))
    (note,) = notes_of(waits, NotAcquired)
    assert "redlock_fast.asyncio" in note
    assert not notes_of(waits, NotAcquired, "thread")
    assert not notes_of(tries, NotAcquired)


@pytest.mark.sampled
@pytest.mark.parametrize("kind", [*KINDS, "acquire", "acquire_many"])
def test_no_quorum_names_the_asyncio_client_only_after_a_wait_in_a_coroutine(make_client, kind):
    def call(wait):
        if kind in KINDS:
            return KINDS[kind](client, wait=wait).__enter__()
        return getattr(client, kind)("res" if kind == "acquire" else ["res"], HOUR, wait=wait)

    with closed_port() as port:
        client = make_client([f"redis://127.0.0.1:{port}"], warm=False)
        assert not notes_of(lambda: call(0), NoQuorum)
        (note,) = notes_of(lambda: call(250), NoQuorum)
    assert "redlock_fast.asyncio" in note


@pytest.mark.extra
def test_a_wait_for_a_silent_server_in_a_coroutine_names_the_asyncio_client(
    make_local_masters, make_client
):
    masters = make_local_masters(1)
    client = make_client(masters)
    masters.pause(0)
    (note,) = notes_of(lambda: client.locked("res"), NoQuorum)
    masters.resume(0)
    assert "redlock_fast.asyncio" in note


@pytest.mark.parametrize("kind", ["lock", "group", "reader"])
def test_an_error_of_the_asyncio_client_gets_no_note(masters, kind):
    occupy(masters, "res")
    with Tasks() as api, pytest.raises(NotAcquired) as caught:
        api.call(api.within, KINDS[kind](api.client(masters), wait=30), pytest.fail)
    assert not hasattr(caught.value, "__notes__")


WITHOUT_ASYNCIO = """
import sys

from redlock_fast import NotAcquired, Redlock

try:
    with Redlock(sys.argv[1]) as client, client.lock("res", wait=30):
        pass
except NotAcquired as error:
    print("asyncio" in sys.modules, hasattr(error, "__notes__"))
"""


@pytest.mark.extra
def test_an_error_after_a_wait_does_not_import_asyncio(masters):
    occupy(masters, "res")
    assert run_script(WITHOUT_ASYNCIO, masters.urls[0]).stdout == "False False\n"


def test_errors_with_a_single_master_speak_of_the_server_instead_of_a_quorum(api, masters):
    with (
        closed_port() as port,
        pytest.raises(NoQuorum, match="'res': the connection was refused: "),
    ):
        api.call(api.client([f"redis://127.0.0.1:{port}"]).locked, "res")
    masters[0].command("CONFIG", "SET", "maxmemory", "1")
    with pytest.raises(NoQuorum, match=r"the server is out of memory: \S+ OOM"):
        api.call(api.client(masters[:1]).acquire, "res", HOUR, wait=0)


def test_a_wait_that_ends_during_the_handshake_raises_no_quorum_with_that_cause(
    masters, make_client
):
    masters.pause(0)
    client = make_client(
        [f"redis://127.0.0.1:{masters.ports[0]}/1"], warm=False, master_timeout=None
    )
    with pytest.raises(NoQuorum, match="wait is over") as caught:
        client.acquire("res", HOUR, wait=30)
    masters.resume(0)
    assert "rediss://" not in str(caught.value)
