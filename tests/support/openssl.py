"""The functions of OpenSSL that tests need and `ssl` does not offer."""

import _ssl
import ctypes
from functools import cache

NO_SESSION_RESUMPTION_ON_RENEGOTIATION = ctypes.c_uint64(1 << 16)


@cache
def library():
    return ctypes.CDLL(_ssl.__file__)


def _session(tls):
    """The `SSL*` of an `SSLObject`, which is the second field of CPython's object."""
    offset = object.__basicsize__ + ctypes.sizeof(ctypes.c_void_p)
    return ctypes.c_void_p.from_address(id(tls._sslobj) + offset)


def request_new_keys(tls):
    """Have a server ask its client for a key update in TLS 1.3, or else for a renegotiation."""
    if tls.version() == "TLSv1.3":
        assert library().SSL_key_update(_session(tls), 1) == 1
    else:
        library().SSL_set_options(_session(tls), NO_SESSION_RESUMPTION_ON_RENEGOTIATION)
        assert library().SSL_renegotiate(_session(tls)) == 1
    tls.do_handshake()


def is_renegotiating(tls):
    return bool(library().SSL_renegotiate_pending(_session(tls)))


def leave_an_error():
    """Leave an error in this thread's OpenSSL error queue, as another library might."""
    library().BIO_new_file(b"", b"r")
    assert has_errors()


def has_errors():
    return bool(library().ERR_peek_error())
