"""A drop-in's units are its original's, so the main API's checks of a short ttl do not apply."""

import pytest
from support.dropins import SEVERAL, SINGLE, Glasslion, Prefixing, scene_of


@pytest.mark.timing
@pytest.mark.parametrize("kind", SINGLE + SEVERAL)
@pytest.mark.parametrize("mixins", [(), (Prefixing,)], ids=["fast", "direct"])
def test_a_timeout_below_100_ms_neither_raises_nor_warns(masters, kind, mixins):
    with scene_of(kind) as scene:
        client = scene.client(masters[0], *mixins)
        first = scene.subject(client)  # connects, which could outlast a short lock
        assert first.acquire()
        first.release()
        for verb in {"acquire", "acquire_as"} & {"acquire", *kind.verbs}:
            subject = scene.subject(client, seconds=0.099)
            assert getattr(subject, verb)()
            if kind is not Glasslion:
                subject.extend()
            subject.release()
