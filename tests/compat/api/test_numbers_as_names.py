"""A number as a lock's name gives the original's key, or is refused."""

import enum

import pytest
from support.dropins import Aioredlock, Glasslion, RedlockPy, scene_of


class Job(enum.IntEnum):
    BILLING = 1


class Area(enum.IntFlag):
    NORTH = 1


class OrderId(int):
    """redis-py sends this as it sends an int."""


class Traced:
    """Selects the direct path, as a tracer does."""

    def execute_command(self, *words, **options):
        return super().execute_command(*words, **options)


both_paths = pytest.mark.parametrize("mixins", [(), (Traced,)], ids=["fast", "direct"])
ACQUIRES = {
    RedlockPy: lambda module, client, name: module.Redlock([client]).lock(name, 30_000),
    Glasslion: lambda module, client, name: module.RedLock(name, [client]).acquire(),
}


@pytest.mark.parametrize("kind", ACQUIRES)
@both_paths
def test_an_int_enum_is_refused_with_the_remedy_and_other_ints_are_decimal(kind, mixins, masters):
    with scene_of(kind) as scene:
        client = scene.client(masters[0], *mixins)
        module = scene.subject(client).module
        for name in Job.BILLING, Area.NORTH:
            with pytest.raises(TypeError, match=r"the same str.*repr\(name\)"):
                scene.call(ACQUIRES[kind], module, client, name)
        assert not masters[0].keys()
        for name in 7, OrderId(8):
            assert scene.call(ACQUIRES[kind], module, client, name)
        assert sorted(masters[0].keys()) == [b"7", b"8"]


@both_paths
def test_aioredlock_takes_an_int_and_refuses_an_int_enum_as_its_original_does(mixins, masters):
    with scene_of(Aioredlock) as scene:
        manager = scene.subject(scene.client(masters[0], *mixins)).lock
        with pytest.raises(TypeError, match="Job"):
            scene.call(manager.lock, Job.BILLING, 30)
        lock = scene.call(manager.lock, 7, 30, "worker")
        assert (lock.resource, masters[0].keys()) == (7, [b"7"])
        assert scene.call(manager.is_locked, lock)
        other = scene.subject(scene.client(masters[0], *mixins)).lock
        scene.call(scene.call(other.get_lock, 7, "worker").release)
        scene.call(scene.call(manager.lock, 8, 30).release)
        assert not masters[0].keys()
