"""A lock's name cannot add a line or a control character to pottery's log or notes."""

import logging

import pytest
from support.dropins import Pottery, scene_of

from redlock_fast.compat._shared.fast_path import fast
from redlock_fast.compat.pottery import QuorumNotAchieved, Redlock, synchronize

NAME = "order:7\nCRITICAL \x1b[31m"
ESCAPED = r"order:7\nCRITICAL \x1b[31m"


def test_a_name_is_escaped_in_each_message(masters, caplog):
    caplog.set_level(logging.INFO, "pottery")
    with scene_of(Pottery) as scene:
        settings = {"key": NAME, "masters": {scene.client(masters[0])}}

        def lose():
            with Redlock(**settings):
                with pytest.raises(QuorumNotAchieved):
                    synchronize(**settings, timeout=0.01)(print)()
                masters[0].flush()
                raise KeyError

        with pytest.raises(KeyError) as caught:
            lose()
        masters.kill(0)
        assert not Redlock(**settings).acquire(blocking=False)
    for client in list(fast._open):  # one that retries a delete would stay open
        client.close()
    logged = [record.getMessage() for record in caplog.records if record.name == "pottery"]
    texts = logged + caught.value.__notes__
    assert len(texts) == 4  # the wait, the decorated call, the outage and the release
    assert all(text.isprintable() and ESCAPED in text for text in texts)
