"""`release` does nothing if the object has no token."""

from unittest import mock

from redlock_fast.compat.redlock import RedLock


def test_a_block_works_if_a_test_has_replaced_the_constructor_and_the_acquire():
    with (
        mock.patch.object(RedLock, "__init__", return_value=None),
        mock.patch.object(RedLock, "acquire_with_validity", return_value=(True, 100)),
        RedLock("res") as validity,
    ):
        assert validity == 100


def test_an_empty_lock_key_is_not_released(masters):
    lock = RedLock("res", [{"url": masters[0].url}])
    lock.lock_key = ""
    with mock.patch.object(lock, "release_node") as release_node:
        lock.release()
    release_node.assert_not_called()
