"""A renewal that hangs does not keep other locks from being renewed."""

import pytest
from support.helpers import all_have, occupy


@pytest.mark.extra
def test_a_lock_without_a_quorum_is_lost_alone(masters, make_client, make_tls_front):
    """Over TLS, where the native renewer cannot step in."""
    client = make_client([make_tls_front(master) for master in masters], master_timeout=2000)
    occupy([masters[2]], "bare")
    bare, good = (client.acquire(name, 2000, renew=True) for name in ("bare", "good"))
    all_have(masters, "good", good.token)
    assert client.owned(good)
    masters[1].pause()
    try:
        assert bare.wait_lost(10_000)
        assert not good.wait_lost(1000)
    finally:
        masters[1].resume()
