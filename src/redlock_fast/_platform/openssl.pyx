# cython: linetrace=False
"""Encrypts and decrypts without the GIL, through the OpenSSL that Python's `ssl` has loaded.

`ssl` creates each session, does its handshake and verifies the peer. This module uses only public
functions of OpenSSL, and reads no object of CPython's: OpenSSL itself reports the pointer of each
new session. A session is valid for as long as its `SSLObject` lives.

Lines are not traced here: a trace function needs the GIL.
"""

import os
from types import MethodType

include "openssl_symbols.pxi"
include "openssl_guard.pxi"


# -- finding the session of an `SSLObject` ---------------------------------------------------------

cdef tuple wrap_bio(context, incoming, outgoing, str host, SSL** found):
    """Call `context.wrap_bio`, and set `found` to the new session if it needs no GIL.

    Returns:
        The `SSLObject`, and why only `ssl` can use its session, or "".
    """
    cdef str obstacle = _load_once()
    cdef unsigned long before = created_count
    tls = context.wrap_bio(incoming, outgoing, server_hostname=host)
    obstacle = obstacle or _python_hook(tls)
    if obstacle:
        return tls, obstacle
    # A subclass or a finalizer may have created other sessions, and a mock may have created none.
    cdef SSL* ssl = last_created if created_count == before + 1 else NULL
    if ssl == NULL or not (
        _is_bio_of(SSL_get_rbio(ssl), incoming) and _is_bio_of(SSL_get_wbio(ssl), outgoing)
    ):
        return tls, "the connection's OpenSSL session was not identified"
    if _has_key_log(ssl):
        return tls, "TLS keys are logged, as with SSLKEYLOGFILE"
    found[0] = ssl
    return tls, ""


cdef str _python_hook(tls):
    """Describe Python code that expects to see the connection's records, or return ""."""
    for name in ("read", "write"):
        method = getattr(tls, name, None)
        scope = getattr(method, "__globals__", {}) if type(method) is MethodType else {}
        if scope.get("__name__") != "ssl":
            return "another package has replaced parts of ssl"
    # OpenSSL cannot be asked for these. Safety does not depend on the undocumented one, because
    # `remove_callbacks` would remove it.
    if tls.context.sni_callback or getattr(tls.context, "_msg_callback", None):
        return "the TLS context has a Python callback"
    return ""


cdef bint _is_bio_of(void* bio, memory_bio) except -1:
    """Is `bio` the buffer of this empty `ssl.MemoryBIO`?"""
    if bio == NULL or type(memory_bio).__module__ != "_ssl" or memory_bio.pending:
        return False
    memory_bio.write(b"?")
    cdef bint has_grown = BIO_ctrl_pending(bio) == 1
    memory_bio.read()
    return has_grown and BIO_ctrl_pending(bio) == 0


cdef inline bint _has_key_log(SSL* ssl) noexcept nogil:
    return SSL_CTX_get_keylog_callback(SSL_get_SSL_CTX(ssl)) != NULL


cdef void remove_callbacks(SSL* ssl) noexcept:
    """Remove the callbacks that the session has copied from its context: they acquire the GIL."""
    SSL_set_msg_callback(ssl, NULL)
    SSL_set_psk_client_callback(ssl, NULL)


# -- records ---------------------------------------------------------------------------------------

cdef int encrypt(SSL* ssl, const char* p, int n, unsigned long* code) noexcept nogil:
    """Append records to the output. Returns how many of the `n` bytes they hold.

    0: a renegotiation needs input first, and then the same bytes are to be offered again.
    """
    return _transfer(SSL_write, ssl, <char*> p, n, code)


cdef int decrypt(SSL* ssl, char* p, int room, unsigned long* code) noexcept nogil:
    """Decrypt a record of the input, which may cause output. Returns its size; 0: none is whole."""
    return _transfer(SSL_read, ssl, p, room, code)


cdef int _transfer(Transfer function, SSL* ssl, char* p, int n, unsigned long* code) noexcept nogil:
    """Call `SSL_read` or `SSL_write`, and leave this thread's error queue empty."""
    cdef int size, error
    if _has_key_log(ssl):       # unlike other callbacks, it also applies to existing sessions
        return HAS_KEY_LOG
    if not _enter():
        return EXITING
    _clear_errors()             # `SSL_get_error` would take another user's error for ours
    size = function(ssl, p, n)
    if size <= 0:
        error = SSL_get_error(ssl, size)
        if error == SSL_ERROR_WANT_READ:
            size = 0
        else:
            size = CLOSED if error == SSL_ERROR_ZERO_RETURN else FAILED
            code[0] = ERR_peek_last_error()
    _clear_errors()
    _leave()
    return size


cdef inline void _clear_errors() noexcept nogil:
    if ERR_peek_last_error():       # clearing visits every slot, even of an empty queue
        ERR_clear_error()


cdef int put_input(SSL* ssl, const char* p, int n) noexcept nogil:
    """Append received bytes, cut anywhere, to the input. Returns 0."""
    return _append(SSL_get_rbio(ssl), p, n)


cdef int put_output(SSL* ssl, const char* p, int n) noexcept nogil:
    """Append records that are already encrypted to the output. Returns 0."""
    return _append(SSL_get_wbio(ssl), p, n)


cdef int _append(void* bio, const char* p, int n) noexcept nogil:
    if not _enter():
        return EXITING
    cdef bint is_done = n == 0 or BIO_write(bio, p, n) == n
    if not is_done:
        ERR_clear_error()
    _leave()
    return 0 if is_done else NO_MEMORY


cdef size_t output_size(SSL* ssl) noexcept nogil:
    return BIO_ctrl_pending(SSL_get_wbio(ssl))


cdef void take_output(SSL* ssl, char* p, int n) noexcept nogil:
    """Move the first `n` bytes of the output, which must have that many, to `p`."""
    BIO_read(SSL_get_wbio(ssl), p, n)


cdef str reason_of(unsigned long code):
    """The words for an error code, as in `ssl.SSLError.reason` but in lower case; or ""."""
    cdef const char* reason = ERR_reason_error_string(code)
    cdef str words = "" if reason == NULL else reason.decode("latin-1")
    # OpenSSL 3.2 and 4 each renamed the oldest alerts, but `ssl` has its own table of names.
    return words.replace("ssl/tls", "sslv3").replace("tls alert", "sslv3 alert")
