"""A client with a single connection sends a lock's commands itself, so SELECT and WAIT apply."""

import pytest
from support.dropins import SEVERAL, SINGLE, scene_of

from redlock_fast import compat


@pytest.mark.parametrize("kind", SINGLE + SEVERAL)
def test_a_lock_is_in_the_database_that_was_selected(kind, make_local_masters):
    [server] = make_local_masters(1)
    with scene_of(kind) as scene:
        client = scene.client(server, single_connection_client=True)
        scene.call(client.select, 3)
        subject = scene.subject(client)
        assert subject.acquire()
        assert scene.call(client.exists, kind.key)
        assert compat.path_of(subject.lock).reason == "the client has a single connection"
        subject.release()
